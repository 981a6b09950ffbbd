"""Reads the batches in a write-ahead log of RocksDB, including those after a damaged one."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

from node.store.salvage.checksums import Damage, crc
from node.store.salvage.tables import (
    DELETION,
    RANGE_DELETION,
    VALUE,
    Version,
    read_at,
    varint,
)

_BLOCK_BYTES = 32 << 10
_HEAD = struct.Struct("<IH")  # the CRC and the size; the CRC covers the rest of the fragment
# A fragment continues with its type, and in a recycled file with the number of the log.
_TAG_BYTES = 5
_FULL, _FIRST, _MIDDLE, _LAST = range(5, 9)
_BATCH = struct.Struct("<QI")  # the first sequence number, the number of operations


def read_batches(path: Path, damage: Damage) -> Iterator[list[Version]]:
    """Yields the operations of each complete batch."""
    parts: list[bytes] = []
    for kind, data in _fragments(path, damage):
        if kind in (_FULL, _FIRST):
            parts = [data]
        elif kind in (_MIDDLE, _LAST) and parts:
            parts.append(data)
        else:
            parts = []
        if kind in (_FULL, _LAST) and parts:
            yield list(_operations(b"".join(parts)))
            parts = []


def _fragments(path: Path, damage: Damage) -> Iterator[tuple[int, bytes]]:
    """Yields the type and the data of each fragment, and the type 0 wherever some are missing.

    A recycled file continues with the fragments of an older log. They carry another number, which
    also serves to find the next fragment after a damaged one.
    """
    number = int(path.stem).to_bytes(4, "little")
    for offset in range(0, path.stat().st_size, _BLOCK_BYTES):
        block, at = read_at(path, offset, _BLOCK_BYTES), 0
        correcting: Damage | None = damage  # only where a fragment is known to begin
        while len(block) - at >= _HEAD.size + _TAG_BYTES:
            if (fragment := _fragment(path, block, at, number, correcting)) is not None:
                yield fragment[0], fragment[_TAG_BYTES:]
                at, correcting = at + _HEAD.size + len(fragment), damage
                continue
            yield 0, b""
            if (found := block.find(number, at + _HEAD.size + 2)) < 0:
                break
            at, correcting = found - _HEAD.size - 1, None
        if not block:
            yield 0, b""


def _fragment(
    path: Path, block: bytes, at: int, number: bytes, damage: Damage | None
) -> bytes | None:
    stored, size = _HEAD.unpack_from(block, at)
    at += _HEAD.size
    fragment = block[at : at + _TAG_BYTES + size]
    if crc(fragment) == stored:
        return fragment if fragment[1:_TAG_BYTES] == number else None
    distance = int.from_bytes(fragment[1:_TAG_BYTES]) ^ int.from_bytes(number)
    if damage is None or distance.bit_count() + (not _FULL <= fragment[0] <= _LAST) > 1:
        return None
    for bit in range(16):
        if crc(resized := block[at : at + _TAG_BYTES + (size ^ 1 << bit)]) == stored:
            damage.note(path, "a flipped bit was corrected")
            return resized
    corrected = damage.checked_record(path, fragment, stored)
    return corrected if corrected and corrected[1:_TAG_BYTES] == number else None


def _operations(batch: bytes) -> Iterator[Version]:
    sequence, count = _BATCH.unpack_from(batch)
    at = _BATCH.size
    for number in range(sequence, sequence + count):
        kind, value = batch[at], b""
        if kind not in (DELETION, VALUE, RANGE_DELETION):
            raise ValueError(f"the write-ahead log has an operation of the unknown type {kind}")
        key, at = _sized(batch, at + 1)
        if kind != DELETION:
            value, at = _sized(batch, at)
        yield Version(key, -number, kind, value)


def _sized(batch: bytes, at: int) -> tuple[bytes, int]:
    size, at = varint(batch, at)
    return batch[at : at + size], at + size
