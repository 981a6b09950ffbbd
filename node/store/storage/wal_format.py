"""Parses the records in a write-ahead log of RocksDB, each of which holds one batch."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import google_crc32c

# A log consists of blocks, and a record is split into fragments that do not cross them.
BLOCK_BYTES = 32 << 10
HEAD = struct.Struct("<IH")  # the CRC and the size; the CRC covers the rest of the fragment
# A fragment continues with its type and the number of the log, since files are recycled.
TAG_BYTES = 5
FULL, FIRST, MIDDLE, LAST = range(5, 9)
CRC_MASK_DELTA = 0xA282EAD8

# Takes a block, the position of an invalid fragment in it, and the number of the log. Returns the
# position and the bytes of the fragment to continue with, or None to skip the rest of the block.
Recovery = Callable[[bytes, int, bytes], tuple[int, bytes] | None]


def crc(data: bytes) -> int:
    """Returns the CRC-32C in the masked form that RocksDB stores."""
    value: int = google_crc32c.value(data)
    return ((value >> 15 | value << 17) + CRC_MASK_DELTA) & 0xFFFFFFFF


def read_records(
    log: Path, blocks: Iterable[bytes], recover: Recovery | None = None
) -> Iterator[tuple[int, bytes]]:
    """Yields the offset and the data of each complete record. An unreadable block is empty.

    Without `recover`, an invalid fragment ends its block, as it does for RocksDB.
    """
    start = 0
    parts: list[bytes] = []
    for offset, fragment in _fragments(log, blocks, recover):
        kind = fragment[0] if fragment else None
        if kind in (FULL, FIRST):
            start = offset
            parts = [fragment[TAG_BYTES:]]
        elif kind in (MIDDLE, LAST) and parts:
            parts.append(fragment[TAG_BYTES:])
        else:
            parts = []
        if kind in (FULL, LAST) and parts:
            yield start, b"".join(parts)
            parts = []


def intact_fragment(block: bytes, at: int, log_number: bytes) -> bytes | None:
    """Returns a fragment without its head, unless it is damaged or belongs to another log."""
    stored_crc, size = HEAD.unpack_from(block, at)
    start = at + HEAD.size
    fragment = block[start : start + TAG_BYTES + size]
    return fragment if fragment[1:TAG_BYTES] == log_number and crc(fragment) == stored_crc else None


def _fragments(
    log: Path, blocks: Iterable[bytes], recover: Recovery | None
) -> Iterator[tuple[int, bytes]]:
    """Yields each fragment with its offset, and an empty one wherever some are missing."""
    log_number = int(log.stem).to_bytes(4, "little")
    for index, block in enumerate(blocks):
        block_offset = index * BLOCK_BYTES
        if not block:
            yield block_offset, b""
        at = 0
        while len(block) - at >= HEAD.size + TAG_BYTES:
            if (fragment := intact_fragment(block, at, log_number)) is None:
                recovered = recover(block, at, log_number) if recover else None
                if recovered is None:
                    yield block_offset + at, b""
                    break
                resume_at, fragment = recovered
                if resume_at != at:  # The damaged fragment was skipped, not corrected.
                    yield block_offset + at, b""
                at = resume_at
            yield block_offset + at, fragment
            at += HEAD.size + len(fragment)
