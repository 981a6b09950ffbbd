"""Edits the headers of a record, including the one that names the exchange it came through."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from node.base.records.ingest import HEADERS_MAX, RESERVED_PREFIX
from quorumq.v1.records_pb2 import HEADER_TYPE_BYTES, HEADER_TYPE_STRING, Header, Record

# A record without this header came through the default exchange, or through none.
EXCHANGE_HEADER = "x-quorumq-exchange"
EXTRA_KEYS_HEADER = "x-quorumq-routing-keys"  # See extra_keys.py.
_BROKER_PREFIX = "x-quorumq-"
_HEADERS_MAX = HEADERS_MAX - 50  # A record that keeps returning must leave room for the broker's.


def is_broker_header(name: str) -> bool:
    return name.startswith((RESERVED_PREFIX, _BROKER_PREFIX))


def remove_headers(record: Record, matches: Callable[[str], bool]) -> None:
    """Removes every header whose name matches, and keeps the order of the others."""
    for index in reversed(range(len(record.headers))):
        if matches(record.headers[index].name):
            del record.headers[index]


def with_headers(data: bytes, added: bytes) -> Record:
    """Parses a record, and sets a consumer's headers in it, which come as a serialized Record.
    They replace those of the same name, except for the broker's own."""
    record = Record.FromString(data)
    if added:
        given = Record.FromString(added).headers
        headers = [one for one in given if not one.name.startswith(_BROKER_PREFIX)]
        names = {one.name for one in headers}
        remove_headers(record, lambda name: name in names)
        record.headers.extend(headers[: max(0, _HEADERS_MAX - len(record.headers))])
    return record


def exchange_of(record: Record) -> str:
    for header in reversed(record.headers):
        if header.name == EXCHANGE_HEADER:
            return header.value.decode(errors="replace")
    return ""


def remove_route(record: Record) -> None:
    """Removes the exchange and the additional keys with which the record was published."""
    remove_headers(record, lambda name: name in (EXCHANGE_HEADER, EXTRA_KEYS_HEADER))


def remove_exchange(record: Record) -> None:
    remove_headers(record, lambda name: name == EXCHANGE_HEADER)


@lru_cache(maxsize=256)
def exchange_field(exchange: str) -> bytes:
    """Returns the bytes that add the header when they are appended to a serialized record."""
    if not exchange:
        return b""
    header = Header(name=EXCHANGE_HEADER, value=exchange.encode(), type=HEADER_TYPE_STRING)
    return Record(headers=[header]).SerializeToString()


@lru_cache(maxsize=256)
def sns_topic_field(exchange: str) -> bytes:
    """Works like `exchange_field` for the copy of an SNS subscription. The header's type marks it,
    because SQS must not show it as an attribute."""
    header = Header(name=EXCHANGE_HEADER, value=exchange.encode(), type=HEADER_TYPE_BYTES)
    return Record(headers=[header]).SerializeToString()


def names_sns_topic(header: Header) -> bool:
    return header.type == HEADER_TYPE_BYTES and header.name == EXCHANGE_HEADER
