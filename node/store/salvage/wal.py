"""Reads the batches in a write-ahead log of RocksDB, including those after a damaged one."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from functools import partial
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
from node.store.storage.wal_format import (
    BLOCK_BYTES,
    FULL,
    HEAD,
    LAST,
    TAG_BYTES,
    crc,
    intact_fragment,
    read_records,
)

_BATCH = struct.Struct("<QI")  # the first sequence number, the number of operations


def read_batches(path: Path, damage: Damage) -> Iterator[list[Version]]:
    """Yields the operations of each complete batch."""
    offsets = range(0, path.stat().st_size, BLOCK_BYTES)
    blocks = (read_at(path, offset, BLOCK_BYTES) for offset in offsets)
    for _, batch in read_records(path, blocks, partial(_recover, path, damage)):
        yield list(_operations(batch))


def _recover(
    path: Path, damage: Damage, block: bytes, at: int, number: bytes
) -> tuple[int, bytes] | None:
    """Implements Recovery. Corrects the fragment, or finds the next one by the log's number."""
    fragment = _corrected(path, damage, block, at, number)
    while fragment is None:
        if (found := block.find(number, at + HEAD.size + 2)) < 0:
            return None
        at = found - HEAD.size - 1
        fragment = intact_fragment(block, at, number)
    return at, fragment


def _corrected(path: Path, damage: Damage, block: bytes, at: int, number: bytes) -> bytes | None:
    stored, size = HEAD.unpack_from(block, at)
    at += HEAD.size
    fragment = block[at : at + TAG_BYTES + size]
    if crc(fragment) == stored:
        return None  # A recycled file continues with the fragments of an older log.
    distance = int.from_bytes(fragment[1:TAG_BYTES]) ^ int.from_bytes(number)
    if distance.bit_count() + (not FULL <= fragment[0] <= LAST) > 1:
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
        kind = batch[at]
        value = b""
        if kind not in (DELETION, VALUE, RANGE_DELETION):
            raise ValueError(f"the write-ahead log has an operation of the unknown type {kind}")
        key, at = _sized(batch, at + 1)
        if kind != DELETION:
            value, at = _sized(batch, at)
        yield Version(key, -number, kind, value)


def _sized(batch: bytes, at: int) -> tuple[bytes, int]:
    size, at = varint(batch, at)
    return batch[at : at + size], at + size
