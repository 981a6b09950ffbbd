"""Builds the index rows of a partition's batches, and interprets their `columns` field.

The record index treats that field as opaque bytes. Its layout is:

    start bytes u64 | batch size u32 | features u64 | [length u32 | skipped bitmap] | Columns

A *skipped* record, such as a duplicate, is part of the logged batch but was given no offset. The
Columns message has the record attributes that queues need, such as delays.
"""

from __future__ import annotations

import struct

from cluster.buffers import Buffer
from node.base.records.ingest import FEATURES
from node.base.records.sparse import batch_without, columns_without, produced_indexes
from node.partition.cleanup.due_trims import BatchDue
from node.partition.cleanup.retention import BatchLocation
from node.partition.commands import RecordsAppended
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import bits_at, bytes_of
from node.store.replica import codec
from node.store.storage.record_index import OFFSET_MAX, RecordRow
from node.v1.command_pb2 import Columns

# A row's opaque columns begin with the bytes stored before its batch, its size and its features.
_ROW_HEAD = struct.Struct("<QIQ")
# With this among the features, the head is followed by a length and the bits of skipped records.
_HAS_SKIPPED = 1 << 63
_SKIPPED_BYTES = struct.Struct("<I")


def row_start_bytes(row: RecordRow) -> int:
    """Returns the size of all batches that the partition had stored before the row's."""
    return int(_ROW_HEAD.unpack_from(row.columns)[0])


def row_bytes(row: RecordRow) -> int:
    """Returns the size of the row's batch, including any skipped records."""
    return int(_ROW_HEAD.unpack_from(row.columns)[1])


def row_features(row: RecordRow) -> int:
    """Returns the feature bits of the row's batch, as completed by the leader that ingested it."""
    return int(_ROW_HEAD.unpack_from(row.columns)[2]) & ~_HAS_SKIPPED


def row_columns(row: RecordRow) -> bytes:
    """Returns the Columns message of the row's batch, which is empty if no feature needs it."""
    return row.columns[_skipped_slice(row).stop :]


def stored_batch(row: RecordRow, entry_data: Buffer) -> Buffer:
    """Returns the row's records from its entry, which may also hold skipped ones."""
    batch = codec.batch_of(entry_data)
    skipped = row.columns[_skipped_slice(row)]
    return batch_without(bytes(batch), codec.bits_of(skipped)) if skipped else batch


def produced_index(row: RecordRow, offset: int) -> int:
    """Returns the record's index in the batch as it was produced, with any skipped records."""
    skipped = codec.bits_of(row.columns[_skipped_slice(row)])
    return produced_indexes(row.record_count + skipped.bit_count(), skipped)[
        offset - row.base_offset
    ]


def _skipped_slice(row: RecordRow) -> slice:
    """Returns where `row.columns` has the bitmap of skipped records, which may be empty."""
    if not _ROW_HEAD.unpack_from(row.columns)[2] & _HAS_SKIPPED:
        return slice(_ROW_HEAD.size, _ROW_HEAD.size)
    start = _ROW_HEAD.size + _SKIPPED_BYTES.size
    return slice(start, start + _SKIPPED_BYTES.unpack_from(row.columns, _ROW_HEAD.size)[0])


def index_row(appended: RecordsAppended) -> RecordRow:
    features = appended.features
    columns = appended.columns
    if appended.ids:
        columns = codec.with_entry_ids(columns, appended.ids)
    if skipped := appended.skipped:
        bits = bytes_of(skipped)
        columns = columns_without(columns, appended.record_count, skipped)
        features = features | _HAS_SKIPPED
        columns = _SKIPPED_BYTES.pack(len(bits)) + bits + columns
    return RecordRow(
        appended.base_offset,
        appended.index,
        appended.record_count,
        appended.append_time_ms,
        appended.created_min_ms,
        appended.created_max_ms,
        _ROW_HEAD.pack(appended.start_bytes, appended.batch_bytes, features) + columns,
    )


def batch_due(row: RecordRow, cutoff_ms: int) -> BatchDue:
    """Returns when the records of a batch are due, and which are so at or after `cutoff_ms`."""
    if not row_features(row) & FEATURES["delay"]:
        return BatchDue(row.base_offset, row.next_offset)
    times_ms = due_times_ms(row)
    later = [delta for delta, due_at_ms in enumerate(times_ms) if due_at_ms >= cutoff_ms]
    first_due_at_ms = min((times_ms[delta] for delta in later), default=0)
    bits = bits_at(later, row.record_count)
    return BatchDue(row.base_offset, row.next_offset, max(times_ms), bits, first_due_at_ms)


def due_times_ms(row: RecordRow) -> list[int]:
    """Returns the wall time from which each record of the row's batch is due."""
    columns = Columns.FromString(row_columns(row))
    zeros = [0] * row.record_count
    times = zip(columns.deliver_at_ms or zeros, columns.delay_ms or zeros, strict=True)
    return [max(at_ms, row.append_time_ms + delay_ms) for at_ms, delay_ms in times]


def trimmed_ranges(machine: PartitionMachine | None) -> list[tuple[int, int]]:
    """Returns the first offset and the end of each range that a partition has trimmed. None stands
    for a deleted partition."""
    if machine is None:
        return [(0, OFFSET_MAX)]
    holes = [(hole.first_offset, hole.next_offset) for hole in machine.holes]
    return [(0, machine.first_offset), *holes]


def batch_location(
    machine: PartitionMachine, row: RecordRow, sizes: tuple[int, int] | None = None
) -> BatchLocation:
    """Describes a batch for retention, with sizes that exclude deleted and compacted records.

    `sizes` replaces the row's start bytes and size.
    """
    start_bytes, stored_bytes = sizes or _ROW_HEAD.unpack_from(row.columns)[:2]
    # Adding the bytes removed from this batch on keeps them out of the distance to later batches.
    _, gone_bytes = machine.holes.above(row.base_offset)
    if compacted := machine.compacted:
        _, compacted_from_start = compacted.above(row.base_offset)
        _, compacted_from_end = compacted.above(row.next_offset)
        gone_bytes += compacted_from_start
        stored_bytes -= min(stored_bytes, compacted_from_start - compacted_from_end)
    return BatchLocation(
        row.base_offset,
        row.next_offset,
        start_bytes + gone_bytes,
        row.append_time_ms,
        stored_bytes,
        row.entry_index,
    )
