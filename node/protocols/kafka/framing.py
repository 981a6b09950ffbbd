"""Cuts the bytes of a connection into frames, each of which begins with its size."""

from __future__ import annotations

from collections import deque
from struct import Struct

_HEAD = Struct(">ih")
_SMALL_CHUNK_BYTES = 4_096


class FrameBuffer:
    """Keeps received chunks, and copies each byte of a large frame once."""

    def __init__(self) -> None:
        self.size = 0
        self._chunks: deque[bytes | memoryview] = deque()

    def feed(self, data: bytes) -> None:
        self.size += len(data)
        # A chunk of one byte would otherwise take forty.
        if self._chunks and len(self._chunks[-1]) + len(data) <= _SMALL_CHUNK_BYTES:
            data = b"".join((self._chunks.pop(), data))
        self._chunks.append(data)

    def head(self) -> tuple[int, int] | None:
        """Returns the size that the next frame announces and its API key, once they are here."""
        if self.size < _HEAD.size:
            return None
        chunks = self._chunks
        while len(chunks[0]) < _HEAD.size:
            chunks.appendleft(b"".join((chunks.popleft(), chunks.popleft())))
        return _HEAD.unpack_from(chunks[0])

    def take(self, size: int) -> memoryview | None:
        """Removes the next frame if it is complete, and returns it without its size."""
        missing = 4 + size
        if self.size < missing:
            return None
        self.size -= missing
        parts = []
        while missing:
            chunk = memoryview(self._chunks.popleft())
            if len(chunk) > missing:
                self._chunks.appendleft(chunk[missing:])
                chunk = chunk[:missing]
            parts.append(chunk)
            missing -= len(chunk)
        return (parts[0] if len(parts) == 1 else memoryview(b"".join(parts)))[4:]

    def clear(self) -> None:
        self.size = 0
        self._chunks.clear()
