"""Deletes a range of keys, with point deletions if there are few.

Every read consults the recent range tombstones, which RocksDB sorts again after each new one. With
one tombstone for each of 4,000 new groups, a read took 0.2 ms instead of 1 us. A range deletion is
therefore used only in place of many point deletions.
"""

from __future__ import annotations

from cluster.interfaces import CorruptRow, EngineReader, WriteBatch

POINT_DELETES_MAX = 64
_READ_BYTES_MAX = 64 << 10  # bounds the scan for the keys, which also reads their values


def delete_all(reader: EngineReader, batch: WriteBatch, begin: bytes, end: bytes) -> int:
    """Deletes the rows that `reader` has in begin <= key < end, including corrupt ones. Returns
    their number, or POINT_DELETES_MAX for a range deletion."""
    found = _few_keys(reader, begin, end)
    if found is None:
        batch.delete_range(begin, end)
        return POINT_DELETES_MAX
    for key in found:
        batch.delete(key)
    return len(found)


def _few_keys(reader: EngineReader, begin: bytes, end: bytes) -> list[bytes] | None:
    """Returns the keys in the range, or None if there are too many or a row is corrupt."""
    found = list[bytes]()
    read_bytes = 0
    try:
        for key, value in reader.scan(begin, end):
            found.append(key)
            read_bytes += len(value)
            if len(found) > POINT_DELETES_MAX or read_bytes > _READ_BYTES_MAX:
                return None
    except CorruptRow:
        return None
    return found
