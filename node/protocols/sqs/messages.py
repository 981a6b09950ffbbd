"""Converts between SQS messages and records.

The body is the record's value, the group is its key, and attributes are its headers. Everything
else is in `protocol_data`. That is a stored format, which every later release must read:

    1 byte      format, 1
    16 bytes    MessageId
    the rest    nothing, or a JSON object with any of these members:
        s   SenderId
        d   MessageDeduplicationId
        x   AWSTraceHeader
        t   the DataType of each attribute whose header does not imply it, by name
        a   the attributes whose names are not allowed for headers, by name, as in a request
        n   the MessageId, Subject and SequenceNumber of SNS's envelope, if it was published there

That object is called the *details*. Functions that return `Steps` work in steps, so that a large
message does not stall the event loop.
"""

from __future__ import annotations

import base64
import hashlib
import re
import struct
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any
from urllib.parse import quote_from_bytes

import orjson

from node.api.records import (
    WireProtocol,
    is_broker_header,
    names_sns_topic,
    payload_of,
    protocol_data,
)
from node.base.work.steps import STEP_BYTES, Steps, append_parts, pass_over
from node.protocols.sqs.errors import NOT_TEXT, SqsError, invalid_value
from node.protocols.sqs.identifiers import UUID_BYTES
from node.protocols.sqs.json_format import parse_bounded
from node.protocols.sqs.message_attributes import (
    ATTRIBUTES_MAX,
    Attributes,
    MessageAttribute,
    is_number,
    name_problem,
    parse_attribute,
)
from node.protocols.sqs.shapes import Parameters
from quorumq.v1 import records_pb2 as pb

# No attribute can have this name, because SQS reserves the prefix.
TENANT_HEADER = "AWS.MessageGroupId"
ENCODING_ATTRIBUTE = "quorumq-body-encoding"
BASE64 = MessageAttribute("String", b"base64")
# This is the syntax of group ids, deduplication ids and receive attempt ids.
TOKEN = re.compile(r"[!-~]{1,128}")

_FORMAT = b"\x01"
_DETAILS_AT = len(_FORMAT) + UUID_BYTES
_DETAILS_BYTES_MAX = 3 << 20  # Escaping can double the size of a message's attributes.
_KEY_BYTES_MAX = 16 << 10
_CONTROL_BYTES = bytes(byte for byte in range(32) if NOT_TEXT.match(chr(byte)))
_DEAD_LETTER_PREFIX = "quorumq-dead-letter-"
_HEADER_NAME_BYTES_MAX = 200
_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_TEXT_TYPES = (pb.HEADER_TYPE_STRING, pb.HEADER_TYPE_UNSPECIFIED)  # Kafka's headers have no type.
_DOUBLE = struct.Struct(">d")


@dataclass(slots=True)
class SqsMessage:
    """Holds what a sender gives a message, and what a receiver gets back."""

    body: bytes
    attributes: Attributes
    message_id: bytes = b""
    group_id: str = ""
    deduplication_id: str = ""
    trace_header: str = ""
    sender: str = ""
    notification: dict[str, str] | None = None  # for SNS's envelope; it is not read back


@dataclass(slots=True)
class StoredMessage:
    """Holds a message that was read from a record, and what its dead-letter headers say."""

    message: SqsMessage
    text: str  # the body as it is delivered, in base64 if SQS cannot carry it as text
    is_base64: bool
    # There is one entry for each time that the record was dead-lettered, oldest first.
    dead_letters: list[dict[str, bytes]] = field(default_factory=list)

    @property
    def earlier_receives(self) -> int:
        return sum(int.from_bytes(one.get("attempts", b""), "big") for one in self.dead_letters)

    @property
    def source_topic(self) -> str:
        return self.dead_letters[-1].get("topic", b"").decode() if self.dead_letters else ""


def to_record(message: SqsMessage, *, sent_at_ms: int, is_fifo: bool) -> pb.Record:
    """Returns the record of a message, without its delay and its `dedup_id`."""
    record = pb.Record(value=message.body, timestamp_ms=sent_at_ms)
    details: dict[str, Any] = {}
    for name, attribute in message.attributes.items():
        if len(name.encode()) > _HEADER_NAME_BYTES_MAX or is_broker_header(name):
            details.setdefault("a", {})[name] = attribute.on_wire()
            continue
        header_type, value, implied_type = _header_of(attribute)
        record.headers.add(name=name, value=value, type=header_type)
        if attribute.data_type != implied_type:
            details.setdefault("t", {})[name] = attribute.data_type
    if message.group_id:
        record.key = group = message.group_id.encode()
        if not is_fifo:
            record.headers.add(name=TENANT_HEADER, value=group, type=pb.HEADER_TYPE_STRING)
    if message.sender:
        details["s"] = message.sender
    if message.deduplication_id:
        details["d"] = message.deduplication_id
    if message.trace_header:
        details["x"] = message.trace_header
    if message.notification:
        details["n"] = message.notification
    payload = _FORMAT + message.message_id + (orjson.dumps(details) if details else b"")
    record.protocol_data = protocol_data(WireProtocol.SQS, payload)
    return record


def base64_text(data: bytes) -> Steps[str]:
    # Pieces of a multiple of three bytes need no padding, so their encodings can be joined.
    pieces = (data[at : at + 3 * STEP_BYTES] for at in range(0, len(data), 3 * STEP_BYTES))
    encoded = bytearray()
    yield from append_parts(encoded, map(base64.b64encode, pieces))
    text = encoded.decode()
    yield from pass_over(len(text))
    return text


def from_record(record: pb.Record, topic: str, partition: int, offset: int) -> Steps[StoredMessage]:
    """Returns the message of any record. What SQS cannot represent is encoded or left out."""
    body = record.value
    text = yield from _text(body)
    is_base64 = text is None
    if text is None:
        text = yield from base64_text(body)
        body = text.encode()
        yield from pass_over(len(body))
    message = SqsMessage(body, {})
    stored = StoredMessage(message, text, is_base64)
    if len(record.headers) > ATTRIBUTES_MAX:
        yield
    for header in record.headers:
        is_text = header.type in _TEXT_TYPES and (yield from _text(header.value))
        _read_header(header, stored, is_text=bool(is_text))
    if key := record.key[:_KEY_BYTES_MAX]:
        group = key.decode("latin-1")
        message.group_id = group if TOKEN.fullmatch(group) else quote_from_bytes(key)
    payload = payload_of(record, WireProtocol.SQS) or b""
    if payload[:1] == _FORMAT and len(payload) >= _DETAILS_AT:
        message.message_id = payload[1:_DETAILS_AT]
        if _DETAILS_AT < len(payload) <= _DETAILS_BYTES_MAX:
            yield from _read_details(payload[_DETAILS_AT:], message)
    else:
        message.message_id = _derived_id(record, stored, topic, partition, offset)
        message.deduplication_id = record.dedup_id if TOKEN.fullmatch(record.dedup_id) else ""
    return stored


def _header_of(attribute: MessageAttribute) -> tuple[pb.HeaderType, bytes, str]:
    """Returns the type and value of an attribute's header, and the DataType that they imply.

    A number becomes a numeric header, which filters can compare, if that preserves its text.
    """
    value = attribute.value
    if attribute.is_binary:
        return pb.HEADER_TYPE_BYTES, value, "Binary"
    if attribute.data_type.startswith("Number"):
        if _INTEGER.fullmatch(value):
            integer = int(value)
            if integer.bit_length() < 64:
                return pb.HEADER_TYPE_INT64, integer.to_bytes(8, "big", signed=True), "Number"
        real = float(value)
        if repr(real).encode() == value:
            return pb.HEADER_TYPE_DOUBLE, _DOUBLE.pack(real), "Number"
    return pb.HEADER_TYPE_STRING, value, "String"


def _read_header(header: pb.Header, stored: StoredMessage, *, is_text: bool) -> None:
    name = header.name
    attributes = stored.message.attributes
    if name.startswith(
        _DEAD_LETTER_PREFIX
    ):  # Only the broker can set these, and `reason` comes first.
        name = name.removeprefix(_DEAD_LETTER_PREFIX)
        if name == "reason" or not stored.dead_letters:
            stored.dead_letters.append({})
        stored.dead_letters[-1][name] = header.value
    elif names_sns_topic(header):
        return
    elif header.value and name not in attributes and not name_problem(name):
        attributes[name] = _attribute_of(header.type, header.value, is_text=is_text)


def _attribute_of(header_type: pb.HeaderType, value: bytes, *, is_text: bool) -> MessageAttribute:
    if is_text:
        return MessageAttribute("String", value)
    if header_type in (pb.HEADER_TYPE_INT64, pb.HEADER_TYPE_TIMESTAMP_MS) and len(value) == 8:
        return MessageAttribute("Number", b"%d" % int.from_bytes(value, "big", signed=True))
    if header_type == pb.HEADER_TYPE_DOUBLE and len(value) == 8:
        text = repr(_DOUBLE.unpack(value)[0])
        return MessageAttribute("Number" if is_number(text) else "String", text.encode())
    if header_type == pb.HEADER_TYPE_BOOL:
        return MessageAttribute("String", b"true" if any(value) else b"false")
    return MessageAttribute("Binary", value)


def _read_details(data: bytes, message: SqsMessage) -> Steps[None]:
    """Applies the JSON object of `protocol_data` to the message.

    Any producer can write that field, so invalid members are ignored.
    """
    try:
        details = yield from parse_bounded(data)
    except SqsError:
        return
    if not isinstance(details, dict):
        return
    message.sender = _text_member(details, "s")
    message.deduplication_id = _text_member(details, "d")
    message.trace_header = _text_member(details, "x")
    # Attributes without a header ("a") or with a type of their own ("t") are put in the form of
    # a request, so that they pass the same checks.
    attributes = message.attributes
    given: dict[str, Any] = details["a"] if isinstance(details.get("a"), dict) else {}
    types = details.get("t")
    if isinstance(types, dict):
        for name in islice(types, ATTRIBUTES_MAX):
            if name in attributes:
                given[name] = attributes[name].on_wire() | {"DataType": types[name]}
    for name, value in islice(given.items(), 2 * ATTRIBUTES_MAX):
        if isinstance(value, dict) and all(isinstance(one, str) for one in value.values()):
            with suppress(SqsError):
                if not name_problem(name):
                    attributes[name] = parse_attribute(name, value)


def _text_member(details: dict[str, Any], name: str) -> str:
    value = details.get(name)
    return value if isinstance(value, str) and not NOT_TEXT.search(value) else ""


def _text(data: bytes) -> Steps[str | None]:
    """Returns None if SQS cannot carry the bytes as text."""
    for at in range(0, len(data), STEP_BYTES):
        part = data[at : at + STEP_BYTES]
        yield from pass_over(len(part))
        if len(part.translate(None, _CONTROL_BYTES)) < len(part):  # NOT_TEXT is slower.
            return None
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return None
    return None if "\ufffe" in text or "\uffff" in text else text


def _derived_id(
    record: pb.Record, stored: StoredMessage, topic: str, partition: int, offset: int
) -> bytes:
    """Names a record of another protocol by where it was first stored.

    Its time and content tell it from a record of an earlier topic with the same name.
    """
    if stored.dead_letters:
        origin = stored.dead_letters[0]
        topic = origin.get("topic", b"").decode()
        partition = int.from_bytes(origin.get("partition", b""), "big")
        offset = int.from_bytes(origin.get("offset", b""), "big")
    identity = f"{topic} {partition} {offset} {record.timestamp_ms} {zlib.crc32(record.value)}"
    return hashlib.blake2b(identity.encode(), digest_size=UUID_BYTES).digest()


def sequence_number(partition: int, offset: int) -> str:
    """Returns a number that rises within a group. Its width is fixed, so it also sorts as text."""
    return str(10**18 + offset * 1000 + partition)


def checked_token(parameters: Parameters, name: str) -> str:
    """Returns a parameter that has the syntax of `TOKEN`. Raises SqsError."""
    value: str = parameters[name]
    if not TOKEN.fullmatch(value):
        reason = f"{name} can only include alphanumeric and punctuation characters."
        raise invalid_value(name, value, f"{reason} 1 to 128 in length.")
    return value
