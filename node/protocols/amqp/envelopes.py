"""Checks the method and the properties of a published message, and maps them to a record."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from node.api.exchanges.publishing import EXCHANGE_HEADER
from node.api.records import (
    DEATHS_HEADER,
    EXTRA_KEYS_HEADER,
    HEADERS_MAX,
    ExtraKeys,
    WireProtocol,
    add_extra_keys,
    is_ordinary_name,
    protocol_data,
)
from node.protocols.amqp.arguments import TEN_YEARS_MS
from node.protocols.amqp.declarations import REPLY_QUEUE
from node.protocols.amqp.errors import frame_error, not_implemented, precondition_failed
from node.protocols.amqp.properties import (
    BasicProperty,
    PropertyValues,
    creation_time_ms,
    join_properties,
    split_properties,
)
from node.protocols.amqp.record_headers import (
    KEY_HEADER,
    PROPERTY_HEADERS,
    headers_of,
    is_text,
    text_or_bytes,
    typed_bytes,
)
from node.protocols.amqp.tables import FieldTable, MalformedTable, decode_table, raw_fields
from quorumq.v1 import records_pb2 as pb

_DIRECT_REPLY_TO = REPLY_QUEUE.encode()
_PROTOCOL_PREFIX = protocol_data(WireProtocol.AMQP, b"")
_EXPIRATION = re.compile(rb"[+-]?[0-9]+")
# The broker appends headers of its own, and the properties add some.
_TABLE_HEADERS_MAX = HEADERS_MAX - 100
_MANDATORY = 1
_IMMEDIATE = 2
_EXCHANGE_AT = 7  # in basic.publish, after the ids, the ticket and the length of the name


class PublishEnvelope(NamedTuple):
    """Holds everything about a message except its body."""

    exchange: str
    routing_keys: tuple[str, ...]  # The first is that of the method.
    is_mandatory: bool
    properties: bytes  # as consumers will receive them
    record_fields: bytes  # a serialized record without value
    headers: Callable[[], Iterable[pb.Header]]  # for headers exchanges
    asks_for_direct_reply: bool  # If so, `properties` has the channel's current reply address.

    def record(self, body: bytes | memoryview) -> pb.Record:
        """Returns the whole record, for consistent-hash exchanges and the filters of SNS."""
        record = pb.Record.FromString(self.record_fields)
        record.value = bytes(body)
        return record


def open_envelope(
    method: bytes,
    properties: bytes,
    *,
    user: str,
    reply_address: Callable[[], str | None],
    seal_keys: Callable[[list[str]], bytes] | None = None,
) -> PublishEnvelope:
    """Takes the payload of a basic.publish frame and the properties. Raises AmqpError.

    The headers CC and BCC list further routing keys, and consumers must not see BCC. Its keys are
    stored only as the result of `seal_keys`, or not at all without that function.
    """
    exchange, routing_key, flags = _parse_method(method)
    try:
        values = split_properties(properties)
        encoded_table = values.get(BasicProperty.HEADERS)
        table = decode_table(encoded_table) if encoded_table else {}
    except MalformedTable as error:
        raise frame_error(f"cannot decode the message properties: {error}") from error
    claimed_user = values.get(BasicProperty.USER_ID)
    if claimed_user not in (None, user.encode()):
        raise _wrong_user(claimed_user, user)

    routing_keys: tuple[str, ...] = (routing_key,)
    extra_keys = None
    if "CC" in table or "BCC" in table:
        cc_keys = _listed_keys(table, "CC")
        bcc_keys = _listed_keys(table, "BCC")
        extra_keys = ExtraKeys(cc_keys, seal_keys(bcc_keys) if seal_keys else b"")
        routing_keys += (*cc_keys, *bcc_keys)

    # Consumers get the client's own encoding, unless the reply address or BCC requires a new one.
    asks_for_direct_reply = values.get(BasicProperty.REPLY_TO) == _DIRECT_REPLY_TO
    if asks_for_direct_reply:
        if (address := reply_address()) is None:
            raise precondition_failed("fast reply consumer does not exist")
        values[BasicProperty.REPLY_TO] = address.encode()
    has_bcc = "BCC" in table
    if has_bcc:
        del table["BCC"]
        values[BasicProperty.HEADERS] = _without_bcc(values[BasicProperty.HEADERS])
    if asks_for_direct_reply or has_bcc:
        properties = join_properties(values)
    record = _record_of(values, table)
    record.subject = routing_key
    if extra_keys is not None:
        add_extra_keys(record, extra_keys)
    record.protocol_data = _PROTOCOL_PREFIX + properties
    return PublishEnvelope(
        exchange,
        routing_keys,
        bool(flags & _MANDATORY),
        properties,
        record.SerializeToString(),
        lambda: headers_of(table),
        asks_for_direct_reply,
    )


def _parse_method(method: bytes) -> tuple[str, str, int]:
    """Returns the exchange, the routing key and the flags of basic.publish.

    They follow six bytes of ids and ticket. Each string is preceded by its length in one byte.
    """
    try:
        exchange_end = _EXCHANGE_AT + method[_EXCHANGE_AT - 1]
        key_end = exchange_end + 1 + method[exchange_end]
        (flags,) = method[key_end:]
    except (IndexError, ValueError) as error:
        raise frame_error("cannot decode basic.publish") from error
    if flags & _IMMEDIATE:
        raise not_implemented("immediate=true")
    try:
        exchange = method[_EXCHANGE_AT:exchange_end].decode()
        routing_key = method[exchange_end + 1 : key_end].decode()
    except UnicodeDecodeError as error:
        raise precondition_failed("exchange names and routing keys must be UTF-8") from error
    return exchange, routing_key, flags


def _wrong_user(claimed: bytes | None, user: str) -> Exception:
    return precondition_failed(
        f"user_id property set to '{_shown(claimed)}' but authenticated user was '{user}'"
    )


def _without_bcc(encoded_table: bytes) -> bytes:
    return b"".join(raw for name, raw in raw_fields(encoded_table) if name != b"BCC")


def _listed_keys(table: FieldTable, name: str) -> list[str]:
    listed = table.get(name, [])
    if not isinstance(listed, list):
        raise precondition_failed(f"invalid message: the header {name} must be an array")
    return [key for key in listed if isinstance(key, str) and len(key) < 256]


def record_of_properties(properties: bytes) -> pb.Record:
    """Returns the fields that these properties give a record. Raises MalformedTable, AmqpError."""
    values = split_properties(properties)
    return _record_of(values, decode_table(values.get(BasicProperty.HEADERS, b"")))


def _record_of(values: PropertyValues, table: FieldTable) -> pb.Record:
    """Exposes what queues and other protocols need. AMQP consumers get the raw properties."""
    record = pb.Record()
    headers = record.headers
    for name, value in table.items():
        if name == KEY_HEADER and isinstance(value, str | bytes):
            record.key = value.encode() if isinstance(value, str) else value
        elif not isinstance(value, list | dict) and _is_ordinary(name):
            kind, data = typed_bytes(value)
            headers.add(name=name, value=data, type=kind)
            if len(headers) == _TABLE_HEADERS_MAX:
                break
    for flag, data in values.items():
        header = PROPERTY_HEADERS.get(flag)
        if header is not None and header not in table:
            is_string = data.isascii() or isinstance(text_or_bytes(data), str)
            kind = pb.HEADER_TYPE_STRING if is_string else pb.HEADER_TYPE_BYTES
            headers.add(name=header, value=data, type=kind)
    if priority := values.get(BasicProperty.PRIORITY):
        record.priority = priority[0]
    if (expiration := values.get(BasicProperty.EXPIRATION)) is not None:
        record.ttl_ms = _ttl_ms(expiration)
    timestamp = values.get(BasicProperty.TIMESTAMP)
    if timestamp and (timestamp_ms := creation_time_ms(timestamp)) is not None:
        record.timestamp_ms = timestamp_ms
    return record


def _is_ordinary(name: str) -> bool:
    """Returns whether a client's header may become a header of the record."""
    is_set_by_broker = name in (DEATHS_HEADER, EXCHANGE_HEADER, EXTRA_KEYS_HEADER)
    return is_text(name) and is_ordinary_name(name) and not is_set_by_broker


def _ttl_ms(expiration: bytes) -> int:
    """Maps 0 to 1, because 0 would mean that the record never expires."""
    if _EXPIRATION.fullmatch(expiration) is None:
        problem = "no_integer"
    elif (ttl_ms := int(expiration)) < 0:
        problem = f"{{value_negative,{ttl_ms}}}"
    elif ttl_ms > TEN_YEARS_MS:
        problem = f"{{value_too_large,{ttl_ms}}}"
    else:
        return max(1, ttl_ms)
    raise precondition_failed(f"invalid expiration '{_shown(expiration)}': {problem}")


def _shown(value: bytes | None) -> str:
    return (value or b"").decode(errors="replace")
