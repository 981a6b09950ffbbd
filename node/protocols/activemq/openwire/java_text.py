"""Converts between UTF-8 and the modified UTF-8 of Java's DataOutput.

Java writes U+0000 as two bytes, and a character beyond U+FFFF as two surrogates of three bytes
each. A Java string may also hold half of such a pair, which is kept as its three bytes.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from node.base.work.steps import Steps

_NUL = b"\xc0\x80"
_SURROGATE = re.compile(rb"\xed[\xa0-\xbf]")
_FOUR_BYTES = re.compile(rb"[\xf0-\xf4]")
# A text may be cut before this: the start of a character that is not the second half of a pair.
_BOUNDARY = re.compile(rb"[^\x80-\xbf\xed]|\xed[^\xb0-\xbf]")
PIECE_BYTES = 8 << 10


def decode_java(data: bytes) -> str:
    """Accepts standard UTF-8 too, which clients in other languages send. Raises ValueError."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        halves = data.replace(_NUL, b"\0").decode(errors="surrogatepass")
        return halves.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "surrogatepass")


def is_java(data: bytes) -> bool:
    """Returns whether `decode_java` would succeed, but is fast for any text."""
    try:
        # 0xED begins a surrogate. With 0xEE in its place, the sequence is valid UTF-8.
        data.replace(_NUL, b"\0").replace(b"\xed", b"\xee").decode()
    except UnicodeDecodeError:
        return False
    return True


def encode_java(text: str) -> bytes:
    data = text.encode(errors="surrogatepass")
    if not text.isascii() and _FOUR_BYTES.search(data):
        # Widening each UTF-16 unit to UTF-32 keeps the decoder from joining the pairs.
        units = text.encode("utf-16-le", "surrogatepass")
        wide = bytearray(2 * len(units))
        wide[0::4] = units[0::2]
        wide[1::4] = units[1::2]
        data = wide.decode("utf-32-le", "surrogatepass").encode(errors="surrogatepass")
    return data.replace(b"\0", _NUL)


def to_utf8(data: bytes) -> bytes:
    """Raises ValueError."""
    if data.isascii():
        return data
    text = decode_java(data)
    return text.encode(errors="surrogatepass") if _NUL in data or _SURROGATE.search(data) else data


def from_utf8(data: bytes) -> bytes:
    """Replaces invalid bytes, for which a Java client would refuse the whole text."""
    if data.isascii():
        return data.replace(b"\0", _NUL)
    try:
        text = data.decode(errors="surrogatepass")
    except UnicodeDecodeError:
        text = data.decode(errors="replace")
    return encode_java(text)


def converted[T: (str, bytes)](
    data: bytes, convert: Callable[[bytes], T], start: int = 0
) -> Steps[list[T]]:
    """Applies one of this module's functions to a long text piece by piece."""
    pieces = []
    while start < len(data):
        end = start + PIECE_BYTES
        boundary = _BOUNDARY.search(data, end, end + 8)
        end = end if boundary is None else boundary.start()
        piece = data[start:end]
        start = end
        pieces.append(convert(piece))
        yield
    return pieces
