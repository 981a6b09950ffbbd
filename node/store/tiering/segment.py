"""Builds and parses *segments*, the objects that hold a partition's batches in the remote store.

A segment consists of *blocks* of consecutive batches. Each batch has its append command and its
row of the record index:

    commands of block 0 | commands of block 1 | ... | rows of block 0 | rows of block 1 | ...

Each of these *pieces* is sealed by itself with AES-GCM, so that a ranged read can verify it. The
key is random and seals only this object, so the number of a piece serves as its nonce. Rows lie
apart from commands, because searches and queues read many rows without their batches. A piece is:

    count u32 | the base offset of each item, u64 | the end of each item, u32 | the items
"""

from __future__ import annotations

import secrets
import struct
from array import array
from bisect import bisect_right
from itertools import accumulate
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from node.partition.commands import RemoteBlock, RemoteSegment
from node.store.tiering.errors import RemoteDamaged

_KEY_BYTES = 32
_NONCE_BYTES = 12
_COUNT = struct.Struct("<I")


class PieceRef(NamedTuple):
    """Names the rows or the commands of one block of a segment."""

    segment: RemoteSegment
    block: int
    is_rows: bool

    @property
    def key(self) -> tuple[bytes, int]:
        """The segment's encryption key and the piece's number, which together identify it."""
        return self.segment.key, 2 * self.block + (1 if self.is_rows else 0)

    @property
    def size(self) -> int:
        block = self.segment.blocks[self.block]
        return block.rows_bytes if self.is_rows else block.commands_bytes

    @property
    def position(self) -> int:
        """The byte offset of the piece in its object."""
        blocks = self.segment.blocks
        if not self.is_rows:
            return sum(block.commands_bytes for block in blocks[: self.block])
        return self.segment.object_bytes - sum(block.rows_bytes for block in blocks[self.block :])


class Piece:
    """Gives access to the items of a piece, without an object in memory for each."""

    __slots__ = ("__weakref__", "_ends", "_items", "offsets", "size")

    def __init__(self, ref: PieceRef, sealed: bytes | memoryview) -> None:
        """Decrypts and verifies a fetched piece. Raises RemoteDamaged."""
        key, number = ref.key
        try:
            data = AESGCM(key).decrypt(number.to_bytes(_NONCE_BYTES), sealed, None)
        except InvalidTag:
            how = "is damaged" if len(sealed) == ref.size else "is cut short"
            offsets = _offsets(ref.segment.blocks[ref.block])
            raise RemoteDamaged(f"{described(ref)} {how} at {offsets}") from None
        (count,) = _COUNT.unpack_from(data)
        self.size = ref.size
        self.offsets = array("Q", struct.unpack_from(f"<{count}Q", data, _COUNT.size))
        ends_start = _COUNT.size + 8 * count
        self._ends = array("I", struct.unpack_from(f"<{count}I", data, ends_start))
        self._items = memoryview(data)[ends_start + 4 * count :]

    def item_index(self, offset: int) -> int:
        """Returns the index of the last item that begins at or below the offset, or else 0."""
        return max(0, bisect_right(self.offsets, offset) - 1)

    def item(self, item_index: int) -> bytes:
        """Returns a copy, so that a reader that keeps it does not keep the whole piece."""
        start = self._ends[item_index - 1] if item_index else 0
        return bytes(self._items[start : self._ends[item_index]])


def described(ref: PieceRef) -> str:
    return f"the remote object {ref.segment.name}, which holds {_offsets(ref.segment)},"


def _offsets(part: RemoteSegment | RemoteBlock) -> str:
    return f"offsets {part.base_offset} to {part.next_offset - 1}"


class SegmentBuilder:
    """Collects the blocks of one object, and seals each as it is added."""

    def __init__(self, base_offset: int) -> None:
        self.blocks: list[RemoteBlock] = []
        self._base_offset = base_offset
        self._key = secrets.token_bytes(_KEY_BYTES)
        self._commands: list[bytes] = []
        self._rows: list[bytes] = []

    def add(
        self,
        summary: RemoteBlock,
        offsets: list[int],
        rows: list[bytes],
        commands: list[bytes | memoryview],
    ) -> None:
        """Adds a block, given the base offset, the stored row and the command of each batch."""
        number = 2 * len(self.blocks)
        self._commands.append(self._sealed(number, offsets, commands))
        self._rows.append(self._sealed(number + 1, offsets, [*rows]))
        self.blocks.append(
            summary._replace(commands_bytes=len(self._commands[-1]), rows_bytes=len(self._rows[-1]))
        )

    def finish(self, name: str) -> tuple[RemoteSegment, bytes]:
        """Returns the descriptor and the content of the object. It can be called only once."""
        data = b"".join((*self._commands, *self._rows))
        self._commands = []
        self._rows = []
        return RemoteSegment(name, self._key, self._base_offset, tuple(self.blocks)), data

    def _sealed(self, number: int, offsets: list[int], items: list[bytes | memoryview]) -> bytes:
        count = len(items)
        head = struct.pack(f"<I{count}Q{count}I", count, *offsets, *accumulate(map(len, items)))
        nonce = number.to_bytes(_NONCE_BYTES)
        return AESGCM(self._key).encrypt(nonce, b"".join((head, *items)), None)
