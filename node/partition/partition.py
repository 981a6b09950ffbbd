"""Holds a partition's tables, answers queries about them, and checkpoints them.

A checkpoint is a set of named *segments*: `core` has the partition's own numbers, and each table
writes the segments under its prefix in TABLES. A *freeze* captures those that have changed, so that
they can be encoded while later commands are applied.

A *hole* is a range of offsets removed from the middle of the partition. Where a method takes or
returns `bits`, bit i stands for the record at `base` + i.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Self

from cluster import features
from node.partition import commands as c
from node.partition.accounts.account import Account
from node.partition.accounts.table import AccountTable
from node.partition.cleanup.compacted import (
    CompactedOffsets,
    skip_gaps,
)
from node.partition.cleanup.compaction_progress import CompactionProgress
from node.partition.cleanup.holes import Holes
from node.partition.coordinator.table import CoordinatorTable
from node.partition.dead_letters import DeadLetterOrigins
from node.partition.dedup import DedupWindow
from node.partition.fence import SlotMapFence
from node.partition.group_rows import GroupRowTable
from node.partition.imports import StateImport
from node.partition.mirrors.table import MirrorTable
from node.partition.mqtt_session import MqttSessionTable
from node.partition.offset_bits import range_bits
from node.partition.positions import Positions
from node.partition.producers import Producers
from node.partition.queues.context import QueueContext
from node.partition.queues.idle_marks import IdleMarks
from node.partition.queues.redrives import Redrives
from node.partition.queues.registry import Queues
from node.partition.redis_streams.idempotence import IdempotenceWindow
from node.partition.redis_streams.table import EntryTable
from node.partition.remote_boundary import RemoteBoundary
from node.partition.state import (
    FORMAT_VERSION,
    FrozenPartition,
    FrozenSegment,
    StateTable,
    UnknownFormat,
    check_version,
)
from node.partition.stream_failures import FailureTable
from node.partition.time_corrections import TimeCorrections
from node.partition.transactions import Transactions

_SEGMENTS_PER_STEP = 32
CORE = b"core"
# format; machine_version; next and first offset; log and wall time; bytes stored ever; highest
# expired producer id; first and next dedup number; the settings in their order
_CORE_LAYOUT = struct.Struct("<BIQQQQQQQQQIBQQ")
_DATE_LAYOUT = struct.Struct("<Q")  # the append time, which follows only if it is not the wall time
_settings_of = attrgetter(*c.Settings.__match_args__)
# The attribute of each table, by the first part of its segment names.
TABLES = {
    b"accounts": "accounts",
    b"compacted": "compacted",
    b"compaction": "compaction",
    b"coordinator": "coordinator",
    b"dedup": "dedup",
    b"entries": "entries",
    b"failures": "failures",
    b"fence": "fence",
    b"groups": "group_rows",
    b"holes": "holes",
    b"idempotence": "idempotence",
    b"idle": "idle_marks",
    b"import": "imports",
    b"mirror": "mirror",
    b"mqtt": "mqtt",
    b"origins": "origins",
    b"positions": "positions",
    b"producers": "producers",
    b"queues": "queues",
    b"redrives": "redrives",
    b"remote": "remote",
    b"time": "time_corrections",
    b"transactions": "transactions",
}
_tables_of = attrgetter(*TABLES.values())


class Partition:
    """Holds the replicated state of one partition.

    Its records have first_offset <= offset < next_offset, except those in `holes` and `compacted`.
    No hole begins at `first_offset`. `log_time_ms` never decreases, and `wall_time_ms` only by
    CorrectTime. `stored_bytes_ever` is the size of all batches, including trimmed ones.

    `append_time_ms` dates the next record. It is the wall time, unless a Stamp was ahead of that.

    `stable_offset` is the first offset of the oldest open transaction, or else `next_offset`. Only
    the records below it may be delivered, settled, compacted or trimmed.
    """

    is_partial = False  # See partial.py.
    _stale_segments: tuple[bytes, ...] = ()  # of the state before `become`, until the next freeze

    def __init__(self, machine_version: int = features.MACHINE_VERSION_MIN) -> None:
        self.applied_index = 0
        self.machine_version = machine_version
        self.next_offset = 0
        self.stable_offset = 0
        self.first_offset = 0
        self.log_time_ms = 0
        self.wall_time_ms = 0
        self.append_time_ms = 0
        self.stored_bytes_ever = 0
        self.settings = c.Settings()
        self.producers = Producers()
        self.dedup = DedupWindow()
        self.entries = EntryTable(is_active=machine_version >= features.REDIS_STREAMS)
        self.idempotence = IdempotenceWindow()
        self.positions = Positions()
        self.failures = FailureTable()
        self.accounts = AccountTable()
        self.holes = Holes()
        self.compacted = CompactedOffsets()
        self.compaction = CompactionProgress()
        self.queues = Queues(QueueContext(self.holes, self.compacted, machine_version))
        self.origins = DeadLetterOrigins()
        # No dead letter or redriven record lies at or above this offset. Backups need it because
        # `origins` forgets deleted senders. It is not checkpointed, and no command depends on it.
        self.letters_end = 0
        self.redrives = Redrives()
        self.imports = StateImport()
        self.fence = SlotMapFence()
        self.time_corrections = TimeCorrections()
        self.idle_marks = IdleMarks()
        self.transactions = Transactions()
        self.coordinator = CoordinatorTable()
        self.group_rows = GroupRowTable()
        self.mqtt = MqttSessionTable()
        self.mirror = MirrorTable()
        self.remote = RemoteBoundary()

    def done_below(self, subscription_id: str) -> int:
        """Returns the offset below which a subscription of either kind needs no record."""
        queue = self.queues.get(subscription_id)
        if queue is not None:
            return queue.done_below
        committed = self.positions.get(subscription_id)
        if committed is not None and committed.position >= self.shared_end:
            # The remaining records are addressed to queues, so this subscription needs none.
            return self.stable_offset
        return 0 if committed is None else committed.position

    def account_of(self, subscription_id: str) -> Account | None:
        queue = self.queues.get(subscription_id)
        return self.accounts.get(subscription_id) if queue is None else queue.account

    @property
    def arrived_records(self) -> int:
        """A number that rises by one with each record that becomes stable."""
        unstable_gaps, _ = self.compacted.above(self.stable_offset)
        return self.stable_offset - self.accounts.unused_offsets + unstable_gaps

    @property
    def is_blank(self) -> bool:
        """Whether it is known to have no state that a higher machine version would convert."""
        return False

    @property
    def has_accounts(self) -> bool:
        """False in a mirror's copy or a parked instance that an earlier release has left."""
        return self.machine_version >= features.ACCOUNTS

    def count_unused(self, offsets: int) -> None:
        """Notes offsets that will never have a stable record."""
        if self.has_accounts:
            self.accounts.unused_offsets += offsets

    @property
    def local_offset(self) -> int:
        """The offset below which records are only in the remote store."""
        return max(self.first_offset, self.remote.end_offset)

    @property
    def visible_end(self) -> int:
        """The next offset as readers see it, without the records of a mirror's unfinished copy."""
        return self.mirror.copy_offset if self.mirror.copy_index else self.next_offset

    @property
    def shared_end(self) -> int:
        """The offset from which every stable record is addressed to a single queue."""
        return min(self.redrives.shared_end(self.next_offset), self.stable_offset)

    @property
    def compaction_serial(self) -> int:
        """Counts the removals by compaction. Those of aborts never affect a stable record."""
        return self.compacted.serial - self.transactions.removals

    @property
    def has_erased(self) -> bool:
        """Whether anything but retention and aborts has removed single records."""
        return self.compaction_serial > self.compacted.expiries

    @property
    def may_have_expired_singly(self) -> bool:
        """Before `expiries` were counted, retention removed single records among dead letters."""
        return self.compacted.expiries > 0 or (self.has_erased and self.queues.have_given_up)

    def count_records(self, first: int = 0, end: int | None = None) -> int:
        """Returns the number of records with first <= offset < end, by default stable ones."""
        first = self.live_offset(first)
        end = self.live_offset(self.stable_offset if end is None else end)
        in_holes_from_first, _ = self.holes.above(first)
        in_holes_from_end, _ = self.holes.above(end)
        gone = in_holes_from_first - in_holes_from_end
        if self.compacted:
            gone += self.compacted.count(first, end)
        return max(0, end - first - gone)

    def live_ranges(self) -> list[tuple[int, int]]:
        """Returns the first and the end offset of each range between holes."""
        firsts = [self.first_offset, *(hole.next_offset for hole in self.holes)]
        ends = [*(hole.first_offset for hole in self.holes), self.visible_end]
        return [(first, end) for first, end in zip(firsts, ends, strict=True) if first < end]

    def live_offset(self, offset: int) -> int:
        """Returns the first offset from `offset` on whose record has not been removed."""
        return skip_gaps(max(offset, self.first_offset), self.holes, self.compacted)

    def last_stored_before(self, end: int) -> int | None:
        """Returns the highest offset below `end` whose record is stored."""
        last = self.compacted.skip_back(end - 1)
        while holes := self.holes.within(last, last + 1):
            last = self.compacted.skip_back(holes[0].first_offset - 1)
        return last if last >= self.first_offset else None

    def stored_bits(self, base: int, count: int) -> int:
        """Returns which of `count` offsets from `base` on have a record."""
        first = max(base, self.first_offset)
        end = min(base + count, self.next_offset)
        if first >= end:
            return 0
        bits = range_bits(first - base, end - first) & ~self.compacted.bits(base, count)
        for hole in self.holes.within(first, end) if self.holes else ():
            begin = max(first, hole.first_offset)
            bits &= ~range_bits(begin - base, min(end, hole.next_offset) - begin)
        return bits

    def removable(self, base: int, bits: int, *, is_retention: bool = False) -> int:
        """Returns those of the records that a Compact may remove. Dead letters and the records of a
        redrive always stay. Key compaction also spares what a queue has not settled, and the last
        record. Before features.SINGLE_EXPIRIES, retention does so too."""
        spares_unsettled = not is_retention or self.machine_version < features.SINGLE_EXPIRIES
        end = self.stable_offset
        if spares_unsettled:
            end = min(end, self.compacted.skip_back(self.next_offset - 1))
        bits &= range_bits(0, max(0, min(bits.bit_length(), end - base)))
        for queue in self.queues:
            bits ^= (
                queue.needed(base, bits) if spares_unsettled else queue.letters_among(base, bits)
            )
        letters = self.redrives.departing
        if letters and self.redrives.needs(base, base + bits.bit_length()):
            shift = letters.base_offset - base
            bits &= ~(letters.bits << shift if shift >= 0 else letters.bits >> -shift)
        return bits

    @property
    def positions_max(self) -> int:
        return (
            c.POSITIONS_MAX if self.machine_version >= features.MANY_GROUPS else c.OLD_POSITIONS_MAX
        )

    def freeze(self) -> FrozenPartition:
        """Returns the changes since the last freeze or restore, as of the applied index."""
        core = self._encode_core()
        segments: list[FrozenSegment] = [(CORE, lambda: core)]
        for table in self._tables().values():
            segments += table.freeze()
        if self._stale_segments:
            kept = {name for name, _ in segments}
            segments += [(name, None) for name in self._stale_segments if name not in kept]
            self._stale_segments = ()
        return FrozenPartition(self.applied_index, segments)

    def whole_state(self) -> list[tuple[bytes, bytes]]:
        """Returns all segments. It takes the place of the next freeze."""
        self.mark_all_changed()
        return [(name, data) for name, data in self.freeze().changed_segments() if data is not None]

    def segment_names(self) -> tuple[bytes, ...]:
        """Returns the names that a checkpoint may have. This clears the tables' change marks
        without writing anything, so the caller must call `become` next."""
        self.mark_all_changed()
        names = [name for table in self._tables().values() for name, _ in table.freeze()]
        return tuple(dict.fromkeys((*self._stale_segments, *names)))

    def advance_wall_time(self, wall_time_ms: int) -> None:
        self.wall_time_ms = max(self.wall_time_ms, wall_time_ms)
        self.append_time_ms = max(self.append_time_ms, wall_time_ms)

    def become(self, state: Partition, stale: tuple[bytes, ...] | None = None) -> None:
        """Replaces the whole state. The next freeze deletes the segments of the former one, which
        are those of `segment_names` by default."""
        state._stale_segments = self.segment_names() if stale is None else stale
        vars(self).update(vars(state))
        self.mark_all_changed()

    def mark_all_changed(self) -> None:
        """Makes the next freeze return the whole state."""
        for table in self._tables().values():
            table.mark_all_changed()

    def _tables(self) -> dict[bytes, StateTable]:
        """Returns the tables by the first part of their segment names."""
        return dict(zip(TABLES, _tables_of(self), strict=True))

    @classmethod
    def restored(cls, applied_index: int, segments: Iterable[tuple[bytes, bytes]]) -> Self:
        """Builds a machine from a checkpoint. Raises UnknownFormat or NewerMachineVersion."""
        return next(filter(None, cls.restoring(applied_index, segments)))

    @classmethod
    def restoring(
        cls, applied_index: int, stored: Iterable[tuple[bytes, bytes]]
    ) -> Iterator[Self | None]:
        """Builds a machine in steps. It yields None after each step, and finally the machine."""
        machine = cls()
        segments = []
        machine.applied_index = applied_index
        for segment in stored:
            segments.append(segment)
            if len(segments) % _SEGMENTS_PER_STEP == 0:
                yield None
        # `core` comes first, because it says which dedup ids of the oldest block are still valid.
        segments.sort(key=lambda segment: b"" if segment[0] == CORE else segment[0])
        if not segments or segments[0][0] != CORE:
            raise UnknownFormat("a checkpoint without core segment")
        _, core_data = segments[0]
        machine._decode_core(core_data)
        tables = machine._tables()
        for count, (name, data) in enumerate(segments[1:], 1):
            table = tables.get(name.partition(b"/")[0])
            if table is None:
                raise UnknownFormat(f"unknown segment {name!r}")
            table.restore(name, data)
            if count % _SEGMENTS_PER_STEP == 0:
                yield None
        if not machine.dedup.is_whole():
            raise UnknownFormat("a checkpoint that lacks dedup ids")
        machine.redrives.departed.raise_to(machine.first_offset)
        machine._derive_offsets()
        yield machine

    def _derive_offsets(self) -> None:
        self.letters_end = self.next_offset
        self.stable_offset = self.transactions.stable_offset(self.visible_end)

    def _encode_core(self) -> bytes:
        core = _CORE_LAYOUT.pack(
            FORMAT_VERSION,
            self.machine_version,
            self.next_offset,
            self.first_offset,
            self.log_time_ms,
            self.wall_time_ms,
            self.stored_bytes_ever,
            *self._table_bounds(),
            *_settings_of(self.settings),
        )
        is_ahead = self.append_time_ms > self.wall_time_ms
        return core + _DATE_LAYOUT.pack(self.append_time_ms) if is_ahead else core

    def _decode_core(self, data: bytes) -> None:
        check_version(CORE, data)
        # This check comes first, because a newer version may write a different length.
        machine_version = int.from_bytes(data[1:5], "little")
        c.check_machine_version(machine_version)
        is_ahead = len(data) == _CORE_LAYOUT.size + _DATE_LAYOUT.size
        if len(data) != _CORE_LAYOUT.size and not is_ahead:
            raise UnknownFormat(f"core segment has {len(data)} bytes, not {_CORE_LAYOUT.size}")
        (
            _,
            self.machine_version,
            self.next_offset,
            self.first_offset,
            self.log_time_ms,
            self.wall_time_ms,
            self.stored_bytes_ever,
            expired_id,
            dedup_first,
            dedup_next,
            *settings,
        ) = _CORE_LAYOUT.unpack_from(data)
        self.append_time_ms = self.wall_time_ms
        if is_ahead:
            (self.append_time_ms,) = _DATE_LAYOUT.unpack_from(data, _CORE_LAYOUT.size)
        self._prepare_tables(expired_id, dedup_first, dedup_next)
        self.settings = c.Settings(*settings)
        self.settings.dedup_overflow = c.DedupOverflow(self.settings.dedup_overflow)

    def _table_bounds(self) -> tuple[int, int, int]:
        """Returns the numbers that the core segment stores for other tables."""
        return self.producers.highest_expired_id, self.dedup.first, self.dedup.next

    def _prepare_tables(self, expired_id: int, dedup_first: int, dedup_next: int) -> None:
        """Gives the empty tables what the core segment says about them."""
        self.producers.highest_expired_id = expired_id
        self.dedup.first = dedup_first
        self.dedup.next = dedup_next
        self.queues.context.machine_version = self.machine_version
        self.entries.is_active = self.machine_version >= features.REDIS_STREAMS
