"""Reads the batches in a write-ahead log of RocksDB, including those after a damaged one.

A batch is stored as one or more *fragments* (storage/wal_format.py), each with this layout:

    CRC u32 | size u16 | type u8 | the log's number u32 | data
"""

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
    path: Path, damage: Damage, block: bytes, at: int, log_number: bytes
) -> tuple[int, bytes] | None:
    """Corrects the invalid fragment at `at`, or else finds the next intact one by searching for the
    log's number. Returns its position and its bytes, or None if the block has no more."""
    fragment = _corrected(path, damage, block, at, log_number)
    while fragment is None:
        number_offset = HEAD.size + 1  # within a fragment
        number_at = block.find(log_number, at + number_offset + 1)
        if number_at < 0:
            return None
        at = number_at - number_offset
        fragment = intact_fragment(block, at, log_number)
    return at, fragment


def _corrected(
    path: Path, damage: Damage, block: bytes, at: int, log_number: bytes
) -> bytes | None:
    """Returns the corrected fragment if a single flipped bit explains its wrong CRC."""
    stored_crc, size = HEAD.unpack_from(block, at)
    at += HEAD.size
    fragment = block[at : at + TAG_BYTES + size]
    if crc(fragment) == stored_crc:
        return None  # A recycled file continues with the fragments of an older log.
    difference = int.from_bytes(fragment[1:TAG_BYTES]) ^ int.from_bytes(log_number)
    wrong_bits = difference.bit_count()
    if not FULL <= fragment[0] <= LAST:
        wrong_bits += 1
    if wrong_bits > 1:
        return None
    for bit in range(16):  # The CRC does not cover the size, so each of its bits is tried.
        resized = block[at : at + TAG_BYTES + (size ^ (1 << bit))]
        if crc(resized) == stored_crc:
            damage.note(path, "a flipped bit was corrected")
            return resized
    corrected = damage.checked_record(path, fragment, stored_crc)
    return corrected if corrected and corrected[1:TAG_BYTES] == log_number else None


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
    """Returns a length-prefixed string, and the position after it."""
    size, at = varint(batch, at)
    return batch[at : at + size], at + size
