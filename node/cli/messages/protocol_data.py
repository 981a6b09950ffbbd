"""Detects changes to a copied record that its protocol data would hide from consumers.

AMQP consumers get their headers from the protocol data, and Redis consumers use it to split the
value into fields. A header that an option or an edit of the file has added, changed or removed
would therefore reach the consumers of every protocol but the one that has sent the message.
"""

from __future__ import annotations

from collections.abc import Iterable

from node.api.records import WireProtocol
from node.protocols.amqp import envelopes
from node.protocols.amqp.errors import AmqpError
from node.protocols.amqp.tables import MalformedTable
from node.protocols.amqp10 import messages
from node.protocols.amqp10.conversion import stored
from node.protocols.amqp10.errors import Amqp10Error
from node.protocols.redis.entry_fields import fits_its_form
from quorumq.v1 import records_pb2 as pb


def is_consistent(record: pb.Record) -> bool:
    """Returns whether the consumers of the record's own protocol would see it as it is."""
    data = record.protocol_data
    try:
        match data[:1]:
            case WireProtocol.AMQP.value:
                sent = envelopes.record_of_properties(data[1:])
            case WireProtocol.AMQP10.value:
                message, _, _ = stored.parse_data(data)
                sent = messages.record_of(message)
            case WireProtocol.REDIS.value:
                return fits_its_form(record)
            case _:
                return True
    except AmqpError, Amqp10Error, MalformedTable:
        return True  # Nodes ignore such data.
    return sent.key == record.key and _compared(sent.headers) == _compared(record.headers)


def _compared(headers: Iterable[pb.Header]) -> set[tuple[str, bytes]]:
    """Omits the headers that the broker may have added or changed since the message was sent."""
    return {
        (header.name, header.value)
        for header in headers
        if not header.name.startswith(("x-quorumq-", "quorumq-", "x-opt-"))
        and header.name not in ("reply-to", "x-delay")
    }
