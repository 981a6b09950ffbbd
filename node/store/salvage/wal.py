"""Reads the batches in a write-ahead log of RocksDB, including those after a damaged one."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

from node.store.salvage.checksums import Damage
from node.store.salvage.tables import (
    DELETION,
    RANGE_DELETION,
    VALUE,
    Version,
    read_at,
    varint,
)
from node.store.storage.wal import BLOCK_BYTES, FIRST, FULL, HEAD, LAST, MIDDLE, TAG_BYTES, crc

_BATCH = struct.Struct("<QI")  # the first sequence number, the number of operations


def read_batches(path: Path, damage: Damage) -> Iterator[list[Version]]:
    """Yields the operations of each complete batch."""
    parts: list[bytes] = []
    for kind, data in _fragments(path, damage):
        if kind in (FULL, FIRST):
            parts = [data]
        elif kind in (MIDDLE, LAST) and parts:
            parts.append(data)
        else:
            parts = []
        if kind in (FULL, LAST) and parts:
            yield list(_operations(b"".join(parts)))
            parts = []


def _fragments(path: Path, damage: Damage) -> Iterator[tuple[int, bytes]]:
    """Yields the type and the data of each fragment, and the type 0 wherever some are missing.

    A recycled file continues with the fragments of an older log. They carry another number, which
    also serves to find the next fragment after a damaged one.
    """
    number = int(path.stem).to_bytes(4, "little")
    for offset in range(0, path.stat().st_size, BLOCK_BYTES):
        block, at = read_at(path, offset, BLOCK_BYTES), 0
        correcting: Damage | None = damage  # only where a fragment is known to begin
        while len(block) - at >= HEAD.size + TAG_BYTES:
            if (fragment := _fragment(path, block, at, number, correcting)) is not None:
                yield fragment[0], fragment[TAG_BYTES:]
                at, correcting = at + HEAD.size + len(fragment), damage
                continue
            yield 0, b""
            if (found := block.find(number, at + HEAD.size + 2)) < 0:
                break
            at, correcting = found - HEAD.size - 1, None
        if not block:
            yield 0, b""


def _fragment(
    path: Path, block: bytes, at: int, number: bytes, damage: Damage | None
) -> bytes | None:
    stored, size = HEAD.unpack_from(block, at)
    at += HEAD.size
    fragment = block[at : at + TAG_BYTES + size]
    if crc(fragment) == stored:
        return fragment if fragment[1:TAG_BYTES] == number else None
    distance = int.from_bytes(fragment[1:TAG_BYTES]) ^ int.from_bytes(number)
    if damage is None or distance.bit_count() + (not FULL <= fragment[0] <= LAST) > 1:
        return None
    for bit in range(16):
        if crc(resized := block[at : at + TAG_BYTES + (size ^ 1 << bit)]) == stored:
            damage.note(path, "a flipped bit was corrected")
            return resized
    corrected = damage.checked_record(path, fragment, stored)
    return corrected if corrected and corrected[1:TAG_BYTES] == number else None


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
