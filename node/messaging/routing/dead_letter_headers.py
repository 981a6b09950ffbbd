"""Selects the headers by which exchanges route a dead letter, as RabbitMQ does."""

from __future__ import annotations

from collections.abc import Iterator

from node.base.records.deaths import death_summary, deaths_of
from quorumq.v1.records_pb2 import HEADER_TYPE_STRING, Header, Record

_AMQP_PROTOCOLS = (b"\x03", b"\x07")  # These begin the protocol data of AMQP 0-9-1 and 1.0.
# The AMQP adapters copy standard properties to these headers, for other protocols.
_PROPERTY_HEADERS = frozenset(
    {
        "app-id",
        "content-encoding",
        "content-type",
        "correlation-id",
        "message-id",
        "reply-to",
        "subject",
        "type",
        "user-id",
    }
)


def matched_headers(record: Record) -> Iterator[Header]:
    """Yields the record's headers and a summary of its dead-letter history, without the headers
    that stand for AMQP's standard properties."""
    history = deaths_of(record)
    summary = {} if history is None else death_summary(history)
    for name, text in summary.items():
        yield Header(name=name, value=text.encode(), type=HEADER_TYPE_STRING)
    properties = _copied_properties(record.protocol_data)
    for header in record.headers:
        if header.name not in summary and header.name not in properties:
            yield header


def _copied_properties(data: bytes) -> set[str]:
    """Returns the names that can only be copied properties, since the publisher set no such header.

    In the protocol data of both AMQP versions, a header appears with its length-prefixed name, but
    a property only by position. If a value equals such a name, the property merely stays matchable.
    """
    if not data.startswith(_AMQP_PROTOCOLS):
        return set()
    return {name for name in _PROPERTY_HEADERS if bytes([len(name)]) + name.encode() not in data}
