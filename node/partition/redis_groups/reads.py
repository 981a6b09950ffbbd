"""Applies the reads of a consumer group: new entries, idle ones, and a consumer's history.

The machine does not know the ids of unread entries, so the command brings a window that lists them:
first waiting entries, which the queue's cursor has passed, and then fresh ones. A read that the
window cannot serve is postponed, and the leader plans it again.

An entry's id is `ms`-`seq`, or `ms << 64 | seq` as one number. Lists of entries are three parallel
columns: `offsets`, `ms` and `seq`. A *stamp* is the time of a pending entry's last delivery.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush
from itertools import islice

from cluster import features
from node.partition.offset_bits import offsets_of, range_bits
from node.partition.queues import withdrawals
from node.partition.queues.rows import within
from node.partition.redis_groups.chunk import CHUNK_OFFSETS, Chunk, Pending
from node.partition.redis_groups.context import StepContext, delivered_again
from node.partition.redis_groups.counters import StreamCounts
from node.partition.redis_groups.group import PENDING_MAX, idle_stamp_max
from node.partition.redis_groups.ids import add_entry, add_ids, id_of
from node.partition.redis_streams.ids import unpack_ranges
from node.v1 import pending_pb2 as pb
from node.v1.entries_pb2 import EntryResult

_SPAN_OFFSETS_MAX = 16_384  # of one move of the cursor, which bounds the size of its bitmap
_NO_OWNER = 0  # in place of a consumer's number: with NOACK, entries are settled at once


class NewEntries:
    """Hands out the window of one command to its reads, in order."""

    def __init__(self, context: StepContext, change: pb.GroupChange) -> None:
        window = self._window = change.window
        self._context = context
        self._stream = StreamCounts.of(change.stream)
        if window.HasField("ahead") and context.machine.machine_version >= features.GRANT_TERMS:
            self._add_entries_ahead(window.ahead)
        self._fresh_offsets = window.fresh.offsets[:]
        self._fresh_ms = window.fresh.ms[:]
        self._fresh_seq = window.fresh.seq[:]
        self._waiting_done = 0  # how many of the window's waiting entries are used up
        self._is_partly_taken = False  # An earlier read has taken from the window.

    def _add_entries_ahead(self, ahead: pb.EntriesAhead) -> None:
        """Fills the window with the entries of an XADD. If other records may be among or before
        them, it stays empty and incomplete, so that the leader plans the reads again."""
        machine = self._context.machine
        window = self._window
        latest = machine.entries.writers.get(ahead.writer)
        ids: Sequence[int] = ()
        if latest is not None and latest.entry_index == ahead.entry_index:
            ids = unpack_ranges(EntryResult.FromString(latest.result).id_runs)
        end = ahead.first_offset + len(ids)
        is_exact = bool(ids) and end == machine.entries.added_end <= machine.stable_offset
        if not is_exact or ids[0] <= (self._context.group.last_id or 0):
            window.is_complete = False
            return
        window.fresh.offsets.extend(range(ahead.first_offset, end))
        add_ids(window.fresh, ids)
        self._stream = self._stream.after_adding(ids)

    def read(self, step: pb.GroupStep, result: pb.StepResult) -> None:
        """Applies XREADGROUP with ">": idle entries if it claims, then waiting and fresh ones."""
        context = self._context
        window = self._window
        queue = context.queue
        group = context.group
        wanted = step.count
        fresh = len(self._fresh_offsets) - bisect_left(self._fresh_offsets, queue.cursor)
        available = fresh + len(window.rows) - self._waiting_done
        # The first read accepts any entries. A later one must not get only what the others left.
        is_short = available < wanted if self._is_partly_taken else not available
        is_outdated = window.seeks != queue.seeks
        if is_outdated or (is_short and not window.is_complete):
            result.is_postponed = True
            return
        if (consumer := context.touch_consumer(step, result)) is None:
            return
        if step.HasField("min_idle_ms"):
            _claim_idle(context, step, consumer.number, result)
        claimed = len(result.entries.ms)
        if not step.no_ack:
            wanted = min(wanted, claimed + max(0, PENDING_MAX - group.pending.count))
            if not wanted and available:
                result.limit = "pending_entries_per_group"
                return
        owner = _NO_OWNER if step.no_ack else consumer.number
        self._take_waiting(wanted - claimed, owner, result.entries)
        self._take_fresh(wanted - len(result.entries.ms), owner, result.entries)
        if delivered := len(result.entries.ms) - claimed:
            self._is_partly_taken = True
            queue.count_delivered(delivered)
            queue.count_acknowledged(delivered if step.no_ack else 0)
        if claimed or (delivered and owner):
            context.activate(consumer)

    def _take_waiting(self, wanted: int, owner: int, taken: pb.EntryColumns) -> None:
        """Moves up to `wanted` entries from the queue's waiting rows to `owner` and `taken`."""
        context = self._context
        row_ids = self._window.rows
        entries = self._window.waiting
        queue = context.queue
        group = context.group
        counts_waiting = context.machine.machine_version >= features.CLASSIFIED_GROUPS
        is_counted = counts_waiting and not group.is_shared
        while wanted and self._waiting_done < len(row_ids):
            index = self._waiting_done
            self._waiting_done += 1
            row = queue.waiting.get(row_ids[index])
            offset = entries.offsets[index]
            if row is None:
                continue
            bit = within(row, offset, 1)
            if not bit:
                continue
            queue.waiting.remove(row_ids[index], row, bit)
            queue.withdrawals += 1  # The leader's index of the rows follows this count.
            stamp = group.stamp(context.now_ms)
            deliveries = row.history.delivery_count + 1
            entry = Pending(
                offset, entries.ms[index], entries.seq[index], owner, stamp, deliveries, holds=1
            )
            if owner:
                group.pending.put(entry)
            else:
                queue.settled.add(offset, 1)
            if deliveries > 1:
                queue.context.counts.redelivered_records += 1
            if is_counted and deliveries == 1:
                self._count_read([entry.ms], [entry.seq])
            group.last_id = max(group.last_id or 0, entry.id)
            add_entry(taken, entry.id, offset)
            wanted -= 1

    def _take_fresh(self, wanted: int, owner: int, taken: pb.EntryColumns) -> None:
        """Moves the cursor over up to `wanted` new entries, which go to `owner` and `taken`."""
        context = self._context
        fresh = self._fresh_offsets
        queue = context.queue
        group = context.group
        withdrawals.skip_unwanted(queue, self._window.first_offset)
        while wanted:
            base = queue.cursor
            # `first` and `end` are indexes into the columns. Bit i stands for offset `base` + i.
            first = bisect_left(fresh, base)
            if first >= len(fresh):
                break
            end = min(first + wanted, bisect_left(fresh, base + _SPAN_OFFSETS_MAX, first))
            if end == first:  # The next entry is more than one move away.
                withdrawals.skip_unwanted(queue, fresh[first])
                continue
            offsets = fresh[first:end]
            ms = self._fresh_ms[first:end]
            seq = self._fresh_seq[first:end]
            span = offsets[-1] + 1 - base
            bits = queue.advance(span, is_for_group=True)
            if len(offsets) == span and bits == range_bits(0, span):
                unused = 0
            else:  # Some were deleted or cancelled.
                kept = [at for at, offset in enumerate(offsets) if (bits >> (offset - base)) & 1]
                offsets, ms, seq = ([column[at] for at in kept] for column in (offsets, ms, seq))
                unused = bits ^ sum(1 << (offset - base) for offset in offsets)
                queue.count_filtered(unused.bit_count())
            if owner:
                group.pending.add_delivered(offsets, ms, seq, owner, group.stamp(context.now_ms))
            settled = unused if owner else bits
            if settled:
                queue.settled.add(base, settled)
            if offsets:
                self._count_read(ms, seq)
            taken.offsets.extend(offsets)
            taken.ms.extend(ms)
            taken.seq.extend(seq)
            wanted -= len(offsets)

    def _count_read(self, ms: list[int], seq: list[int]) -> None:
        group = self._context.group
        last_id = group.last_id or 0
        ids = (id_ms << 64 | id_seq for id_ms, id_seq in zip(ms, seq, strict=True))
        group.entries_read = self._stream.read_after(group.entries_read, last_id, ids, len(ms))
        group.last_id = max(last_id, ms[-1] << 64 | seq[-1])


def read_history(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    """Delivers a consumer's entries again. A deleted one is listed, but does not change."""
    if (consumer := context.touch_consumer(step, result)) is None:
        return
    group = context.group
    stamp = group.stamp(context.now_ms)
    own = group.pending.scan(id_of(step.id), consumer=consumer.number)
    for entry in list(islice(own, step.count)):
        add_entry(result.entries, entry.id, entry.offset)
        if context.is_stored(entry.offset):
            context.redeliver(entry, consumer.number, stamp, delivered_again(entry))


def _claim_idle(
    context: StepContext, step: pb.GroupStep, consumer: int, result: pb.StepResult
) -> None:
    """Claims the entries that have been idle the longest, for the option CLAIM."""
    group = context.group
    now_ms = context.now_ms
    for entry in idle_entries(context, idle_stamp_max(now_ms, step.min_idle_ms), step.count):
        if context.try_dead_letter(entry):
            continue
        add_entry(result.entries, entry.id, entry.offset)
        result.idle_ms.append(max(0, now_ms - entry.delivered_at_ms))
        result.delivery_counts.append(entry.deliveries)
        context.redeliver(entry, consumer, group.stamp(now_ms), delivered_again(entry))


def idle_entries(context: StepContext, stamp_max: int, count: int) -> list[Pending]:
    """Returns up to `count` claimable entries with the lowest stamps, and changes nothing.

    Pending entries are stored in chunks, by offset. A heap merges the chunks by stamp, and a chunk
    is sorted only when its lower bound reaches the top.
    """
    group = context.group
    machine = context.machine

    def claimable(chunk: Chunk) -> Iterator[tuple[int, int, bool]]:
        """Yields (stamp, offset, is an entry): a lower bound, and then the entries by stamp."""
        stored = machine.stored_bits(chunk.base, CHUNK_OFFSETS)
        if bits := stored & group.pending.unstaged(chunk.base // CHUNK_OFFSETS):
            yield chunk.lowest_stamp(), chunk.base, False  # This may save the sorting.
            stamps = list(chunk.values(chunk.stamps, bits))
            offsets = offsets_of(chunk.base, bits)
            for at in sorted(range(len(stamps)), key=stamps.__getitem__):
                yield stamps[at], offsets[at], True

    # An item stands for a chunk until it is opened, and then for the chunk's oldest entry left.
    heap = [
        (chunk.stamp_floor, chunk.base, False, chunk, claimable(chunk))
        for chunk in group.pending.chunks(machine.first_offset)
        if chunk.stamp_floor <= stamp_max
    ]
    heapify(heap)
    oldest: list[Pending] = []
    while heap and len(oldest) < count:
        _, offset, is_entry, chunk, rest = heappop(heap)
        if is_entry:
            oldest.append(chunk.entry(offset))
        following = next(rest, None)
        if following is not None:
            stamp, offset, is_entry = following
            if stamp <= stamp_max:
                heappush(heap, (stamp, offset, is_entry, chunk, rest))
    return oldest
