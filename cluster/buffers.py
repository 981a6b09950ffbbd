"""Carries a large body beside the message that it belongs to, instead of copying it into it."""

from __future__ import annotations

# From this size on, a body is passed on as a view. Copying a smaller one costs less than handling
# it separately, and a view keeps the whole buffer in memory in which the body was received.
VIEW_BYTES_MIN = 64 << 10

Buffer = bytes | memoryview


class Buffers:
    """Stands for the concatenation of its parts, which only their final destination performs.

    `head` is the first part, and holds what precedes the body.
    """

    __slots__ = ("_size", "head", "parts")

    def __init__(self, head: bytes, *rest: Buffer) -> None:
        self.head = head
        self.parts = head, *rest
        self._size = sum(map(len, self.parts))

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)


Encoded = bytes | Buffers
