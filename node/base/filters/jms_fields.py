"""Stores the headers and properties of a JMS message in a record, and reads them from any record.

    JMSXGroupID                   the key; in another protocol's record, first the header
    JMSTimestamp, JMSExpiration   `timestamp_ms`, `expires_at_ms`
    JMSPriority                   `priority`, and the protocol data
    JMSMessageID, JMSCorrelationID, JMSType, JMSReplyTo
                                  the headers `message-id`, `correlation-id`, `type`, `reply-to`
    properties                    typed headers; the protocol data notes narrower Java types
    everything else               the protocol data (proto/node/v1/jms_record.proto)

If a property has the name of one of those four headers, as `type` often does, the JMS header is
stored under its JMS name. This is a stored format. Any producer can write protocol data, so
details that cannot be parsed or that contradict the record are ignored.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from struct import Struct
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from node.base.filters.java_values import (
    JavaByte,
    JavaChar,
    JavaFloat,
    JavaInt,
    JavaShort,
    PropertyValue,
    UntypedText,
)
from node.base.filters.selector import Values
from node.base.records import ingest
from node.base.records.deaths import deaths_of
from node.base.records.groups import GROUP_HEADER, group_of
from node.base.records.groups import JMS_PROTOCOL as JMS_PROTOCOL
from node.base.records.wire_fields import fields_of
from node.partition.queues.update import CLIENT_EXPIRED
from node.v1.jms_record_pb2 import JmsRecordDetails
from quorumq.v1 import records_pb2 as pb
from quorumq.v1.queues_pb2 import DEATH_REASON_EXPIRED, DeathHistory

DEFAULT_PRIORITY = 4
FAILURE_CAUSE = "dlqDeliveryFailureCause"
EXPIRED_CAUSE = CLIENT_EXPIRED
# The broker appends headers of its own. Further properties are stored in the protocol data.
_PROPERTY_HEADERS_MAX = ingest.HEADERS_MAX - 100
_CACHED_DETAILS_BYTES_MAX = 512
# A Java string may contain unpaired surrogates ("halves"). A value with more than HALVES_MAX counts
# as binary. Where a text is needed, the first ESCAPED_BYTES_MAX of a binary value are shown.
HALVES_MAX = 8
ESCAPED_BYTES_MAX = 8_192
_HALF = re.compile(rb"\xed[\xa0-\xbf]")
_HALF_START = 0xED
# No adapter writes more fields: a type and a value for each of 10,000 properties, and a few others.
_DETAILS_FIELDS_MAX = 20_100

# Maps each JMS header to its record header. The order gives the bits of `well_known_headers`.
_WELL_KNOWN = {
    "JMSMessageID": "message-id",
    "JMSCorrelationID": "correlation-id",
    "JMSType": "type",
    "JMSReplyTo": "reply-to",
}
_AMQP10_PROTOCOL = b"\x07"
_INT64 = Struct(">q")
_DOUBLE = Struct(">d")
_FLOAT = Struct(">f")
# The JVM's descriptor letters mark the Java types that a header's own type cannot express.
_LETTERS: dict[type, str] = {
    JavaByte: "B",
    JavaShort: "S",
    JavaInt: "I",
    JavaFloat: "F",
    JavaChar: "C",
    bytes: "[",
}
_INTEGERS = {"B": (JavaByte, 1 << 7), "S": (JavaShort, 1 << 15), "I": (JavaInt, 1 << 31)}
_SEQUENCE = re.compile(r"[+-]?[0-9]{1,19}")
_STRING = pb.HEADER_TYPE_STRING
_FLOAT_MAX = 3.4028234663852886e38


@dataclass(slots=True)
class JmsFields:
    """Holds everything about a JMS message except its body.

    `reply_to` is a plain name for a queue, as AMQP has it, and otherwise has a scheme such as
    `topic://`. `destination` always has its scheme. Times are 0 if they are not set.
    """

    message_id: str | None = None
    correlation_id: str | None = None
    type: str | None = None
    reply_to: str | None = None
    destination: str = ""
    group_id: str | None = None
    group_sequence: int = 0
    priority: int = DEFAULT_PRIORITY
    is_persistent: bool = True
    timestamp_ms: int = 0
    expires_at_ms: int = 0
    properties: dict[str, PropertyValue] = field(default_factory=dict)
    adapter_data: bytes = b""


class _Details(NamedTuple):
    """Holds parsed protocol data. Records with the same data share one instance."""

    priority: int
    is_persistent: bool
    group_sequence: int
    destination: str
    adapter_data: bytes
    hidden_properties: dict[str, PropertyValue]  # Properties that cannot be stored as headers.
    letters: dict[str, str]  # The type letter (see _LETTERS), by property name.
    header_names: dict[str, str]  # of the four JMS headers, by their JMS names


def write_fields(record: pb.Record, fields: JmsFields) -> None:
    """Stores the fields in a record that has no headers yet. Raises ValueError.

    The priority and the times are clamped to what the broker accepts. The caller may change
    `record.priority` afterwards without affecting JMSPriority.
    """
    details = JmsRecordDetails(
        priority=min(max(fields.priority, 0), ingest.PRIORITY_MAX),
        is_non_persistent=not fields.is_persistent,
        group_sequence=fields.group_sequence,
        destination=fields.destination,
        adapter_data=fields.adapter_data,
    )
    headers = record.headers
    properties = fields.properties
    for name, value in properties.items():
        is_header = _is_ordinary(name) and len(headers) < _PROPERTY_HEADERS_MAX
        kind, data = _typed_bytes(value)
        target = headers if is_header else details.hidden_properties
        target.add(name=name, value=data, type=kind)
        if letter := _LETTERS.get(type(value)):
            details.narrow_types.append(letter + name)
    texts = (fields.message_id, fields.correlation_id, fields.type, fields.reply_to)
    for bit, (text, (jms_name, name)) in enumerate(zip(texts, _WELL_KNOWN.items(), strict=True)):
        if text is not None:
            is_free = name not in properties
            if is_free:
                details.well_known_headers |= 1 << bit
            stored_name = name if is_free else jms_name
            headers.add(name=stored_name, value=_encoded(text), type=pb.HEADER_TYPE_STRING)
    if fields.group_id is not None:
        record.key = _encoded(fields.group_id)
    if fields.timestamp_ms > 0:
        record.timestamp_ms = min(fields.timestamp_ms, ingest.NUMBER_MAX)
    if fields.expires_at_ms > 0:
        record.expires_at_ms = min(fields.expires_at_ms, ingest.NUMBER_MAX)
    record.priority = details.priority
    record.protocol_data = JMS_PROTOCOL + details.SerializeToString()


def read_fields(record: pb.Record) -> JmsFields:
    """Returns the fields of a record from any protocol. The first header of each name counts."""
    properties: dict[str, PropertyValue] = {}
    for header in record.headers[:]:  # A repeated field ends its iteration with a slow exception.
        properties.setdefault(header.name, _value_of(header))
    if (details := _details_in(record.protocol_data)) is None:
        return _foreign_fields(record, properties)
    names = details.header_names
    message_id = properties.pop(names["JMSMessageID"], None)
    fields = JmsFields(
        message_id=message_id if type(message_id) is str else _text(message_id),
        destination=details.destination,
        group_id=_group_id(record.key if record.HasField("key") else None),
        group_sequence=details.group_sequence,
        priority=details.priority,
        is_persistent=details.is_persistent,
        timestamp_ms=record.timestamp_ms,
        expires_at_ms=_expiration(record),
        properties=properties,
        adapter_data=details.adapter_data,
    )
    if properties or details.hidden_properties:
        fields.correlation_id = _text(properties.pop(names["JMSCorrelationID"], None))
        fields.type = _text(properties.pop(names["JMSType"], None))
        fields.reply_to = _text(properties.pop(names["JMSReplyTo"], None))
        for name, value in details.hidden_properties.items():
            properties.setdefault(name, value)
        for name, letter in details.letters.items():
            if name in properties:
                properties[name] = _narrowed(properties[name], letter)
    return fields


def _foreign_fields(record: pb.Record, properties: dict[str, PropertyValue]) -> JmsFields:
    """Derives the JMS fields of a record that another protocol has written."""
    names = [_foreign_name(jms, record, properties) for jms in _WELL_KNOWN]
    # Other protocols have no separate properties, and these two are common names for one.
    values = [
        properties.get(n) if n in ("type", "subject") else properties.pop(n, None) for n in names
    ]
    message_id, correlation_id, kind, reply_to = map(_text, values)
    properties.pop(GROUP_HEADER, None)
    return JmsFields(
        message_id,
        correlation_id,
        kind,
        reply_to,
        group_id=_group_id(group_of(record, by_key=True)),
        group_sequence=_sequence_in(properties.pop("JMSXGroupSeq", None)),
        priority=_priority(record, None),
        timestamp_ms=record.timestamp_ms,
        expires_at_ms=_expiration(record),
        properties=properties,
    )


def _foreign_name(jms_name: str, record: pb.Record, names: Container[str]) -> str:
    """Returns the header that stands for a JMS header in another protocol's record."""
    if jms_name in names:
        return jms_name
    has_subject = jms_name == "JMSType" and "subject" in names
    if has_subject and record.protocol_data[:1] == _AMQP10_PROTOCOL:
        return "subject"
    return _WELL_KNOWN[jms_name]


def failure_cause(history: DeathHistory) -> str:
    """Returns the property `FAILURE_CAUSE` of a record that its queue has dead-lettered."""
    is_expired = history.deaths[0].reason == DEATH_REASON_EXPIRED
    return EXPIRED_CAUSE if is_expired else history.origin.reason or "rejected"


def selector_lookup(record: pb.Record, delivery_count: int = 1) -> Values:
    """Returns the argument of `Selector.selects`. Several selectors may share it.

    `delivery_count` includes the delivery for which the record is being selected.
    """
    data = record.protocol_data
    listed = record.headers[::-1]  # Reversed, so that the first header of each name wins.
    details = _details_in(data)
    headers = {header.name: header for header in listed}

    def lookup(name: str) -> object:
        if name.startswith("JMS"):
            if name in _WELL_KNOWN:
                return _well_known_text(name, record, headers, details)
            if (read := _JMS_HEADERS.get(name)) is not None:
                return read(record, details, delivery_count)
        if name == FAILURE_CAUSE and (history := deaths_of(record)) is not None:
            return failure_cause(history)
        header = headers.get(name)
        if details is None:
            value = None if header is None else _value_of(header)
            return UntypedText(value) if type(value) is str else value
        if name in details.header_names.values():
            return None
        value = details.hidden_properties.get(name) if header is None else _value_of(header)
        letter = details.letters.get(name)
        return value if letter is None else _narrowed(value, letter)

    return Values(lookup)


def _well_known_text(
    name: str, record: pb.Record, headers: dict[str, pb.Header], details: _Details | None
) -> str | None:
    if details is None:
        header = headers.get(_foreign_name(name, record, headers))
    else:
        header = headers.get(details.header_names[name])
    text = None if header is None else _text(_value_of(header))
    return f"queue://{text}" if name == "JMSReplyTo" and text and "://" not in text else text


def _priority(record: pb.Record, details: _Details | None) -> int:
    return min(record.priority, ingest.PRIORITY_MAX) if details is None else details.priority


def _group_id(group: bytes | None) -> str | None:
    if group is None:
        return None
    text = _decoded(group)
    return text if isinstance(text, str) else _escaped(text)


def _group_sequence(record: pb.Record, details: _Details | None) -> int:
    """Other protocols set the header `JMSXGroupSeq`, to close a group with a negative number."""
    if details is not None:
        return details.group_sequence
    header = next((one for one in record.headers if one.name == "JMSXGroupSeq"), None)
    return 0 if header is None else _sequence_in(_value_of(header))


def _sequence_in(value: PropertyValue) -> int:
    if isinstance(value, str) and _SEQUENCE.fullmatch(value):
        value = int(value)
    return min(max(value, -(1 << 31)), (1 << 31) - 1) if type(value) is int else 0


def _expiration(record: pb.Record) -> int:
    """A time to live counts from the append, for which the producer's timestamp stands in."""
    if record.ttl_ms and record.timestamp_ms:
        return record.timestamp_ms + record.ttl_ms
    return record.expires_at_ms


# Each function takes the record, its details (None from other protocols) and the delivery count.
_JMS_HEADERS: dict[str, Callable[[pb.Record, _Details | None, int], object]] = {
    "JMSPriority": lambda record, details, _: JavaInt(_priority(record, details)),
    "JMSTimestamp": lambda record, _, __: record.timestamp_ms,
    "JMSExpiration": lambda record, _, __: _expiration(record),
    "JMSXGroupID": lambda record, _, __: _group_id(group_of(record, by_key=True)),
    "JMSXGroupSeq": lambda record, details, _: JavaInt(_group_sequence(record, details)),
    "JMSDestination": lambda _, details, __: (details and details.destination) or None,
    "JMSDeliveryMode": lambda _, details, __: (
        "NON_PERSISTENT" if details and not details.is_persistent else "PERSISTENT"
    ),
    "JMSRedelivered": lambda _, __, count: count > 1,
    "JMSXDeliveryCount": lambda _, __, count: JavaInt(count),
}


def _details_in(data: bytes) -> _Details | None:
    if data[:1] != JMS_PROTOCOL:
        return None
    return (_cached_details if len(data) <= _CACHED_DETAILS_BYTES_MAX else _parsed_details)(data)


def _parsed_details(data: bytes) -> _Details | None:
    try:
        # A field takes at least two bytes, so shorter data need not be counted.
        if len(data) > 2 * _DETAILS_FIELDS_MAX and _has_too_many_fields(data):
            return None
        stored = JmsRecordDetails.FromString(data[1:])
    except DecodeError:
        return None
    bits = stored.well_known_headers
    hidden: dict[str, PropertyValue] = {}
    for header in stored.hidden_properties:
        hidden.setdefault(header.name, _value_of(header))
    return _Details(
        priority=min(stored.priority, ingest.PRIORITY_MAX),
        is_persistent=not stored.is_non_persistent,
        group_sequence=stored.group_sequence,
        destination=stored.destination,
        adapter_data=stored.adapter_data,
        hidden_properties=hidden,
        letters={entry[1:]: entry[:1] for entry in stored.narrow_types},  # a letter, then the name
        header_names={
            jms_name: name if (bits >> bit) & 1 else jms_name
            for bit, (jms_name, name) in enumerate(_WELL_KNOWN.items())
        },
    )


def _has_too_many_fields(data: bytes) -> bool:
    fields = fields_of(memoryview(data)[1:])
    return next(islice(fields, _DETAILS_FIELDS_MAX, None), None) is not None


_cached_details = lru_cache(maxsize=256)(_parsed_details)


def _is_ordinary(name: str) -> bool:
    """Returns whether a property of this name can be stored as a record header."""
    fits = 0 < len(name.encode()) <= ingest.HEADER_NAME_BYTES_MAX
    return fits and not name.startswith(ingest.RESERVED_PREFIX) and name not in _WELL_KNOWN


def _typed_bytes(value: PropertyValue) -> tuple[pb.HeaderType, bytes | None]:
    if isinstance(value, str):
        return pb.HEADER_TYPE_STRING, _encoded(value)
    if isinstance(value, bool):
        return pb.HEADER_TYPE_BOOL, bytes([value])
    if isinstance(value, int):
        if not -(1 << 63) <= value < 1 << 63:
            raise ValueError("an integer property must fit in 64 bits")
        return pb.HEADER_TYPE_INT64, _INT64.pack(value)
    if isinstance(value, float):
        return pb.HEADER_TYPE_DOUBLE, _DOUBLE.pack(value)
    return pb.HEADER_TYPE_BYTES, value


def _value_of(header: pb.Header) -> PropertyValue:
    """Returns text for an untyped value that is UTF-8, such as that of a Kafka header."""
    data = header.value
    kind = header.type
    if not data and not header.HasField("value"):
        return None
    if kind == _STRING:
        return data.decode() if data.isascii() else _decoded(data)
    if len(data) == _INT64.size:
        if kind in (pb.HEADER_TYPE_INT64, pb.HEADER_TYPE_TIMESTAMP_MS):
            return int.from_bytes(data, signed=True)
        if kind == pb.HEADER_TYPE_DOUBLE:
            return float(_DOUBLE.unpack(data)[0])
    if kind == pb.HEADER_TYPE_BOOL and len(data) == 1:
        return data != b"\x00"
    return _decoded(data)


def _narrowed(value: Any, letter: str) -> PropertyValue:
    """Gives a value its Java type, if it fits that type."""
    kind = type(value)
    if kind is int and letter in _INTEGERS:
        narrow, limit = _INTEGERS[letter]
        return narrow(value) if -limit <= value < limit else int(value)
    if kind is str and letter == "[":
        return _encoded(value)
    if kind is str and letter == "C" and len(value) == 1 and value <= "\uffff":
        return JavaChar(value)
    if kind is float and letter == "F" and not _FLOAT_MAX < abs(value) < float("inf"):
        return JavaFloat(_FLOAT.unpack(_FLOAT.pack(value))[0])
    result: PropertyValue = value
    return result


def _text(value: PropertyValue) -> str | None:
    if isinstance(value, bytes):
        return _escaped(value)
    return None if value is None else str(value)


def _encoded(text: str) -> bytes:
    """A Java string may hold half of a surrogate pair."""
    return text.encode(errors="surrogatepass")


def _decoded(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        has_half = data[error.start] == _HALF_START
    # Each half of a pair takes as long as hundreds of other characters.
    if has_half and len(_HALF.split(data, HALVES_MAX + 1)) <= HALVES_MAX + 1:
        with suppress(UnicodeDecodeError):
            return data.decode(errors="surrogatepass")
    return data


def _escaped(data: bytes) -> str:
    return data[:ESCAPED_BYTES_MAX].decode(errors="backslashreplace")
