"""Holds what a queue needs in addition to serve as a Redis consumer group.

That is its named consumers, their pending (delivered but unacknowledged) entries, the last
delivered id, and the results of recent operations, which are called steps. A stamp is the time of a
delivery, with a counter in its low bits that orders deliveries of one millisecond.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter

from node.partition.offset_bits import SettledOffsets
from node.partition.redis_groups.chunk import TICK_BITS, by_chunk
from node.partition.redis_groups.consumers import ConsumerTable
from node.partition.redis_groups.ids import id_message, id_of
from node.partition.redis_groups.table import PendingTable
from node.partition.state import (
    VERSION_BYTE,
    FrozenSegment,
    SegmentReader,
    UnknownFormat,
)
from node.v1 import pending_pb2 as pb

# Transactions and listings name all pending entries by this lease id, which no row reaches.
PENDING_LEASE_ID = (1 << 53) - 1
PENDING_MAX = 5_000_000

_TICK_MASK = (1 << TICK_BITS) - 1
_TIME_MS_MAX = (1 << (63 - TICK_BITS)) - 1
_LOWEST_STAMP = -(1 << 62)
_BEYOND_ALL_OFFSETS = 1 << 62

CALLERS_MAX = 1_000
# In log time. A node gives up a step after seconds, so this only has to outlast a stalled message.
CALLER_KEPT_MS = 3_600_000


class StreamGroup:
    """The Redis state of a queue, which is created by the first step for that queue.

    `last_id` is the highest id that was delivered or set, and None if only the cursor is known.
    `entries_read` is None if it is unknown. The group `is_shared` once anything else has taken,
    removed or reordered records; only the queue's backlog then gives its lag.
    """

    def __init__(self, settled: SettledOffsets) -> None:
        self.pending = PendingTable(settled)
        self.consumers = ConsumerTable()
        self.recent = RecentSteps()
        self.last_id: int | None = None
        self.entries_read: int | None = None
        self.is_created = False  # by XGROUP CREATE
        self.is_shared = True
        self._ticks = 0  # counts the stamps issued

    def stamp(self, at_ms: int) -> int:
        """Returns the stamp of a delivery at this wall time."""
        self._ticks += 1
        return (min(at_ms, _TIME_MS_MAX) << TICK_BITS) | (self._ticks & _TICK_MASK)

    def release_stamp(self) -> int:
        """Returns the stamp of an entry that loses its consumer now. It is negative, so the entry
        counts as idle for longer than any delivered one."""
        self._ticks += 1
        return _LOWEST_STAMP + self._ticks

    def overtaken(self, first: int, end: int) -> None:
        """Notes that the queue's leader has taken these offsets from the group. Any that were
        pending, after a move back, now belong to others."""
        self.is_shared = True
        self.entries_read = None
        self.pending.remove_range(first, end)

    def reset(self) -> None:
        """Forgets the position and the pending entries, because an operator moves the queue."""
        self.overtaken(0, _BEYOND_ALL_OFFSETS)
        self.last_id = None

    def correct_time(self, now_ms: int) -> None:
        """Moves times in the future to the present, or their entries could not be claimed."""
        self.pending.limit_stamps(idle_stamp_max(now_ms, 0))
        self.consumers.limit_times(now_ms)

    def mark_all_changed(self) -> None:
        self.pending.mark_all_changed()
        self.consumers.mark_all_changed()

    def freeze(self, prefix: bytes) -> list[FrozenSegment]:
        head = pb.GroupCheckpoint(
            last_id=None if self.last_id is None else id_message(self.last_id),
            entries_read=self.entries_read,
            is_created=self.is_created,
            is_shared=self.is_shared,
            next_consumer=self.consumers.next_number,
            ticks=self._ticks,
            callers=self.recent.messages(),
        )
        for acks in self.pending.staged.values():
            head.MergeFrom(acks.stored)
        return [
            (prefix + b"head", lambda: VERSION_BYTE + head.SerializeToString()),
            *self.consumers.freeze(prefix + b"consumers/"),
            *self.pending.freeze(prefix + b"pending/"),
        ]

    def restore(self, name: bytes, part: bytes, data: bytes) -> None:
        """Loads the segment whose name ends with `part`, after the prefix."""
        kind, _, block = part.partition(b"/")
        if kind == b"pending":
            self.pending.restore(name, int(block, 16), data)
        elif kind == b"consumers":
            self.consumers.restore(name, data)
        elif kind == b"head":
            self._restore_head(name, data)
        else:
            raise UnknownFormat(f"unknown segment {name!r}")

    def _restore_head(self, name: bytes, data: bytes) -> None:
        head = SegmentReader(name, data).message(pb.GroupCheckpoint)
        self.last_id = id_of(head.last_id) if head.HasField("last_id") else None
        self.entries_read = head.entries_read if head.HasField("entries_read") else None
        self.is_created = head.is_created
        self.is_shared = head.is_shared
        self.consumers.next_number = head.next_consumer
        self._ticks = head.ticks
        self.recent.restore(head.callers)
        # The acknowledgements of open transactions are stored as two parallel columns.
        staged = zip(head.staged_transactions, head.staged_offsets, strict=True)
        for transaction, pairs in groupby(staged, itemgetter(0)):
            for chunk_key, bits in by_chunk((offset, 1) for _, offset in pairs):
                self.pending.stage(transaction, chunk_key, bits)


def idle_stamp_max(now_ms: int, min_idle_ms: int) -> int:
    """Returns the highest stamp of entries that have been idle this long, or have no consumer."""
    delivered_by_ms = min(now_ms, _TIME_MS_MAX) - min_idle_ms
    last_stamp = (delivered_by_ms << TICK_BITS) | _TICK_MASK
    return max(-1, last_stamp)  # Entries without a consumer have negative stamps.


@dataclass(slots=True)
class _Caller:
    """A node that sends steps."""

    floor: int = 0  # the lowest sequence number whose answer it still awaits
    heard_at_ms: int = 0
    results: dict[int, bytes] = field(default_factory=dict)  # by sequence


class RecentSteps:
    """Remembers the results of recent steps, so that each step takes effect once.

    A serving node repeats a step whose answer it has not received. It numbers its steps, and each
    one names the lowest number that the node still awaits. Results below that floor are dropped,
    and a step that arrives with such a number is ignored. Callers are ordered by their last step.
    """

    def __init__(self) -> None:
        self._callers: dict[int, _Caller] = {}

    def result_of(self, step: pb.GroupStep) -> pb.StepResult | None:
        """Returns the answer to a repeated or late step, or None for a new one."""
        if (caller := self._callers.get(step.caller)) is None:
            return None
        if step.sequence < caller.floor:
            return pb.StepResult(is_late=True)
        stored = caller.results.get(step.sequence)
        return None if stored is None else pb.StepResult.FromString(stored)

    def add(self, step: pb.GroupStep, result: pb.StepResult, log_time_ms: int) -> None:
        """Remembers a step's result, and forgets the callers that are too old or too many."""
        callers = self._callers
        caller = callers.pop(step.caller, _Caller())
        callers[step.caller] = caller  # It moves to the end.
        caller.heard_at_ms = log_time_ms
        if (floor := step.floor) > caller.floor:
            caller.floor = floor
            caller.results = {n: data for n, data in caller.results.items() if n >= floor}
        caller.results[step.sequence] = result.SerializeToString()
        while True:
            key, oldest = next(iter(callers.items()))
            if len(callers) <= CALLERS_MAX and log_time_ms - oldest.heard_at_ms < CALLER_KEPT_MS:
                return
            del callers[key]

    def messages(self) -> Iterator[pb.GroupCheckpoint.Caller]:
        for key, caller in self._callers.items():
            yield pb.GroupCheckpoint.Caller(
                caller=key,
                floor=caller.floor,
                heard_at_ms=caller.heard_at_ms,
                sequences=caller.results,
                results=caller.results.values(),
            )

    def restore(self, messages: Iterable[pb.GroupCheckpoint.Caller]) -> None:
        for message in messages:
            results = dict(zip(message.sequences, message.results, strict=True))
            self._callers[message.caller] = _Caller(message.floor, message.heard_at_ms, results)
