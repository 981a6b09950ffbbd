"""Reads RocksDB's blob files without RocksDB.

A blob file has a header, a sequence of records and a footer. Each record holds a key and its value,
so it can be read without the table that refers to it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

from node.store.salvage.tables import read_at
from node.store.storage.wal_format import crc

_FILE_HEADER_BYTES = 30
# The key size, the value size, an unused expiry, the CRC of these, and the CRC of key and value.
_RECORD_HEADER = struct.Struct("<QQ8xII")
_CHECKED_HEADER_BYTES = 24


def newest_first(directory: Path) -> list[Path]:
    """Returns the blob files of an engine, which are numbered in the order of their creation."""
    return sorted(directory.glob("*.blob"), key=lambda path: path.stem.zfill(20), reverse=True)


def scan_keys(path: Path, key_bytes_max: int) -> Iterator[tuple[int, bytes]]:
    """Yields the offset and the key of each record, up to the footer or a damaged header. Records
    with longer keys than `key_bytes_max` are skipped."""
    offset = _FILE_HEADER_BYTES
    while True:
        data = read_at(path, offset, _RECORD_HEADER.size + key_bytes_max)
        if len(data) <= _RECORD_HEADER.size:
            return
        key_bytes, value_bytes, header_crc, _ = _RECORD_HEADER.unpack_from(data)
        if crc(data[:_CHECKED_HEADER_BYTES]) != header_crc:
            return
        key_end = _RECORD_HEADER.size + key_bytes
        if key_bytes <= key_bytes_max:
            yield offset, data[_RECORD_HEADER.size : key_end]
        offset += key_end + value_bytes


def read_record(path: Path, offset: int) -> tuple[bytes, bytes] | None:
    """Returns the key and the value at an offset from `scan_keys`, or None if they are damaged."""
    header = read_at(path, offset, _RECORD_HEADER.size)
    key_bytes, value_bytes, _, data_crc = _RECORD_HEADER.unpack(header)
    data = read_at(path, offset + len(header), key_bytes + value_bytes)
    if crc(data) != data_crc:
        return None
    return data[:key_bytes], data[key_bytes:]
