"""Converts between the records of a partition and the batches of a backup."""

from __future__ import annotations

from collections.abc import Iterator

from node.partition import commands
from node.partition.commands import UNSTAMPED, Stamp
from node.store.replica.store import row_features
from node.store.storage.record_index import RecordRow
from node.v1 import backup_pb2 as pb

BATCHES_MAX, PAGE_BYTES = 1_000, 1 << 20  # in one request or response
_GAP_OFFSETS_MAX = 1 << 31


def add_batch(page: pb.BackupBatches, row: RecordRow, batch: bytes, columns: bytes) -> None:
    page.batches.add(
        base_offset=row.base_offset,
        record_count=row.record_count,
        append_time_ms=row.append_time_ms,
        created_min_ms=row.created_min_ms,
        created_max_ms=row.created_max_ms,
        features=row_features(row),
        batch=batch,
        columns=columns,
    )


def add_gap(page: pb.BackupBatches, first: int, end: int, append_time_ms: int) -> int:
    """Adds empty batches for offsets without records, and returns `end`."""
    for base_offset in range(first, end, _GAP_OFFSETS_MAX):
        page.batches.add(
            base_offset=base_offset,
            record_count=min(_GAP_OFFSETS_MAX, end - base_offset),
            append_time_ms=append_time_ms,
        )
    return end


def commands_of(page: pb.BackupBatches, next_offset: int) -> Iterator[commands.Command]:
    """Each command names the offset at which it applies, so a repeated one stores nothing."""
    for batch in page.batches:
        if batch.base_offset < next_offset:
            continue
        if batch.base_offset > next_offset:
            yield commands.SkipOffsets(UNSTAMPED, next_offset, batch.base_offset)
        yield commands.Append(
            Stamp(0, batch.append_time_ms),
            batch.batch,
            batch.record_count,
            expected_next_offset=batch.base_offset,
            created_count=batch.record_count,
            created_min_ms=batch.created_min_ms,
            created_max_ms=batch.created_max_ms,
            features=batch.features,
            columns=batch.columns,
        )
        next_offset = batch.base_offset + batch.record_count
