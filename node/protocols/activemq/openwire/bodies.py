"""Converts between the content of an OpenWire message and the body that other protocols see.

Text and bytes are stored as such, and uncompressed. Other content is never read or inflated.
"""

from __future__ import annotations

import zlib

from node.protocols.activemq.destinations.message import BodyType, Message
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.encoding import INT
from node.protocols.activemq.openwire.errors import bad_message
from node.protocols.activemq.openwire.java_text import from_utf8, to_utf8

INFLATED_BYTES_MAX = 16 << 20
BODY_TYPES = {
    c.WireMessage.TYPE: BodyType.NONE,
    c.TextMessage.TYPE: BodyType.TEXT,
    c.BytesMessage.TYPE: BodyType.BYTES,
    c.MapMessage.TYPE: BodyType.MAP,
    c.StreamMessage.TYPE: BodyType.STREAM,
    c.ObjectMessage.TYPE: BodyType.OBJECT,
}
# This is the `extra` of a message whose opaque body is compressed. It is stored.
_COMPRESSED = b"z"
_TEXT, _BYTES = BodyType.TEXT, BodyType.BYTES


def set_body(message: Message, content: bytes, is_compressed: bool) -> None:
    """Raises JmsError."""
    if message.body_type is _TEXT:
        message.body = _text_of(_inflate(content) if is_compressed else content)
    elif not is_compressed:
        message.body = content
    elif message.body_type is _BYTES:
        message.body = content and _inflate_bytes(content)
    else:
        message.body, message.extra = content, _COMPRESSED


def content_of(message: Message) -> tuple[bytes | None, bool]:
    """Returns the content, and whether it is compressed."""
    body = message.body
    if body is None or message.body_type is _BYTES:
        return body, False
    if message.body_type is _TEXT:
        text = from_utf8(body)
        return INT.pack(len(text)) + text, False
    return body, message.extra == _COMPRESSED


def _text_of(content: bytes) -> bytes | None:
    size, text = int.from_bytes(content[:4], signed=True), content[4:]
    if size < 0:
        return None
    if size != len(text):
        raise bad_message(f"a text of {size} bytes is announced, but {len(text)} follow")
    try:
        return to_utf8(text)
    except ValueError:
        raise bad_message("the text is not in Java's UTF-8") from None


def _inflate_bytes(content: bytes) -> bytes:
    """The size comes first. The client may have compressed the unused end of its buffer too."""
    size, inflated = int.from_bytes(content[:4]), _inflate(content[4:])
    if size > len(inflated):
        raise bad_message(f"a body of {size} bytes is announced, but it has {len(inflated)}")
    return inflated[:size]


def _inflate(data: bytes) -> bytes:
    inflater = zlib.decompressobj()
    try:
        inflated = inflater.decompress(data, INFLATED_BYTES_MAX + 1)
    except zlib.error:
        raise bad_message("the compressed body is damaged") from None
    if len(inflated) > INFLATED_BYTES_MAX:
        raise bad_message(f"the body inflates to more than {INFLATED_BYTES_MAX} bytes")
    if not inflater.eof:
        raise bad_message("the compressed body is incomplete")
    return inflated
