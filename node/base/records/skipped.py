"""Removes the records that a partition skipped from the batch and the columns of their entry.

An entry with several dedup ids holds the batch as it was produced, repeats included, because only
the apply decides which records they are. Skipped records have no offsets, and no reader sees them.
"""

from __future__ import annotations

from node.base.records.batches import open_batch, select_records
from node.base.records.ingest import BYTES_LIMIT
from node.v1 import command_pb2

_TIME_COLUMNS = ("deliver_at_ms", "delay_ms", "expires_at_ms", "ttl_ms")


def batch_without(batch: bytes, skipped: int) -> bytes:
    """Returns the batch of the stored records. `skipped` has a bit for each of the others."""
    opened = open_batch(batch, BYTES_LIMIT)
    if opened.offset_deltas:  # Compaction has rewritten the entry from the stored records.
        return batch
    return select_records(opened, kept_places(opened.record_count, skipped))


def columns_without(columns: bytes, stored_count: int, skipped: int) -> bytes:
    """Returns the Columns message of the stored records."""
    if not columns:
        return columns
    parsed = command_pb2.Columns.FromString(columns)
    kept = kept_places(stored_count + skipped.bit_count(), skipped)
    if priorities := parsed.priorities:
        parsed.priorities = bytes(priorities[place] for place in kept)
    for name in _TIME_COLUMNS:
        if values := getattr(parsed, name)[:]:
            getattr(parsed, name)[:] = [values[place] for place in kept]
    return parsed.SerializeToString()


def kept_places(count: int, skipped: int) -> list[int]:
    """Returns the places of the stored records among the `count` that were produced."""
    marks = f"{skipped:0{count}b}"[::-1]
    return [place for place, mark in enumerate(marks) if mark == "0"]
