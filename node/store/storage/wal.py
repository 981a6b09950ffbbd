"""Finds and removes the batches that follow a gap in RocksDB's write-ahead logs.

A power failure can lose unsynced batches and keep later ones. RocksDB stops at a corrupt record,
but it continues after a log that ends early, and after zeros where a record should begin.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import google_crc32c

from node.store.storage.keys import COMMIT_NUMBER

# A log consists of blocks, and a batch is split into fragments that do not cross them.
BLOCK_BYTES = 32 << 10
HEAD = struct.Struct("<IH")  # the CRC and the size; the CRC covers the rest of the fragment
# A fragment continues with its type and the number of the log, since files are recycled.
TAG_BYTES = 5
FULL, FIRST, MIDDLE, LAST = range(5, 9)
CRC_MASK_DELTA = 0xA282EAD8

# Each batch of the engine ends with this key, the size of its value, and the batch number.
_NUMBER_BYTES = 8
_NUMBER_PREFIX = COMMIT_NUMBER + bytes([_NUMBER_BYTES])
_TRAILER_BYTES = len(_NUMBER_PREFIX) + _NUMBER_BYTES


class Position(NamedTuple):
    log: Path
    offset: int


class Prefix(NamedTuple):
    """The consecutive batches from the first one onwards."""

    last_number: int
    after_gap: Position | None  # the first intact batch that does not belong to them


def crc(data: bytes) -> int:
    """Returns the CRC-32C in the masked form that RocksDB stores."""
    value: int = google_crc32c.value(data)
    return ((value >> 15 | value << 17) + CRC_MASK_DELTA) & 0xFFFFFFFF


def list_logs(engine: Path) -> list[Path]:
    """Returns the logs in an engine's directory, oldest first."""
    logs = [log for log in engine.glob("*.log") if log.stem.isdecimal()]
    return sorted(logs, key=lambda log: int(log.stem))


def find_prefix(logs: Sequence[Path], flushed_number: int) -> Prefix:
    """Returns how far the logs continue the tables, which end with batch `flushed_number`."""
    last_number = flushed_number
    for log in _without_obsolete(logs, flushed_number):
        for offset, number in _batches(log):
            if number > last_number + 1:
                return Prefix(last_number, Position(log, offset))
            last_number = max(last_number, number)
    return Prefix(last_number, None)


def truncate(logs: Sequence[Path], start: Position) -> None:
    """Durably removes everything from a position onwards. It can be repeated after a crash."""
    for log in logs[logs.index(start.log) :]:
        # The files stay, so that RocksDB does not use their numbers again.
        with log.open("r+b") as file:
            file.truncate(start.offset if log == start.log else 0)
            os.fsync(file.fileno())


def _without_obsolete(logs: Sequence[Path], flushed_number: int) -> Sequence[Path]:
    """Omits the logs before the newest one that connects to the tables."""
    for index in reversed(range(len(logs))):
        first_number = next((number for _, number in _batches(logs[index])), None)
        if first_number is not None and first_number <= flushed_number + 1:
            return logs[index:]
    return logs


def _batches(log: Path) -> Iterator[tuple[int, int]]:
    """Yields the offset and the number of each intact batch."""
    start: int | None = None
    trailer = b""
    for offset, kind, data in _fragments(log):
        if kind in (FULL, FIRST):
            start = offset
            trailer = b""
        elif kind not in (MIDDLE, LAST):
            start = None
        trailer = (trailer + data[-_TRAILER_BYTES:])[-_TRAILER_BYTES:]
        # After a recovery, RocksDB writes an empty batch of its own, which has no number.
        if kind in (FULL, LAST) and start is not None and trailer.startswith(_NUMBER_PREFIX):
            yield start, int.from_bytes(trailer[-_NUMBER_BYTES:])


def _fragments(log: Path) -> Iterator[tuple[int, int | None, bytes]]:
    """Yields the offset, the type and the data of each fragment.

    An invalid fragment has no type. The rest of its block is skipped, as RocksDB does.
    """
    log_number = int(log.stem).to_bytes(4, "little")
    with log.open("rb") as file:
        for block_offset in range(0, log.stat().st_size, BLOCK_BYTES):
            block = file.read(BLOCK_BYTES)
            at = 0
            while len(block) - at >= HEAD.size + TAG_BYTES:
                stored_crc, size = HEAD.unpack_from(block, at)
                end = at + HEAD.size + TAG_BYTES + size
                fragment = block[at + HEAD.size : end]
                if fragment[1:TAG_BYTES] != log_number or crc(fragment) != stored_crc:
                    yield block_offset + at, None, b""
                    break
                yield block_offset + at, fragment[0], fragment[TAG_BYTES:]
                at = end
