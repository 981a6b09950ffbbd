"""Splits an encoded message into its sections, and checks them (part 3.2 of the specification).

A section is a zero byte, a *descriptor* that gives its kind as a number or a name, and a value.
Sections must come in the order of `Section`, and a body has sections of only one kind.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from node.protocols.amqp10.codec import Decoder, Symbol, ULong, decode, encode
from node.protocols.amqp10.composites import U8, U32, Composite, Name, TimeMs
from node.protocols.amqp10.errors import DecodeError, DecoderLimit


class Section(IntEnum):
    """Lists the descriptors of sections, in the order that they have in a message."""

    HEADER = 0x70
    DELIVERY_ANNOTATIONS = 0x71
    MESSAGE_ANNOTATIONS = 0x72
    PROPERTIES = 0x73
    APPLICATION_PROPERTIES = 0x74
    DATA = 0x75
    SEQUENCE = 0x76
    VALUE = 0x77
    FOOTER = 0x78


_NAMES = (
    *("header:list", "delivery-annotations:map", "message-annotations:map", "properties:list"),
    *("application-properties:map", "data:binary", "amqp-sequence:list", "amqp-value:*"),
    "footer:map",
)
_BY_DESCRIPTOR: dict[int | str, Section] = {
    **{one.value: one for one in Section},
    **{f"amqp:{name}": one for name, one in zip(_NAMES, Section, strict=True)},
}
# Most clients encode a descriptor in these three bytes, which need no decoder.
_USUAL_DESCRIPTORS = {b"\x00\x53%c" % one: one for one in Section}
_MESSAGE_ATTRIBUTES = {
    Section.HEADER: "header",
    Section.MESSAGE_ANNOTATIONS: "annotations",
    Section.PROPERTIES: "properties",
    Section.APPLICATION_PROPERTIES: "application_properties",
}
_PROPERTY_KEYS = frozenset[type]((str, Symbol))
_ANNOTATION_KEYS = _PROPERTY_KEYS | {ULong}
_BODIES = (Section.DATA, Section.SEQUENCE, Section.VALUE)
# These sections may be repeated, and their values must have one of these format codes.
_REPEATABLE = {Section.DATA: b"\xa0\xb0", Section.SEQUENCE: b"\x45\xc0\xd0"}
_VALUES_PER_SECTION = 5  # Finding a section takes as long as decoding so many values.


class Header(Composite, code=0x70, name="header"):
    """Holds the details of a message's delivery."""

    durable: bool = False
    priority: U8 | None = None
    ttl: U32 | None = None
    first_acquirer: bool = False
    delivery_count: U32 = 0


class Properties(Composite, code=0x73, name="properties"):
    """Holds the standard properties of a message."""

    message_id: Any = None
    user_id: bytes | None = None
    to: str | None = None
    subject: str | None = None
    reply_to: str | None = None
    correlation_id: Any = None
    content_type: Name | None = None
    content_encoding: Name | None = None
    absolute_expiry_time: TimeMs | None = None
    creation_time: TimeMs | None = None
    group_id: str | None = None
    group_sequence: U32 | None = None
    reply_to_group_id: str | None = None


_LISTS: dict[Section, type[Composite]] = {Section.HEADER: Header, Section.PROPERTIES: Properties}


@dataclass(slots=True)
class Message:
    """Holds a message whose body is not decoded. A missing section has its defaults."""

    header: Header = field(default_factory=Header)
    annotations: dict[Any, Any] = field(default_factory=dict)
    properties: Properties = field(default_factory=Properties)
    application_properties: dict[str, Any] = field(default_factory=dict)
    body_kind: Section | None = None
    body: list[bytes] = field(default_factory=list)  # the encoded value of each body section
    # These are the start and the end of each kind of section in the payload.
    spans: dict[Section, tuple[int, int]] = field(default_factory=dict)

    def value(self) -> Any:
        """Decodes the first body section. Raises DecodeError."""
        return decode(self.body[0]) if self.body else None

    def check_body(self) -> None:
        """Raises DecodeError if the body is malformed before it reaches a limit of the decoder."""
        if self.body_kind is not Section.DATA:
            decoder = Decoder(b"".join(self.body))
            with suppress(DecoderLimit):
                for _ in self.body:
                    decoder.read()


def section(kind: Section, value: Any) -> bytes:
    return b"\x00\x53%c%b" % (kind, encode(value))


def parse_message(payload: bytes) -> Message:
    """Raises DecodeError. Like other brokers, this accepts a message without a body."""
    fields: dict[str, Any] = {}
    body: list[bytes] = []
    spans: dict[Section, tuple[int, int]] = {}
    decoder = Decoder(payload)
    previous = 0  # below every kind
    while decoder.at < len(payload):
        start = decoder.at
        kind = _USUAL_DESCRIPTORS.get(payload[start : start + 3])
        if kind is None:
            kind = _read_descriptor(decoder, payload)
        else:
            decoder.at += 3
        if kind == previous and kind in _REPEATABLE:
            decoder.count(_VALUES_PER_SECTION)
            start = spans[kind][0]  # One span covers all repetitions.
        elif kind <= previous or (body and kind in _BODIES):
            raise DecodeError(f"the section {kind.name.lower()} is out of place")
        if kind in _BODIES:
            value_at = decoder.at
            decoder.skip()
            if kind in _REPEATABLE and payload[value_at] not in _REPEATABLE[kind]:
                raise _wrong_type(kind)
            fields["body_kind"] = kind
            body.append(payload[value_at : decoder.at])
        elif (value := decoder.read()) is not None:
            value = _checked(kind, value)
            if kind in _MESSAGE_ATTRIBUTES:
                fields[_MESSAGE_ATTRIBUTES[kind]] = value
        spans[kind] = start, decoder.at
        previous = kind
    return Message(body=body, spans=spans, **fields)


def _read_descriptor(decoder: Decoder, payload: bytes) -> Section:
    if payload[decoder.at] == 0:
        decoder.at += 1
        descriptor = decoder.read()
        if type(descriptor) in (ULong, Symbol) and descriptor in _BY_DESCRIPTOR:
            return _BY_DESCRIPTOR[descriptor]
    raise DecodeError("a message contains a value that is not a section")


def _checked(kind: Section, value: Any) -> Any:
    """Checks the value of a section outside the body, and converts a list to its class."""
    if kind in _LISTS:
        if type(value) is list:
            return _LISTS[kind].from_list(value)
    elif type(value) is dict:
        allowed = _PROPERTY_KEYS if kind is Section.APPLICATION_PROPERTIES else _ANNOTATION_KEYS
        if allowed.issuperset(map(type, value)):
            return value
    raise _wrong_type(kind)


def _wrong_type(kind: Section) -> DecodeError:
    return DecodeError(f"the section {kind.name.lower()}, or a key in it, has the wrong type")
