"""Finds the batches that exceed a partition's local retention, and copies them into a segment.

A *segment* is one object in the remote store. It consists of *blocks*, which readers fetch
separately. Its *descriptor* summarizes each block, and is replicated by an Offload command.

The last batch always stays local, so that the end of a partition can be read without the store.
"""

from __future__ import annotations

from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.records.ingest import FEATURES
from node.partition.commands import RemoteBlock, RemoteSegment
from node.partition.machine import PartitionMachine
from node.store.replica.erasure import Erasure
from node.store.replica.rows import row_bytes, row_columns, row_features, row_start_bytes
from node.store.replica.store import PartitionStore
from node.store.storage.record_index import RecordRow, decode_row
from node.store.tiering.segment import SegmentBuilder
from node.v1.command_pb2 import Columns

SEGMENT_BYTES = 16 << 20
BLOCK_BYTES = 1 << 20
BLOCK_ROWS_MAX = 4_096
BLOCKS_MAX = 24  # An Offload stays below 4 KiB, which a replica with a full disk still accepts.
# One call of SegmentDraft.fill copies about this much at most.
_STEP_ROWS = 200
_STEP_BYTES = 1 << 20
# So that objects are not needlessly small, a segment covers a quarter of the local retention.
_RETENTION_SHARES = 4
_LATE_MS_MAX = 600_000  # how long an aged batch may wait for others to share its segment


def due_segment(
    store: PartitionStore, *, local_bytes: int, local_ms: int, after: int = 0
) -> SegmentDraft | None:
    """Returns the next segment to upload, if any. A limit of 0 is disabled. `after` is the end of a
    segment that is still being uploaded. Raises NotLeader or CorruptRow."""
    if (first := first_movable(store, after)) is None:
        return None
    base_offset = max(store.machine.local_offset, after)
    end = _movable_end(store.machine)
    size = store.stored_bytes(base_offset)
    wanted_bytes = 0
    if 0 < local_bytes < size:
        wanted_bytes = max(size - local_bytes, local_bytes // _RETENTION_SHARES)
    cutoff_ms = store.confirmed_ms() - local_ms if local_ms else 0
    if wanted_bytes > 0 or _is_due_by_age(store, first, size, cutoff_ms, local_ms):
        base_offset = min(base_offset, first.base_offset)
        return SegmentDraft(store, base_offset, end, wanted_bytes, cutoff_ms)
    return None


def _is_due_by_age(
    store: PartitionStore, first: RecordRow, size: int, cutoff_ms: int, local_ms: int
) -> bool:
    """Returns whether the batches from before `cutoff_ms` fill a segment, or the `first` has waited
    long enough for that. `size` is that of all batches from `first` on."""
    if first.append_time_ms >= cutoff_ms:
        return False
    late_ms = min(local_ms // _RETENTION_SHARES, _LATE_MS_MAX)
    first_recent = store.index.find_by_time(cutoff_ms)
    recent_bytes = store.stored_bytes(first_recent.base_offset) if first_recent else 0
    return first.append_time_ms < cutoff_ms - late_ms or size - recent_bytes >= SEGMENT_BYTES


def first_movable(store: PartitionStore, after: int = 0) -> RecordRow | None:
    """Returns the first local batch from `after` on, unless it must stay. Raises CorruptRow."""
    machine = store.machine
    offset = machine.live_offset(max(machine.local_offset, after))
    end = _movable_end(machine)
    if not store.can_offload or offset >= end:
        return None
    first = next(store.live_rows(offset), None)
    return first if first is not None and first.next_offset <= end else None


def _movable_end(machine: PartitionMachine) -> int:
    """Returns the offset from which records must stay local."""
    # Normally only stable records, which consumers can see, are moved. While a mirror makes its
    # initial copy (`copy_index` is set), none is stable, yet the copy may exceed the disk.
    end = machine.next_offset if machine.mirror.copy_index else machine.stable_offset
    last_live_offset = machine.compacted.skip_back(machine.next_offset - 1)
    return min(end, last_live_offset)


class SegmentDraft:
    """A segment under construction. Call `fill` until it returns True, and then `finish`.

    It takes batches below `end` until it has `wanted_bytes`, and then those that are older than
    `cutoff_ms`. Commands may be applied between the calls.
    """

    def __init__(
        self, store: PartitionStore, base_offset: int, end: int, wanted_bytes: int, cutoff_ms: int
    ) -> None:
        self.base_offset = self.next_offset = base_offset
        self.size = 0  # of the commands and rows so far
        self._step_bytes = 0  # that this call of `fill` has copied or decompressed
        self._store = store
        self._end = end
        self._wanted_bytes = wanted_bytes  # counts down as batches are added
        self._cutoff_ms = cutoff_ms
        self._builder = SegmentBuilder(base_offset)
        self._block = _Block()

    def fill(self) -> bool:
        """Works for a few milliseconds. Returns whether the segment is complete. Raises
        CorruptEntry or CorruptRow, and may be called again after the repair."""
        store = self._store
        machine = self._store.machine
        self._step_bytes = 0
        if self.is_obsolete:
            return True
        offset = machine.live_offset(self.next_offset)
        if offset >= self._end:
            return True
        for count, row in enumerate(store.live_rows(offset)):
            if count == _STEP_ROWS or self._step_bytes >= _STEP_BYTES:
                return False
            offset = machine.live_offset(self.next_offset)
            has_gap = row.base_offset > offset
            if has_gap and not machine.mirror.copy_index:  # A mirror's initial copy skips offsets.
                raise CorruptRow(f"the index row of offset {offset} is missing")
            is_wanted = self._wanted_bytes > 0 or row.append_time_ms < self._cutoff_ms
            if row.next_offset > self._end or not is_wanted or self.size >= SEGMENT_BYTES:
                break
            if not self._block.has_room(row):
                if len(self._builder.blocks) == BLOCKS_MAX - 1:  # The open block is the last.
                    break
                self._close_block()
            self._add(row)
        return True

    @property
    def is_obsolete(self) -> bool:
        """Whether the machine would refuse the segment, after a trim or another leader's upload."""
        machine = self._store.machine
        is_trimmed = self.size > 0 and machine.first_offset >= self.next_offset
        return is_trimmed or machine.remote.end_offset > self.base_offset

    def finish(self, name: str) -> tuple[RemoteSegment, bytes] | None:
        """Returns the descriptor and the object, unless nothing is left to upload."""
        if self.is_obsolete or not self.size:
            return None
        self._close_block()
        return self._builder.finish(name)

    def _add(self, row: RecordRow) -> None:
        if (command := self._store.command_data(row)) is None:
            raise CorruptEntry(f"entry {row.entry_index} is missing", index=row.entry_index)
        erasure = Erasure.of(self._store.machine)
        self._step_bytes += self._store.expanded_bytes(row) if erasure.bits(row) else len(command)
        command = erasure.command(row, command)
        key, value = self._store.index.stored(row)
        # A segment has the times as they are stored. Readers apply the clock corrections.
        is_corrected = bool(self._store.machine.time_corrections)
        self._block.add(decode_row(key, value) if is_corrected else row, value, command)
        self.size += len(command) + len(value)
        self.next_offset = row.next_offset
        self._wanted_bytes -= row_bytes(row)

    def _close_block(self) -> None:
        if (block := self._block).rows:
            offsets = [row.base_offset for row in block.rows]
            self._builder.add(block.summary(), offsets, block.values, block.commands)
            self._block = _Block()


class _Block:
    """Collects the index rows and the commands of consecutive batches."""

    def __init__(self) -> None:
        self.rows: list[RecordRow] = []
        self.values: list[bytes] = []  # the encoded rows
        self.commands: list[bytes | memoryview] = []
        self._size = 0
        self._features = 0  # the union of the batches' FEATURES bits
        self._delay_ms = 0  # the longest delay of any record
        self._deliver_at_ms = 0  # the latest delivery time of any record

    def has_room(self, row: RecordRow) -> bool:
        """Returns whether the batch fits. Deleted batches in between count too, because readers
        estimate sizes within a block by interpolation."""
        if not self.rows:
            return True
        span = row_start_bytes(row) + row_bytes(row) - row_start_bytes(self.rows[0])
        is_small = self._size < BLOCK_BYTES and span <= 2 * BLOCK_BYTES
        return is_small and len(self.rows) < BLOCK_ROWS_MAX

    def add(self, row: RecordRow, value: bytes, command: bytes | memoryview) -> None:
        self.rows.append(row)
        self.values.append(value)
        self.commands.append(command)
        self._size += len(value) + len(command)
        features = row_features(row)
        self._features |= features
        if features & FEATURES["delay"]:
            columns = Columns.FromString(row_columns(row))
            self._delay_ms = max((self._delay_ms, *columns.delay_ms))
            self._deliver_at_ms = max((self._deliver_at_ms, *columns.deliver_at_ms))

    def summary(self) -> RemoteBlock:
        first = self.rows[0]
        last = self.rows[-1]
        return RemoteBlock(
            base_offset=first.base_offset,
            next_offset=last.next_offset,
            start_bytes=row_start_bytes(first),
            end_bytes=row_start_bytes(last) + row_bytes(last),
            first_index=first.entry_index,
            last_index=last.entry_index,
            first_time_ms=first.append_time_ms,
            last_time_ms=last.append_time_ms,
            created_max_ms=max(row.created_max_ms for row in self.rows),
            delay_ms=self._delay_ms,
            deliver_at_ms=self._deliver_at_ms,
            features=self._features,
            commands_bytes=0,  # SegmentBuilder fills in both sizes.
            rows_bytes=0,
        )
