"""Serves the records of a partition that are only in the remote store.

A *segment* is one remote object, and consists of *blocks* of consecutive batches. Its *descriptor*
is stored locally. The *boundary* is the offset at which the remote records end, and a *hole* is a
range of deleted batches. A block has two *pieces*, which are cached separately: the index *rows* of
its batches, and the *commands* that appended them, which contain the records.

Rows and commands come from the node's cache, and a miss raises NotCached. Sizes, ages and retention
must work while the store is down, so they never miss: where the rows of a block are not cached, its
summary in the descriptor stands for them, as if the block were one batch.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from operator import attrgetter
from typing import NamedTuple

from cluster.interfaces import CorruptRow, EngineReader
from node.partition.cleanup.due_trims import BatchDue
from node.partition.cleanup.holes import Hole, Holes
from node.partition.cleanup.retention import BatchLocation
from node.partition.commands import RemoteBlock, RemoteSegment
from node.partition.machine import PartitionMachine
from node.store.replica.rows import batch_due, batch_location
from node.store.replica.segment_list import SegmentList, page_name
from node.store.storage.record_index import RecordRow, corrected_row, decode_row
from node.store.tiering.cache import RemoteCache
from node.store.tiering.errors import DamagedDescriptor
from node.store.tiering.segment import Piece, PieceRef

_READERS_MAX = 32  # So many sequential readers of one partition are recognized.
_AHEAD_BLOCKS_MAX = 48
_REFINE_INTERVAL_MS = 60_000

_next_offset = attrgetter("next_offset")


class _Extent(NamedTuple):
    """The remote records have first <= offset < end, except for those in holes."""

    first: int
    end: int
    holes: Holes


_NOTHING = _Extent(0, 0, Holes())


class RemotePart:
    """The offloaded part of one replica, which exists from its first Offload command on.

    A `reader` argument is a snapshot that `hold` has registered, or None for the current state.
    Iterators stay valid while commands are applied, and follow the boundary. Any method may raise
    DamagedDescriptor.
    """

    def __init__(
        self, machine: PartitionMachine, segments: SegmentList, cache: RemoteCache
    ) -> None:
        self.list = segments
        self._machine = machine
        self._cache = cache
        # The remote records that each snapshot sees, or None once a catch-up has replaced them.
        self.held: dict[EngineReader, _Extent | None] = {}
        self._is_replaced = False
        self._read_ends: deque[int] = deque(maxlen=_READERS_MAX)  # of recently read blocks
        # The block whose commands were read last: its first offset, its end, and the commands.
        self._last_read_block: tuple[int, int, PieceRef] | None = None
        # The end offset of the block whose rows `refine` requested last, and the time of that.
        self._refined_block_end = 0
        self._refined_at_ms = 0

    # --- descriptors -----------------------------------------------------------------------------

    def added(self, segment: RemoteSegment) -> None:
        """Stores a descriptor. Its records may have become a hole during the upload."""
        self.list.add(segment)
        self.removed(self._machine.holes.within(segment.base_offset, segment.base_offset + 1))

    def removed(self, holes: Iterable[Hole]) -> None:
        """Drops the descriptors below the first offset and within these holes."""
        self._last_read_block = None
        self.note_removed(holes)
        self.drop_obsolete()

    def note_removed(self, holes: Iterable[Hole]) -> None:
        """Marks the descriptors that `removed` would drop as obsolete."""
        machine = self._machine
        self.list.note_removed(0, machine.first_offset)
        for hole in holes:
            if hole.first_offset < machine.remote.end_offset:
                for merged in machine.holes.within(hole.first_offset, hole.next_offset):
                    self.list.note_removed(merged.first_offset, merged.next_offset)

    def drop_obsolete(self) -> None:
        """Drops the obsolete descriptors, unless a snapshot may still read them."""
        if not self.held:
            self.list.drop_obsolete()

    def segments(self, offset: int, reader: EngineReader | None = None) -> Iterator[RemoteSegment]:
        """Yields the segments that have records from the offset on."""
        while (segment := self._segment(offset, self._extent(reader))) is not None:
            yield segment
            offset = segment.next_offset

    def inherit_holds(self, former: RemotePart | None) -> None:
        """Takes over the snapshots that were held before a checkpoint was restored."""
        if former is not None:
            self.held = former.held

    def hold(self, snapshot: EngineReader) -> Callable[[], object]:
        """Makes reads from a new snapshot see the present remote records, until the result is
        called. Any other snapshot has only local records."""
        first, end, holes = self._extent(None)
        holes_copy = Holes()
        holes_copy.copy_from(holes)
        self.held[snapshot] = _Extent(first, end, holes_copy)
        return lambda: self.held.pop(snapshot, None)

    def close(self) -> None:
        """Ends the iterators and holds, because a catch-up has replaced the descriptors."""
        self._is_replaced = True
        for snapshot in self.held:
            self.held[snapshot] = None

    def end_offset(self, reader: EngineReader | None = None) -> int:
        return self._machine.remote.end_offset if reader is None else self._extent(reader).end

    def _extent(self, reader: EngineReader | None) -> _Extent:
        machine = self._machine
        extent: _Extent | None
        if reader is None:
            extent = _Extent(machine.first_offset, machine.remote.end_offset, machine.holes)
        else:
            extent = self.held.get(reader, _NOTHING)
        if extent is None or self._is_replaced:
            raise CorruptRow("the replica has caught up during a read of remote records")
        return extent

    def _segment(self, offset: int, extent: _Extent) -> RemoteSegment | None:
        """Returns the segment with the first remote record at or after `offset`, if any."""
        offset = extent.holes.skip(max(offset, extent.first))
        if offset >= extent.end:
            return None
        segment = self.list.find(offset, extent.end)
        gap_end = extent.end if segment is None else segment.base_offset
        if gap_end <= offset:
            return segment
        # No descriptor covers the offsets up to `gap_end`, which is damage if they have records.
        if (live := self._machine.live_offset(offset)) >= gap_end:
            return self._segment(live, extent)  # A salvage has removed the lost records.
        text = f"the descriptor of the remote offsets {offset} to {gap_end - 1} is missing"
        raise DamagedDescriptor(text, page_name(offset + 1), page_name(gap_end + 1))

    def _blocks(
        self, offset: int, reader: EngineReader | None = None
    ) -> Iterator[tuple[int, PieceRef, RemoteBlock]]:
        """Yields the first offset that is not removed, the rows and the summary of each block."""
        while True:
            extent = self._extent(reader)
            offset = extent.holes.skip(max(offset, extent.first))
            if (segment := self._segment(offset, extent)) is None:
                return
            number = bisect_right(segment.blocks, offset, key=_next_offset)
            block = segment.blocks[number]
            offset = extent.holes.skip(max(offset, block.base_offset))
            if offset < block.next_offset:
                yield offset, PieceRef(segment, number, is_rows=True), block
                offset = block.next_offset

    # --- reads, which may miss -------------------------------------------------------------------

    def rows(self, offset: int, reader: EngineReader | None = None) -> Iterator[RecordRow]:
        """Yields the remote rows from the one that holds the offset on."""
        for first, ref, _ in self._blocks(offset, reader):
            yield from self._rows_in(self._cache.get(ref), first, self._extent(reader))

    def _rows_in(self, piece: Piece, offset: int, extent: _Extent) -> Iterator[RecordRow]:
        """Decodes a block's rows from the one that holds `offset` on, and skips those in holes."""
        offsets = piece.offsets
        corrections = self._machine.time_corrections
        position = piece.item_index(offset)
        while position < len(offsets):
            base = offsets[position]
            if extent.holes and (end := extent.holes.skip(base)) > base:
                position = bisect_left(offsets, end)
                continue
            row = decode_row(base.to_bytes(8), piece.item(position))
            if row.next_offset > offset:
                yield corrected_row(row, corrections.append_time_ms) if corrections else row
            position += 1

    def stored_row(self, row: RecordRow, reader: EngineReader | None) -> bytes | None:
        """Returns a row's value as it was stored, unless the batch has been removed."""
        if (ref := self._block_of(row, reader)) is None:
            return None
        return _item(self._cache.get(ref), row)

    def command(self, row: RecordRow, reader: EngineReader | None) -> bytes | None:
        """Returns the command that appended a row, unless the batch has been removed."""
        if self._last_read_block is not None:
            first, end, commands = self._last_read_block
            if first <= row.base_offset < end:
                return _item(self._cache.get(commands), row)
        if (ref := self._block_of(row, reader)) is None:
            return None
        block = ref.segment.blocks[ref.block]
        commands = ref._replace(is_rows=False)
        self._last_read_block = block.base_offset, block.next_offset, commands
        self._read_ahead(commands, reader)
        return _item(self._cache.get(commands), row)

    def _block_of(self, row: RecordRow, reader: EngineReader | None) -> PieceRef | None:
        for first, ref, _ in self._blocks(row.base_offset, reader):
            return ref if first < row.next_offset else None
        return None

    def _read_ahead(self, ref: PieceRef, reader: EngineReader | None) -> None:
        """Fetches the next blocks if the one before has been read recently. It waits until half of
        them are missing, so that one request takes several."""
        blocks = ref.segment.blocks
        recent_ends = self._read_ends
        start = blocks[ref.block - 1].next_offset if ref.block else ref.segment.base_offset
        is_sequential = start in recent_ends
        end = blocks[ref.block].next_offset
        if end not in recent_ends:
            recent_ends.append(end)
        if not is_sequential:
            return
        self._prefetch_from(ref, end, reader)

    def _prefetch_from(self, ref: PieceRef, end: int, reader: EngineReader | None) -> None:
        """Prefetches the block of `ref`, which ends at the offset `end`, and those after it."""
        command_refs = [ref]
        size = 0
        with suppress(CorruptRow):  # The read that needs the descriptor has it repaired.
            for _, rows, block in islice(self._blocks(end, reader), _AHEAD_BLOCKS_MAX):
                size += block.commands_bytes
                if size > self._cache.ahead_bytes:
                    break
                command_refs.append(rows._replace(is_rows=False))
        nearer_half = command_refs[: len(command_refs) // 2 + 2]
        if not all(map(self._cache.has, nearer_half)):
            row_refs = (commands._replace(is_rows=True) for commands in command_refs)
            self._cache.prefetch(chain(row_refs, command_refs))

    def offset_appended_at(self, time_ms: int) -> int | None:
        """Returns the first remote offset that was appended at or after the time, if any."""
        return self._first_offset(
            lambda block: self._first_time_ms(block) >= time_ms,
            lambda block: self._last_time_ms(block) >= time_ms,
            lambda row: row.append_time_ms >= time_ms,
        )

    def offset_after_entry(self, index: int) -> int | None:
        """Returns the first remote offset that a later entry has appended, if any."""
        return self._first_offset(
            lambda block: block.first_index > index,
            lambda block: block.last_index > index,
            lambda row: row.entry_index > index,
        )

    def _first_offset(
        self,
        matches_first: Callable[[RemoteBlock], bool],
        matches_last: Callable[[RemoteBlock], bool],
        matches: Callable[[RecordRow], bool],
    ) -> int | None:
        """Returns the offset of the first batch that `matches`, by a binary search over blocks.

        All later batches must match too. `matches_first` and `matches_last` test a block's first
        and last batch by its summary, which needs no fetch.
        """
        extent = self._extent(None)
        low = extent.first
        high = extent.end
        while low < high:
            middle = (low + high) // 2
            probe = next(self._blocks(middle), None)
            if probe is None:
                high = middle
                continue
            _, _, block = probe
            if matches_last(block):
                high = min(middle, block.base_offset)
            else:
                low = block.next_offset
        for first, ref, block in self._blocks(low):
            if matches_first(block):
                return first
            rows = self._rows_in(self._cache.get(ref), first, extent)
            if (found := next(filter(matches, rows), None)) is not None:
                return found.base_offset
        return None

    def skip_created_before(self, time_ms: int, offset: int, blocks_max: int) -> tuple[int, bool]:
        """Skips up to `blocks_max` blocks without a record that was created at or after the time.
        Returns the offset reached, and whether all these blocks were skipped."""
        count = 0
        is_corrected = bool(self._machine.time_corrections)
        for _, _, block in islice(self._blocks(offset), blocks_max):
            if block.created_max_ms >= time_ms:
                break
            if is_corrected and self._last_time_ms(block) >= time_ms:
                break
            offset = block.next_offset
            count += 1
        return offset, count == blocks_max

    # --- summaries, which never miss -------------------------------------------------------------

    def locate(self, offset: int) -> BatchLocation | None:
        """Locates the first remote batch with a record from the offset on, or else its block."""
        machine = self._machine
        for first, ref, block in self._blocks(machine.live_offset(offset)):
            if (live := machine.live_offset(first)) >= block.next_offset:
                continue
            if (piece := self._cache.peek(ref)) is None:
                return self._block_location(live, block)
            for row in self._rows_in(piece, live, self._extent(None)):
                return batch_location(machine, row)
        return None

    def _block_location(self, offset: int, block: RemoteBlock) -> BatchLocation:
        """Describes the part of a block between the holes around an offset."""
        machine = self._machine
        first = max(block.base_offset, machine.first_offset)
        end = block.next_offset
        for hole in machine.holes.within(first, end):
            if hole.first_offset > offset:
                end = hole.first_offset
                break
            first = hole.next_offset
        start_bytes = _bytes_before(block, first)
        size = _bytes_before(block, end) - start_bytes
        # Make up the row of a single batch that spans this part.
        row = RecordRow(first, block.first_index, end - first, self._last_time_ms(block), 0, 0, b"")
        return batch_location(machine, row, (start_bytes, size))._replace(is_block=True)

    def appended_at_ms(self, offset: int) -> int | None:
        """Returns the append time of a remote record, or else the earliest time in its block."""
        for first, ref, block in self._blocks(offset):
            if (piece := self._cache.peek(ref)) is not None:
                for row in self._rows_in(piece, first, self._extent(None)):
                    return row.append_time_ms
            is_last = offset == block.next_offset - 1
            return self._last_time_ms(block) if is_last else self._first_time_ms(block)
        return None

    def due_times(self, offset: int, cutoff_ms: int) -> Iterator[BatchDue]:
        """Yields when each batch may be delivered. An uncached block gets its latest such time. If
        that is not before the cutoff, its rows are fetched for a later call."""
        for first, ref, block in self._blocks(offset):
            due_at_ms = max(self._last_time_ms(block) + block.delay_ms, block.deliver_at_ms)
            if not (block.delay_ms or block.deliver_at_ms) or due_at_ms < cutoff_ms:
                yield BatchDue(first, block.next_offset)
            elif (piece := self._cache.peek(ref)) is not None:
                for row in self._rows_in(piece, first, self._extent(None)):
                    yield batch_due(row, cutoff_ms)
            else:
                if self._first_time_ms(block) < cutoff_ms:
                    self._cache.prefetch([ref])
                yield BatchDue(first, block.next_offset, due_at_ms, bits=-1)

    def refine(self, offset: int, cutoff_ms: int | None, start_bytes: int, now_ms: int) -> None:
        """Fetches the rows of the first block that retention keeps, if a limit lies within it. The
        next trim then ends at the same batch as without tiering."""
        for first, ref, block in islice(self._blocks(offset), 1):
            exceeds_age = cutoff_ms is not None and self._first_time_ms(block) < cutoff_ms
            exceeds_size = self._block_location(first, block).start_bytes < start_bytes
            is_other_block = self._refined_block_end != block.next_offset
            may_request = is_other_block or now_ms >= self._refined_at_ms + _REFINE_INTERVAL_MS
            if (exceeds_age or exceeds_size) and may_request and not self._cache.has(ref):
                self._refined_block_end = block.next_offset
                self._refined_at_ms = now_ms
                self._cache.request(ref)

    def _first_time_ms(self, block: RemoteBlock) -> int:
        """Returns the append time of the block's first batch, corrected for clock jumps."""
        if corrections := self._machine.time_corrections:
            return corrections.append_time_ms(block.base_offset, block.first_time_ms)
        return block.first_time_ms

    def _last_time_ms(self, block: RemoteBlock) -> int:
        if corrections := self._machine.time_corrections:
            return corrections.append_time_ms(block.next_offset - 1, block.last_time_ms)
        return block.last_time_ms


def _item(piece: Piece, row: RecordRow) -> bytes | None:
    """Returns what a piece stores for the row's batch, if it has that batch."""
    item_index = piece.item_index(row.base_offset)
    return piece.item(item_index) if piece.offsets[item_index] == row.base_offset else None


def _bytes_before(block: RemoteBlock, offset: int) -> int:
    """Interpolates the partition's `stored_bytes_ever` at an offset within a block."""
    size = block.end_bytes - block.start_bytes
    count = block.next_offset - block.base_offset
    return block.start_bytes + size * (offset - block.base_offset) // count
