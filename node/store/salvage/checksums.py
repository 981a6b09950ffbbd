"""Verifies the checksums in RocksDB's files, and corrects a single flipped bit."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import google_crc32c
import xxhash

from node.store.storage.wal_format import CRC_MASK_DELTA, crc

_MASK_32 = 0xFFFFFFFF
_CRC_POLYNOMIAL = 0x82F63B78  # of CRC-32C, bit-reversed
_LAST_BYTE_PRIME = 0x6B9083D9  # RocksDB mixes a block's last byte into its checksum with this.
# A search for a flipped bit takes up to a second. After this many failures, none is tried again.
_FAILED_SEARCHES_MAX = 16
_SEARCHED_BLOCK_BYTES_MAX = 64 << 10


class Damage:
    """Counts the faults that were found in each file, and limits the effort spent on them."""

    def __init__(self) -> None:
        self._faults = Counter[tuple[str, str]]()
        self._searches_left = _FAILED_SEARCHES_MAX

    def note(self, file: Path, fault: str) -> None:
        self._faults[file.name, fault] += 1

    def findings(self) -> list[str]:
        return [
            f"{name}: {fault}" + (f" ({count:,} times)" if count > 1 else "")
            for (name, fault), count in sorted(self._faults.items())
        ]

    def checked_record(self, file: Path, data: bytes, masked_crc: int) -> bytes | None:
        """Returns the data of a WAL record or a blob, or None if it cannot be corrected."""
        if (actual := crc(data)) == masked_crc:
            return data
        if (actual ^ masked_crc).bit_count() == 1:  # The flipped bit is in the checksum itself.
            return self._corrected(file, lambda: data)
        return self._corrected(file, lambda: _search_crc(data, masked_crc))

    def checked_block(self, file: Path, block: bytes, stored: int, modifier: int) -> bytes | None:
        """Returns a table block with its type byte, or None if it cannot be corrected.

        The `stored` checksum includes a `modifier`, which RocksDB derives from the block's
        position.
        """
        actual = (block_checksum(block) + modifier) & _MASK_32
        if actual == stored:
            return block
        if (actual ^ stored).bit_count() == 1:
            return self._corrected(file, lambda: block)
        if len(block) > _SEARCHED_BLOCK_BYTES_MAX:
            return None
        return self._corrected(file, lambda: _search_block(block, (stored - modifier) & _MASK_32))

    def _corrected(self, file: Path, search: Callable[[], bytes | None]) -> bytes | None:
        corrected = search() if self._searches_left > 0 else None
        if corrected is None:
            self._searches_left -= 1
        else:
            self.note(file, "a flipped bit was corrected")
        return corrected


def block_checksum(block: bytes | bytearray) -> int:
    """Returns the XXH3 checksum of a table block, whose last byte is its compression type."""
    hashed = xxhash.xxh3_64_intdigest(memoryview(block)[:-1])
    return (hashed ^ (block[-1] * _LAST_BYTE_PRIME)) & _MASK_32


def _search_block(block: bytes, checksum: int) -> bytes | None:
    """Flips each bit in turn, and returns the block that has the checksum, if any."""
    candidate = bytearray(block)
    for bit in range(8 * len(block)):
        candidate[bit >> 3] ^= 1 << (bit & 7)
        if block_checksum(candidate) == checksum:
            return bytes(candidate)
        candidate[bit >> 3] ^= 1 << (bit & 7)
    return None


def _search_crc(data: bytes, masked_crc: int) -> bytes | None:
    """Returns the data with one bit corrected, or None if no single bit explains the wrong CRC.

    A CRC is linear, so running its register backwards on the difference between the actual and the
    expected value leaves a single bit at the position of the error.
    """
    rotated = (masked_crc - CRC_MASK_DELTA) & _MASK_32
    expected = (rotated >> 17 | rotated << 15) & _MASK_32  # undoes RocksDB's masking
    difference = google_crc32c.value(data) ^ expected
    for bit in reversed(range(8 * len(data))):
        if difference >> 31:
            difference = (difference ^ _CRC_POLYNOMIAL) << 1 | 1
        else:
            difference <<= 1
        if difference == 1:
            corrected = bytearray(data)
            corrected[bit >> 3] ^= 1 << (bit & 7)
            return bytes(corrected)
    return None
