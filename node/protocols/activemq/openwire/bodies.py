"""Converts between the content of an OpenWire message and the body that other protocols see.

Text and bytes are stored as such, and uncompressed. Other content is never read or inflated.

The content of a text message is a four-byte length, negative for null, and then Java's modified
UTF-8. Costly conversions are `Steps` generators, so that they do not stall the event loop.
"""

from __future__ import annotations

import zlib

from node.base.work.steps import Steps, completed
from node.protocols.activemq.destinations.message import BodyType, Message
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.encoding import INT
from node.protocols.activemq.openwire.errors import bad_message
from node.protocols.activemq.openwire.java_text import PIECE_BYTES, converted, from_utf8, to_utf8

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
_TEXT = BodyType.TEXT
_BYTES = BodyType.BYTES
_QUICK_BYTES = 1_024
_LENGTH_BYTES = 4  # before a text, and before a compressed BytesMessage
_INFLATED_PIECE_BYTES = 64 << 10


def is_quick(message: Message, content: bytes, is_compressed: bool) -> bool:
    """Returns whether `set_body` is cheap, whatever the content holds."""
    if message.body_type is _TEXT:
        return not is_compressed and (
            len(content) <= _QUICK_BYTES or content[_LENGTH_BYTES:].isascii()
        )
    return not is_compressed or message.body_type is not _BYTES


def set_body(message: Message, content: bytes, is_compressed: bool) -> None:
    """Decodes `content` into `message.body` in one step. Raises JmsError."""
    if message.body_type is _TEXT and not is_compressed:
        message.body = _standard_utf8(content[_LENGTH_BYTES:]) if _has_text(content) else None
    elif is_compressed and message.body_type in (_TEXT, _BYTES):
        completed(body_steps(message, content, is_compressed))
    else:
        message.body = content
        message.extra = _COMPRESSED if is_compressed else b""


def body_steps(message: Message, content: bytes, is_compressed: bool) -> Steps[None]:
    """Decodes content for which `is_quick` is false into `message.body`. Raises JmsError."""
    if message.body_type is _BYTES:
        message.body = content and (yield from _inflated_bytes(content))
        return
    if is_compressed:
        content = b"".join((yield from _inflated(content)))
    if len(content) <= _QUICK_BYTES or not _has_text(content):
        set_body(message, content, False)
    else:
        pieces = yield from converted(content, _standard_utf8, _LENGTH_BYTES)
        message.body = b"".join(pieces)


def is_slow_text(message: Message) -> bool:
    """Returns whether the content needs `text_pieces` instead of `content_of`."""
    body = message.body
    if body is None or len(body) <= _QUICK_BYTES or message.body_type is not _TEXT:
        return False
    return not body.isascii() or 0 in body  # Java's UTF-8 encodes NUL in two bytes.


def content_of(message: Message) -> bytes | None:
    body = message.body
    if body is None or message.body_type is not _TEXT:
        return body
    text = from_utf8(body)
    return INT.pack(len(text)) + text


def text_pieces(message: Message) -> Steps[list[bytes]]:
    pieces = yield from converted(message.body or b"", from_utf8)
    return [INT.pack(sum(map(len, pieces))), *pieces]


def is_compressed_body(message: Message) -> bool:
    is_opaque = message.body_type is not _TEXT and message.body_type is not _BYTES
    return is_opaque and message.body is not None and message.extra == _COMPRESSED


def _has_text(content: bytes) -> bool:
    """Returns False for a null text. Raises JmsError if the length prefix is wrong."""
    size = int.from_bytes(content[:_LENGTH_BYTES], signed=True)
    following = max(len(content) - _LENGTH_BYTES, 0)
    if size >= 0 and size != following:
        raise bad_message(f"a text of {size} bytes is announced, but {following} follow")
    return size >= 0


def _standard_utf8(text: bytes) -> bytes:
    try:
        return to_utf8(text)
    except ValueError:
        raise bad_message("the text is not in Java's UTF-8") from None


def _inflated_bytes(content: bytes) -> Steps[bytes]:
    """Decompresses a BytesMessage, and cuts it to the size in its prefix.

    The client may have compressed the unused end of its buffer too.
    """
    size = int.from_bytes(content[:_LENGTH_BYTES])
    inflated = b"".join((yield from _inflated(content, _LENGTH_BYTES)))
    if size > len(inflated):
        raise bad_message(f"a body of {size} bytes is announced, but it has {len(inflated)}")
    return inflated[:size]


def _inflated(data: bytes, start: int = 0) -> Steps[list[bytes]]:
    """Decompresses in steps. Both the input and the output of a step are bounded."""
    inflater = zlib.decompressobj()
    pieces = []
    size = 0
    while True:
        compressed = inflater.unconsumed_tail
        if not compressed:
            compressed = data[start : start + PIECE_BYTES]
            start = start + PIECE_BYTES
        try:
            piece = inflater.decompress(compressed, _INFLATED_PIECE_BYTES)
        except zlib.error:
            raise bad_message("the compressed body is damaged") from None
        pieces.append(piece)
        size += len(piece)
        if size > INFLATED_BYTES_MAX:
            raise bad_message(f"the body inflates to more than {INFLATED_BYTES_MAX} bytes")
        if inflater.eof:
            return pieces
        if not (compressed or piece):
            raise bad_message("the compressed body is incomplete")
        yield
