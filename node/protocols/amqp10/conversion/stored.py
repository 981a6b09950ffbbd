"""Divides a message into a record's value and protocol data. This is a stored format.

After the PROTOCOL byte, the protocol data has the *form*, two bytes that say what the value is:

    a descriptor and a format code   the content of the only data section, string or binary
    ENCODED_FORM                     the encoded body sections
    COPIED_FORM                      a copy for other protocols; the body is among the sections

The other sections follow as they were sent, except for the delivery annotations, which are meant
for one hop. Any producer can write protocol data, so it is checked whenever it is read.
"""

from __future__ import annotations

import re
from urllib.parse import quote, unquote

from node.api.records import WireProtocol
from node.base.work.steps import completed, is_utf8
from node.protocols.activemq.destinations.destination import Destination, Kind, parse_destination
from node.protocols.amqp10.codec import Symbol
from node.protocols.amqp10.errors import DecodeError
from node.protocols.amqp10.sections import Message, Section, parse_message
from quorumq.v1.records_pb2 import Record

PROTOCOL = WireProtocol.AMQP10.value
ENCODED_FORM = b"\x00\x00"
COPIED_FORM = b"\x00\x01"
DATA_FORMS = (b"\x75\xa0", b"\x75\xb0")  # a data section, with a short or a long binary
TEXT_FORMS = (b"\x77\xa1", b"\x77\xb1")  # an amqp-value section, with a short or a long string
CACHED_BYTES_MAX = 256
# These annotations hold the position of a destination's kind in JMS_KINDS.
TO_KIND = Symbol("x-opt-jms-dest")
REPLY_KIND = Symbol("x-opt-jms-reply-to")
JMS_KINDS = (Kind.QUEUE, Kind.TOPIC, Kind.TEMPORARY_QUEUE, Kind.TEMPORARY_TOPIC)

_SMALL_ULONG = 0x53  # the usual format code of a section's descriptor
_SECTIONS_AT = 3  # in the protocol data, after the protocol's byte and the form
_WIDE = 0x10  # With this bit in its format code, a value's size has four bytes instead of one.
_CONTENT_FORMS = (*DATA_FORMS, *TEXT_FORMS, b"\x77\xa0", b"\x77\xb0")
_REPLY_HEADERS = ("reply-to", "JMSReplyTo")
_QUEUE_ADDRESS = re.compile(r"/queues/([^/,]{1,800})")


def split(payload: bytes, message: Message) -> tuple[bytes, bytes, bytes]:
    """Returns a message's protocol data, its record value, and its prefix.

    The prefix is all that precedes the size of the body's content, by which a publisher recognizes
    messages that differ only in that content. It is empty unless the message ends with such
    content.
    """
    spans = message.spans
    body_start, body_end = (
        spans[message.body_kind] if message.body_kind else (len(payload), len(payload))
    )
    # A section usually consists of 0x00, _SMALL_ULONG, the form, a size and the content.
    size_at = body_start + 4
    form = payload[body_start + 2 : size_at]
    if (
        len(message.body) == 1
        and payload[body_start + 1] == _SMALL_ULONG
        and form in _CONTENT_FORMS
    ):
        content_at = size_at + (4 if form[1] & _WIDE else 1)
        value = payload[content_at:body_end]
        prefix = payload[:size_at] if body_end == len(payload) else b""
    else:
        form = ENCODED_FORM
        value = payload[body_start:body_end]
        prefix = b""
    hop_start, hop_end = spans.get(Section.DELIVERY_ANNOTATIONS, (0, 0))
    data = b"".join(
        (PROTOCOL, form, payload[:hop_start], payload[hop_end:body_start], payload[body_end:])
    )
    return data, value, prefix


def data_with_body(payload: bytes, message: Message) -> bytes:
    """Returns protocol data of the COPIED_FORM."""
    hop_start, hop_end = message.spans.get(Section.DELIVERY_ANNOTATIONS, (0, 0))
    return b"".join((PROTOCOL, COPIED_FORM, payload[:hop_start], payload[hop_end:]))


def parse_data(data: bytes) -> tuple[Message, bytes, bytes]:
    """Returns the message, its sections before the footer, and the footer. Raises DecodeError."""
    sections = data[_SECTIONS_AT:]
    message = parse_message(sections)
    form = data[1:_SECTIONS_AT]
    if form == COPIED_FORM:
        message.check_body()
    elif message.body:
        raise DecodeError("the protocol data has a body")
    footer_at, _ = message.spans.get(Section.FOOTER, (len(sections), 0))
    return message, sections[:footer_at], sections[footer_at:]


def encoded_body(form: bytes, value: bytes) -> bytes:
    """Returns the body sections that the protocol data lacks. Raises DecodeError."""
    if form in TEXT_FORMS and not is_text(value):
        raise DecodeError("a text is not valid Unicode")
    if form in _CONTENT_FORMS:
        if form[1] & _WIDE:
            return b"".join((b"\x00\x53", form, len(value).to_bytes(4), value))
        if len(value) < 256:
            return b"\x00\x53%b%c%b" % (form, len(value), value)
    elif form == COPIED_FORM:
        return b""
    elif form == ENCODED_FORM:
        body = parse_message(value)
        if body.spans.keys() <= {body.body_kind}:  # It has no section outside the body.
            body.check_body()
            return value
    raise DecodeError("the value does not have the stated form")


def form_for_size(form: bytes, size: int) -> bytes:
    """Returns the form, with a size of four bytes if content of this size needs that."""
    if form in _CONTENT_FORMS and size >= 256:
        return bytes((form[0], form[1] | _WIDE))
    return form


def is_text(content: bytes) -> bool:
    return content.isascii() or completed(is_utf8(content))


def joined_data(message: Message) -> bytes:
    """Returns the content of a body that consists of data sections."""
    # Each value begins with its format code and its size.
    return b"".join(value[5:] if value[0] & _WIDE else value[2:] for value in message.body)


def annotated_destination(address: str, kind: object) -> Destination:
    """Takes the annotation TO_KIND or REPLY_KIND. Only a prefix marks a temporary destination."""
    is_topic = kind == JMS_KINDS.index(Kind.TOPIC)
    return parse_destination(address.partition("?")[0], Kind.TOPIC if is_topic else Kind.QUEUE)


def reply_name(message: Message) -> str | None:
    """Returns the reply address as other protocols have it, where a queue has its plain name."""
    if not (address := message.properties.reply_to):
        return None
    if found := _QUEUE_ADDRESS.fullmatch(address):
        return unquote(found[1])
    if address.startswith("/"):
        return address
    return annotated_destination(address, message.annotations.get(REPLY_KIND)).reply_name


def rabbitmq_reply_address(name: str) -> str:
    """Reverses `reply_name` for RabbitMQ's clients, which do not send to plain names."""
    is_queue = len(name) <= 255 and "://" not in name and not name.startswith("/")
    return f"/queues/{quote(name, safe='', errors='replace')}" if is_queue else name


def reply_addresses(message: Message) -> tuple[bytes, ...]:
    """Returns every value that some consumer may take for the reply address."""
    values = reply_name(message), *map(message.application_properties.get, _REPLY_HEADERS)
    texts = [value for value in values if isinstance(value, (str, bytes))]
    return tuple(
        [value.encode(errors="replace") if isinstance(value, str) else value for value in texts]
    )


def unlisted(replies: tuple[bytes, ...], record: Record) -> list[bytes]:
    """Returns the reply addresses that no header shows.

    A producer's rights are checked only for headers, so protocol data with others is not trusted.
    """
    listed = {header.value for header in record.headers if header.name in _REPLY_HEADERS}
    return [address for address in replies if address not in listed]
