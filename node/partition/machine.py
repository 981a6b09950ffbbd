"""Applies a partition's commands in order, deterministically and without I/O.

The same entries give the same state, replies and effects on every replica. A command that cannot be
carried out returns `CommandRefused` and changes only the clocks. A failed assertion is a bug in the
broker, and stops the replica.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from cluster import features
from node.partition.append_runs import add_answer, runs_of
from node.partition.cleanup.compacted import (
    ABORTED_BYTES_MAX,
    CHUNK_OFFSETS,
    CompactedOffsets,
    skip_gaps,
)
from node.partition.cleanup.compaction_progress import CompactionProgress
from node.partition.cleanup.holes import Hole, Holes
from node.partition.commands import (
    ADDRESSED,
    CANCELLED_MAX,
    EXPIRE_PRODUCERS_MAX,
    OLD_POSITIONS_MAX,
    POSITIONS_MAX,
    Append,
    Appended,
    AppendedInPart,
    AssignPartition,
    CancelRecords,
    ChangeEntries,
    ChangeGroup,
    Command,
    CommandRefused,
    CommitPositions,
    Compact,
    Configure,
    Configured,
    Coordinate,
    Coordinated,
    CorrectTime,
    DedupOverflow,
    Deliver,
    Delivered,
    DropPositions,
    Effect,
    EndCompaction,
    EndRedrive,
    EndTransaction,
    ExpireProducers,
    FenceSlotMap,
    FinishImport,
    Imported,
    MachineVersionSet,
    MarkIdle,
    Noted,
    OpenProducer,
    OpenQueue,
    PositionsCommitted,
    PositionsDropped,
    ProducerSequence,
    ProducersExpired,
    PurgeQueue,
    QueueSought,
    Reason,
    RecordsAppended,
    RecordsCancelled,
    RecordsCompacted,
    Redrive,
    Reply,
    SeekQueue,
    SequenceRules,
    SetMachineVersion,
    Settings,
    SkipOffsets,
    StageInputs,
    StageState,
    Stamp,
    TransactionEnded,
    TransactionRef,
    Trim,
    Trimmed,
    check_machine_version,
)
from node.partition.coordinator.table import CoordinatorTable
from node.partition.dead_letters import DeadLetterOrigins
from node.partition.dedup import DedupWindow
from node.partition.fence import SlotMapFence
from node.partition.imports import StateImport
from node.partition.offset_bits import offsets_of, run_bits
from node.partition.positions import Positions
from node.partition.producers import Producers
from node.partition.queues.idle_marks import IdleMarks
from node.partition.queues.queue import QueueContext
from node.partition.queues.redrives import Redrives
from node.partition.queues.registry import Queues
from node.partition.queues.turn_applier import TurnApplier
from node.partition.redis_groups.steps import change_group
from node.partition.redis_streams.aborts import end_entries, forget_earlier_aborts, note_ids
from node.partition.redis_streams.changes import add_entries, change_entries
from node.partition.redis_streams.idempotence import IdempotenceWindow
from node.partition.redis_streams.ids import ID_MAX
from node.partition.redis_streams.table import EntryTable
from node.partition.state import (
    FORMAT_VERSION,
    FrozenPartition,
    FrozenSegment,
    StateTable,
    UnknownFormat,
    check_version,
)
from node.partition.time_corrections import TimeCorrections
from node.partition.transaction_inputs import check_inputs, end_inputs, prepare_inputs
from node.partition.transactions import OpenTransaction, Transactions

_CORE = b"core"
# format; machine_version; next and first offset; log and wall time; bytes stored ever; highest
# expired producer id; first and next dedup number; the settings in their order
_CORE_LAYOUT = struct.Struct("<BIQQQQQQQQQIBQQ")

_LOST_IDS_MAX = 1 << 32  # lease ids or generations that a lost majority may have issued
_UNKNOWN_QUEUE = CommandRefused(Reason.BAD_REQUEST, "the partition does not know the subscription")
_NO_ROOM = CommandRefused(
    Reason.QUOTA,
    "the partition retains too many aborted records; shorten the topic's retention",
    limit=("aborted_state_bytes_per_partition", ABORTED_BYTES_MAX),
)
_CROWDED_ID = ID_MAX - (1 << 20)  # Above it, the ids may not suffice for a whole batch.
_NO_IDS = CommandRefused(Reason.QUOTA, "a Redis client has used up the partition's entry ids")

Outcome = tuple[Reply, tuple[Effect, ...]]


class PartitionMachine:
    """Holds the replicated state of one partition.

    Its records have first_offset <= offset < next_offset, except those in `holes` and `compacted`.
    No hole begins at `first_offset`. `log_time_ms` never decreases, and `wall_time_ms` only by
    CorrectTime. `stored_bytes_ever` is the size of all batches, including trimmed ones.

    `stable_offset` is the first offset of the oldest open transaction, or else `next_offset`. Only
    the records below it may be delivered, settled, compacted or trimmed.
    """

    def __init__(self, machine_version: int = features.MACHINE_VERSION_MIN) -> None:
        self.applied_index = 0
        self.machine_version = machine_version
        self.next_offset = 0
        self.stable_offset = 0
        self.first_offset = 0
        self.log_time_ms = 0
        self.wall_time_ms = 0
        self.stored_bytes_ever = 0
        self.settings = Settings()
        self.producers = Producers()
        self.dedup = DedupWindow()
        self.entries = EntryTable(is_active=machine_version >= features.REDIS_STREAMS)
        self.idempotence = IdempotenceWindow()
        self.positions = Positions()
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

    def apply(self, index: int, term: int, command: Command) -> Outcome:
        """Applies the command of the entry at `index`. A command may depend on the entry's `term`,
        although none does yet."""
        self.skip(index)
        self._advance_clocks(command.stamp)
        if type(command) is Append:
            if command.entries:
                return add_entries(self, command, partial(self._append, index))
            return self._append(index, command)
        if type(command) is Deliver:
            return self._deliver(command), ()
        if type(command) is ChangeEntries:
            return change_entries(self, command.data)
        return self._apply_other(index, command)

    def done_below(self, subscription_id: str) -> int:
        """Returns the offset below which a subscription of either kind needs no record."""
        queue = self.queues.get(subscription_id)
        if queue is not None:
            return queue.done_below
        known = self.positions.get(subscription_id)
        if known is not None and known.position >= self.shared_end:
            return self.stable_offset
        return 0 if known is None else known.position

    @property
    def shared_end(self) -> int:
        """The offset from which every stable record is addressed to a single queue."""
        return min(self.redrives.shared_end(self.next_offset), self.stable_offset)

    @property
    def compaction_serial(self) -> int:
        """Counts the removals by compaction. Those of aborts never affect a stable record."""
        return self.compacted.serial - self.transactions.removals

    @property
    def is_consumed(self) -> bool:
        """Whether a queue, a stream owner or a redrive needs the leader's periodic attention."""
        return bool(len(self.queues) or self.positions.owners or self.redrives.departing)

    def count_records(self, first: int = 0, end: int | None = None) -> int:
        """Returns the number of records with first <= offset < end, by default stable ones."""
        first, end = (
            self.live_offset(at) for at in (first, self.stable_offset if end is None else end)
        )
        gone = self.holes.above(first)[0] - self.holes.above(end)[0]
        if self.compacted:
            gone += self.compacted.count(first, end)
        return max(0, end - first - gone)

    def live_ranges(self) -> list[tuple[int, int]]:
        """Returns the first and the end offset of each run between holes."""
        firsts = [self.first_offset, *(hole.next_offset for hole in self.holes)]
        ends = [*(hole.first_offset for hole in self.holes), self.next_offset]
        return [(first, end) for first, end in zip(firsts, ends, strict=True) if first < end]

    def live_offset(self, offset: int) -> int:
        """Returns the first offset from `offset` on whose record has not been removed."""
        return skip_gaps(max(offset, self.first_offset), self.holes, self.compacted)

    def stored_bits(self, base: int, count: int) -> int:
        """Returns which of `count` offsets from `base` on have a record."""
        first, end = max(base, self.first_offset), min(base + count, self.next_offset)
        if first >= end:
            return 0
        bits = run_bits(first - base, end - first) & ~self.compacted.bits(base, count)
        for hole in self.holes.within(first, end) if self.holes else ():
            begin = max(first, hole.first_offset)
            bits &= ~run_bits(begin - base, min(end, hole.next_offset) - begin)
        return bits

    def removable(self, base: int, bits: int) -> int:
        """Returns those of the records that compaction may remove. The last record stays, so that
        the end of the partition can be read, and so does all that a queue or a redrive needs."""
        end = min(self.stable_offset, self.compacted.skip_back(self.next_offset - 1))
        bits &= run_bits(0, max(0, min(bits.bit_length(), end - base)))
        for queue in self.queues:
            bits ^= queue.needed(base, bits)
        if (letters := self.redrives.departing) and self.redrives.needs(
            base, base + bits.bit_length()
        ):
            shift = letters.base_offset - base
            bits &= ~(letters.bits << shift if shift >= 0 else letters.bits >> -shift)
        return bits

    def skip(self, index: int) -> None:
        """Advances the applied index without applying a command."""
        assert index > self.applied_index, f"entry {index} after {self.applied_index}"
        self.applied_index = index

    def lost_majority(self) -> None:
        """Handles a forced recovery (cluster/recovery.py), whose term begins with a configuration
        instead of a no-op. The surviving replica does not know which lease ids and generations the
        lost ones issued, so it skips all that they could have used."""
        if self.machine_version >= features.RECOVERY_FENCING:
            self.queues.skip_ids(_LOST_IDS_MAX)
            self.positions.skip_generations(_LOST_IDS_MAX)
        self.coordinator.lost_majority()

    def abort_transactions(self) -> None:
        """Aborts the open transactions of a backup, and forgets the ended ones. Their coordinator
        is gone, and their producer ids may belong to others in the new cluster."""
        for interrupted in list(self.transactions.open.values()):
            self._end_transaction(interrupted.ref, False)
        removals, self.transactions = self.transactions.removals, Transactions()
        self.transactions.removals = removals

    def _apply_other(self, index: int, command: Command) -> Outcome:
        match command:
            case EndTransaction():
                reply: Reply = self._end_transaction(command.transaction, command.commit)
            case StageInputs():
                reply = self._stage_inputs(index, command)
            case Coordinate():
                result = self.coordinator.apply(command.data, self.log_time_ms, self.wall_time_ms)
                reply = Coordinated(result)
            case ChangeGroup():
                return change_group(self, command.data)
            case OpenProducer():
                reply = self.producers.open(command.producer_id, command.epoch, self.log_time_ms)
            case CommitPositions():
                reply = self._commit_positions(command)
            case AssignPartition():
                reply = self.positions.assign(
                    command,
                    first_offset=self.first_offset,
                    log_time_ms=self.log_time_ms,
                    count_max=self._positions_max,
                )
            case DropPositions():
                reply = self._drop_subscriptions(command.subscription_ids)
            case OpenQueue():
                position = self._clamp_position(command.position)
                owner = command.exclusive_session(self.machine_version)
                reply = self.queues.open(command.subscription_id, position, owner, index=index)
            case SeekQueue():
                reply = self._seek(command)
            case PurgeQueue():
                reply = self._purge(command)
            case CancelRecords():
                reply = self._cancel(command)
            case Redrive() | EndRedrive():
                reply = self._redrive(command)
            case Trim():
                return self.trim(command)
            case Compact() | EndCompaction():
                return self._compact(command)
            case ExpireProducers():
                reply = self._expire_producers(command)
            case Configure():
                if command.settings.version > self.settings.version:
                    self.settings = command.settings
                reply = Configured(self.settings)
            case SetMachineVersion():
                reply = self._set_machine_version(command)
            case FenceSlotMap():
                reply = self.fence.advance(command.partition_epoch, self.next_offset)
            case CorrectTime():
                reply = self._correct_time(command.stamp)
            case MarkIdle():
                reply = self._mark_idle(command)
            case SkipOffsets() | StageState() | FinishImport():
                reply = self._import(index, command) or Imported()
            case _:
                raise AssertionError(f"no command: {command}")
        return reply, ()

    def _import(
        self, index: int, command: SkipOffsets | StageState | FinishImport
    ) -> CommandRefused | None:
        """Once the import is complete, late and repeated commands change nothing."""
        if self.imports.is_complete:
            return None
        if isinstance(command, StageState):
            return self.imports.stage(command)
        if isinstance(command, FinishImport):
            return self._finish_import(command)
        if self.next_offset == command.first_offset < command.next_offset:
            if self.first_offset == self.next_offset:
                self.first_offset = command.next_offset
            elif not self.holes.add(Hole(self.next_offset, command.next_offset, 0, index, index)):
                return CommandRefused(Reason.BAD_REQUEST, "the records have too many gaps")
            self.next_offset = self.stable_offset = command.next_offset
        return None

    def _finish_import(self, command: FinishImport) -> CommandRefused | None:
        """Holes and sizes describe this log, so they stay. Everything else is replaced."""
        try:
            state = self.restored(self.applied_index, self.imports.segments(command.sha256))
        except (ValueError, LookupError, AssertionError, struct.error) as error:
            return CommandRefused(Reason.BAD_REQUEST, f"the state cannot be restored: {error}")
        is_empty = state.first_offset == state.next_offset and self.first_offset == self.next_offset
        if not is_empty and (
            state.next_offset != self.next_offset or state.first_offset < self.first_offset
        ):
            return CommandRefused(Reason.BAD_REQUEST, "the state does not match the records")
        if state.entries.writers and not self.entries.is_active:
            text = f"entry ids need machine version {features.REDIS_STREAMS}"
            return CommandRefused(Reason.FEATURE_NOT_ENABLED, text)
        if state.entries.is_active and self.entries.is_active:
            self.entries, self.idempotence = state.entries, state.idempotence
        state.abort_transactions()
        if state.machine_version < features.UNDONE_ENTRIES <= self.machine_version:
            forget_earlier_aborts(state)
        self.first_offset, self.next_offset = state.first_offset, state.next_offset
        self.stable_offset = self.next_offset
        self._advance_clocks(Stamp(state.log_time_ms, state.wall_time_ms))
        self.settings, self.producers, self.dedup = state.settings, state.producers, state.dedup
        self.positions, self.queues, self.redrives = state.positions, state.queues, state.redrives
        self.queues.context.machine_version = self.machine_version
        state.holes.copy_from(self.holes)  # the queues refer to that object
        self.holes = state.holes
        self.compacted, self.compaction = state.compacted, state.compaction
        self.compacted.forget_sizes()
        self.transactions.removals = state.transactions.removals
        self.origins.imported(self.machine_version, self.next_offset)
        self.imports.complete()
        self.mark_all_changed()
        return None

    def _advance_clocks(self, stamp: Stamp) -> None:
        if stamp.log_time_ms > self.log_time_ms:
            self.log_time_ms = stamp.log_time_ms
        if stamp.wall_time_ms > self.wall_time_ms:
            self.wall_time_ms = stamp.wall_time_ms

    def _correct_time(self, stamp: Stamp) -> Noted:
        now = Stamp(self.log_time_ms, stamp.wall_time_ms)
        if step_ms := self.wall_time_ms - now.wall_time_ms:
            self.time_corrections.add(
                now, step_ms, first_offset=self.first_offset, next_offset=self.next_offset
            )
        else:
            self.time_corrections.revoke_refuted(now)
        self.wall_time_ms = now.wall_time_ms
        self.compaction.restart_retention(now.wall_time_ms)
        self.transactions.correct_time(now.wall_time_ms)
        for queue in self.queues:
            queue.reschedule(now.wall_time_ms, step_ms)
        return Noted()

    def _mark_idle(self, command: MarkIdle) -> Noted:
        if command.is_idle and self.queues.numbered(command.queue) is not None:
            self.idle_marks.put(command.queue, self.log_time_ms - command.idle_ms)
        else:
            self.idle_marks.remove(command.queue)
        return Noted()

    def _append(self, index: int, append: Append) -> Outcome:
        base_offset, entries = self.next_offset, self.entries
        if entries.last_id > _CROWDED_ID and not append.entries:
            return _NO_IDS, ()
        if append.dedup_ids:
            reply, skipped = self._assign_runs(append)
        elif append.transaction is None:
            reply, skipped = self._assign_offsets(append), 0
        else:
            reply, skipped = self._assign_in_transaction(index, append, append.transaction), 0
        if self.next_offset == base_offset:
            return reply, ()
        if not self.transactions.writing:
            self.stable_offset = self.next_offset
            if append.grants and not skipped:  # They refer to places in the whole batch.
                self._grant(append, base_offset)
        start_bytes, now_ms = self.stored_bytes_ever, self.wall_time_ms
        self.stored_bytes_ever = start_bytes + len(append.batch)
        created_min_ms, created_max_ms = _created_range(append, now_ms)
        effect = RecordsAppended(
            index,
            base_offset,
            self.next_offset - base_offset,
            now_ms,
            created_min_ms,
            created_max_ms,
            start_bytes,
            len(append.batch),
            append.features,
            append.columns,
            skipped,
        )
        if entries.is_active and not append.entries:
            decided_id = entries.decided_id if self.transactions.writing else 0
            if now_ms << 64 | base_offset > entries.last_id:
                entries.last_id = now_ms << 64 | self.next_offset - 1
            else:
                effect.ids = entries.take_next(effect.record_count)
            if self.transactions.writing:
                note_ids(self, append, decided_id)
        return reply, (effect,)

    def _assign_offsets(self, append: Append) -> Appended | CommandRefused:
        """Stores a batch or refuses it. Repeats are detected before `expected_next_offset` is
        checked, because the request's own first attempt may have moved the next offset."""
        answer = self._answer_if_stale(append) if self.fence.epoch else None
        answer = answer or self._answer_without_storing(append)
        if answer is not None:
            return answer
        count, base_offset, now_ms = append.record_count, self.next_offset, self.wall_time_ms
        if append.producer is not None:
            self._advance_sequence(append.producer, append, base_offset, now_ms)
        if append.dedup_id:
            self.dedup.appended(
                append.dedup_id,
                self.settings,
                offset=base_offset,
                append_time_ms=now_ms,
                log_time_ms=self.log_time_ms,
            )
        if append.origin is not None:
            self.origins.appended(append.origin, count, self.log_time_ms)
            self.letters_end = base_offset + count
            if append.features & ADDRESSED:
                self.redrives.returned(base_offset, base_offset + count)
        self.next_offset = base_offset + count
        return Appended(base_offset, count, now_ms)

    def _assign_in_transaction(
        self, index: int, append: Append, ref: TransactionRef
    ) -> Appended | CommandRefused:
        """Stores a transactional batch or refuses it. A refused one does not open a transaction."""
        transactions, producer = self.transactions, append.producer
        assert producer is not None, "a transactional append without producer"
        number = producer.base_sequence if producer.rules is SequenceRules.BATCH_NUMBERS else None
        if (refused := transactions.check(ref)) is not None:
            return (transactions.repeated_commit(ref) if append.commits else None) or refused
        if number is not None and (repeat := transactions.repeated_batch(ref, number)):
            return repeat
        refused = transactions.check_room() if self.compacted.has_room_for_aborts else _NO_ROOM
        if refused is not None:
            answer = self.producers.check(producer, append.record_count) if number is None else None
            return answer or refused
        reply = self._assign_offsets(append if number is None else replace(append, producer=None))
        if isinstance(reply, Appended) and not reply.duplicate:
            transactions.add_batch(self._join(ref, index), reply, len(append.batch), number)
            if append.commits:
                self._end_transaction(ref, True, reply)
        return reply

    def _stage_inputs(self, index: int, command: StageInputs) -> Noted | CommandRefused:
        ref, transactions = command.transaction, self.transactions
        if (refused := transactions.check(ref)) is not None:
            return Noted() if command.commits and transactions.outcome(ref) else refused
        known = transactions.get(ref)
        opened_at = index if known is None else known.index
        if (refused := check_inputs(self, opened_at, command.acks, command.positions)) is not None:
            return refused
        prepare_inputs(self, self._join(ref, index).index, command.acks, command.positions)
        if command.commits:
            self._end_transaction(ref, True)
        return Noted()

    def _join(self, ref: TransactionRef, index: int) -> OpenTransaction:
        return self.transactions.join(
            ref, index=index, log_time_ms=self.log_time_ms, wall_time_ms=self.wall_time_ms
        )

    def _end_transaction(
        self, ref: TransactionRef, is_committed: bool, reply: Appended | None = None
    ) -> TransactionEnded:
        transactions = self.transactions
        ended = transactions.end(
            ref,
            is_committed,
            log_time_ms=self.log_time_ms,
            wall_time_ms=self.wall_time_ms,
            reply=reply,
        )
        if ended is None:
            return TransactionEnded(transactions.outcome(ref))
        self.stable_offset = transactions.stable_offset(self.next_offset)
        if ended.records:
            end_entries(self, ended, is_committed=is_committed)
            if not is_committed:
                self._remove_records(ended)
        end_inputs(self, ended.index, is_committed=is_committed)
        return TransactionEnded(is_committed)

    def _remove_records(self, aborted: OpenTransaction) -> None:
        """Turns the records into gaps, which readers and queues treat like compacted ones."""
        for first, end, stored_bytes in aborted.ranges():
            self.compacted.add_run(first, end, stored_bytes)
            self.transactions.removals += 1
        for queue in self.queues:
            queue.has_changed = True
            queue.skip_gap()

    def _assign_runs(self, append: Append) -> tuple[Reply, int]:
        """Returns the reply to an Append with `dedup_ids`, and the records that it has skipped."""
        ids, base_offset, now_ms = append.dedup_ids, self.next_offset, self.wall_time_ms
        assert len(ids) == append.record_count, f"{len(ids)} ids for {append.record_count} records"
        if (
            append.producer is None
            and self.fence.check(append.partition_epoch) is None
            and self.dedup.accepts_all(ids, self.settings)
        ):
            self.dedup.appended_all(
                ids,
                self.settings,
                offset=base_offset,
                append_time_ms=now_ms,
                log_time_ms=self.log_time_ms,
            )
            self.next_offset += len(ids)
            return Appended(base_offset, len(ids), now_ms), 0
        runs: list[tuple[int, Appended | CommandRefused]] = []
        for run in runs_of(append):
            add_answer(runs, run.record_count, self._assign_offsets(run))
        place = skipped = 0
        for count, answer in runs:
            if isinstance(answer, CommandRefused) or answer.duplicate:
                skipped |= run_bits(place, count)
            place += count
        return AppendedInPart(runs) if skipped else runs[0][1], skipped

    def _answer_if_stale(self, append: Append) -> Appended | CommandRefused | None:
        """Answers a batch that an older slot map routed, and changes nothing. STALE_PARTITIONS
        promises that no copy is stored, so repeats and unknown producers are answered first."""
        stale = self.fence.check(append.partition_epoch)
        if stale is None:
            return None
        answer = None
        if append.producer is not None:
            answer = self.producers.check(append.producer, append.record_count)
        if isinstance(answer, CommandRefused) and answer.reason is Reason.SEQUENCE_GAP:
            assert append.producer is not None
            if append.producer.base_sequence > (answer.expected_sequence or 0):
                answer = None  # it follows a batch that was refused as stale
        if answer is not None:
            return self._answer_without_storing(append)
        if append.dedup_id and append.producer is None:
            return self.dedup.find(append.dedup_id, self.settings, self.log_time_ms) or stale
        return stale

    def _answer_without_storing(self, append: Append) -> Appended | CommandRefused | None:
        """Returns the reply to a repeated or refused batch, or None if it is to be stored."""
        count = append.record_count
        assert count > 0, "an append without records"
        if append.origin is not None:
            return self.origins.check(append.origin)
        producer, dedup_id = append.producer, append.dedup_id
        if producer is not None:
            answer = self.producers.check(producer, count)
            if isinstance(answer, CommandRefused) and dedup_id and answer.already_stored:
                # Such a record is not in the producer's window, so only its id gives the offset.
                answer = self.dedup.find(dedup_id, self.settings, self.log_time_ms) or answer
            if answer is not None:
                return answer
        if dedup_id:
            assert count == 1, f"a dedup id for {count} records"
            answer = self.dedup.check(dedup_id, self.settings, self.log_time_ms)
            if producer is not None and isinstance(answer, Appended):
                # The duplicate is not stored, but it still uses up its sequence number.
                self._advance_sequence(producer, append, answer.base_offset, answer.append_time_ms)
            if answer is not None:
                return answer
        expected = append.expected_next_offset
        if expected is not None and expected != self.next_offset:
            return CommandRefused(
                Reason.EXPECTED_OFFSET,
                f"the next offset is {self.next_offset}, not {expected}",
                next_offset=self.next_offset,
            )
        return None

    def _advance_sequence(
        self, producer: ProducerSequence, append: Append, base_offset: int, append_time_ms: int
    ) -> None:
        self.producers.appended(
            producer,
            record_count=append.record_count,
            base_offset=base_offset,
            append_time_ms=append_time_ms,
            log_time_ms=self.log_time_ms,
            producer_state=append.producer_state,
            in_window=not append.dedup_id,
        )

    def _grant(self, append: Append, base_offset: int) -> None:
        """Applies an append's leases in order, except those that do not begin at the cursor."""
        at_ms = self.wall_time_ms if self.machine_version >= features.LEASE_OPTIONS else 0
        numbers = iter(append.grants)
        for number, session, lease_ms, first, count in zip(*[numbers] * 5, strict=True):
            queue = self.queues.numbered(number)
            if queue is not None and queue.cursor == base_offset + first:
                expires_at_ms = self.log_time_ms + lease_ms if lease_ms else 0
                queue.lease_next(session, expires_at_ms, count, at_ms)

    def _deliver(self, command: Deliver) -> Reply:
        """Applies each turn. That of a deleted queue has no outcomes."""
        outcomes = []
        for turn in command.turns:
            if (queue := self.queues.numbered(turn.queue)) is None:
                outcomes.append(b"")
            else:
                applier = TurnApplier(queue, turn, self.log_time_ms, self.wall_time_ms)
                outcomes.append(applier.apply(self.stable_offset))
        return Delivered(tuple(outcomes))

    def _seek(self, command: SeekQueue) -> Reply:
        queue = self.queues.get(command.subscription_id)
        if queue is None:
            return _UNKNOWN_QUEUE
        position = self._clamp_position(command.position)
        return QueueSought(position, queue.seek(position))

    def _purge(self, command: PurgeQueue) -> Reply:
        queue = self.queues.get(command.subscription_id)
        if queue is None:
            return _UNKNOWN_QUEUE
        position = self._clamp_position(command.position)
        pending = queue.pending_records(self.stable_offset)
        if command.spares_leases and self.machine_version >= features.DECLARED_QUEUES:
            queue.purge_ready(position)
        else:
            queue.purge(position)
        return QueueSought(position, pending - queue.pending_records(self.stable_offset))

    def _redrive(self, command: Redrive | EndRedrive) -> Reply:
        """From machine version 7 on, queues stop delivering dead letters as they depart."""
        redrives = self.redrives
        if isinstance(command, Redrive) and self.compacted:
            removed = self.compacted.bits(command.base_offset, command.bits.bit_length())
            command = replace(command, bits=command.bits & ~removed)
        letters = command if isinstance(command, Redrive) else redrives.departing
        base_offset, bits = (letters.base_offset, letters.bits) if letters else (0, 0)
        bits = redrives.departed.unsettled(base_offset, bits)
        if isinstance(command, Redrive):
            reply = redrives.begin(command, next_offset=self.stable_offset)
        else:
            reply = redrives.end(command)
        bits ^= redrives.departed.unsettled(base_offset, bits)
        if bits and self.machine_version >= features.LEASE_OPTIONS:
            for queue in self.queues:
                queue.remove_departed(offsets_of(base_offset, bits), next_offset=self.stable_offset)
        return reply

    def _cancel(self, command: CancelRecords) -> Reply:
        queue = self.queues.get(command.subscription_id)
        if queue is None:
            return _UNKNOWN_QUEUE
        room = CANCELLED_MAX - len(queue.cancelled)
        if len(command.offsets) > room:
            return CommandRefused(
                Reason.QUOTA,
                f"{len(queue.cancelled)} records are cancelled before their turn came, of"
                f" {CANCELLED_MAX} that can be",
                limit=("cancelled_records_per_queue", CANCELLED_MAX),
            )
        return RecordsCancelled(queue.cancel(command.offsets, next_offset=self.stable_offset))

    def _clamp_position(self, position: int) -> int:
        return self.live_offset(min(position, self.stable_offset))

    def _drop_subscriptions(self, subscription_ids: tuple[str, ...]) -> PositionsDropped:
        dropped = self.positions.drop(subscription_ids)
        self.origins.drop(subscription_ids)
        dropped += sum(map(self.queues.drop, subscription_ids))
        self.idle_marks.retain(self.queues.numbered)
        return PositionsDropped(dropped)

    @property
    def _positions_max(self) -> int:
        return POSITIONS_MAX if self.machine_version >= features.MANY_GROUPS else OLD_POSITIONS_MAX

    def _commit_positions(self, command: CommitPositions) -> PositionsCommitted:
        return PositionsCommitted(
            tuple(
                self.positions.commit(
                    commit,
                    next_offset=self.next_offset,
                    log_time_ms=self.log_time_ms,
                    count_max=self._positions_max,
                )
                for commit in command.commits
            )
        )

    def trim(self, command: Trim) -> Outcome:
        """Keeps pending dead letters, even those given up after the leader proposed the trim."""
        records = self.count_records()
        pending = [(queue, queue.pending_records(self.stable_offset)) for queue in self.queues]
        counts_drops = self.machine_version >= features.DROP_COUNTS
        is_counted = counts_drops and not self._is_operator_trim(command)
        letters = self.queues.dead_letter_offsets(self.machine_version)
        added = [
            hole
            for hole in command.holes
            if self.first_offset <= hole.first_offset < hole.next_offset < self.next_offset
            and hole.next_offset <= self.stable_offset
            and not self.redrives.needs(hole.first_offset, hole.next_offset)
            and bisect_left(letters, hole.first_offset) == bisect_left(letters, hole.next_offset)
            and self._add_hole(hole)
        ]
        in_order = sorted(added)
        for queue in self.queues:
            queue.cut_out(in_order)
        first_offset = min(command.first_offset, self.stable_offset, *letters[:1])
        first_offset = self.redrives.needed_from(first_offset)
        first_offset = self.holes.trim(max(first_offset, self.first_offset))
        if first_offset > self.first_offset:
            self.first_offset = first_offset
            self.compacted.discard(0, first_offset - first_offset % CHUNK_OFFSETS)
            for queue in self.queues:
                queue.trim(first_offset)
            self.redrives.trim(first_offset)
        elif not added:
            return Trimmed(first_offset), ()
        for queue, before in pending if is_counted else ():
            queue.count_trimmed(before - queue.pending_records(self.stable_offset))
        trimmed = Trimmed(first_offset, tuple(added), records - self.count_records())
        return trimmed, (trimmed,)

    def _add_hole(self, hole: Hole) -> bool:
        """A hole takes over the compacted records within it, so that none is counted twice."""
        first, end = hole.first_offset, hole.next_offset
        if self.compacted:
            if self.holes.within(first, end) or not self.holes.has_room_for(first, end):
                return False
            stored_bytes = hole.stored_bytes + self.compacted.discard(first, end)
            hole = hole._replace(stored_bytes=stored_bytes)
        return self.holes.add(hole)

    def _compact(self, command: Compact | EndCompaction) -> Outcome:
        """Checks the leader's choice again, since a queue may have been opened or moved back."""
        if self.machine_version < features.COMPACTION:
            text = f"compaction needs machine version {features.COMPACTION}"
            return CommandRefused(Reason.FEATURE_NOT_ENABLED, text), ()
        if isinstance(command, EndCompaction):
            self.compaction.end_round(command, self.wall_time_ms)
            return RecordsCompacted(), ()
        base = command.base_offset
        assert base % CHUNK_OFFSETS == 0, f"no chunk begins at {base}"
        wanted = command.bits & self.stored_bits(base, CHUNK_OFFSETS)
        bits = self.removable(base, wanted)
        records = bits.bit_count()
        stored_bytes = command.stored_bytes * records // max(1, command.bits.bit_count())
        if not (bits and self.compacted.add(base, bits, stored_bytes)):
            return RecordsCompacted(held_records=wanted.bit_count()), ()
        compacted = RecordsCompacted(records, stored_bytes, wanted.bit_count() - records)
        return compacted, (compacted,)

    def _is_operator_trim(self, command: Trim) -> bool:
        """Whether the trim removes only records that an operator has deleted or redriven."""
        departed = self.redrives.departed
        ranges = [(self.first_offset, command.first_offset), *(hole[:2] for hole in command.holes)]
        return command.is_purge or all(departed.holds_run(first, end) for first, end in ranges)

    def _expire_producers(self, command: ExpireProducers) -> ProducersExpired:
        ids = command.producer_ids
        assert len(ids) <= EXPIRE_PRODUCERS_MAX, f"{len(ids)} producers to expire at once"
        if writing := {producer_id for producer_id, _ in self.transactions.open}:
            ids = tuple(producer_id for producer_id in ids if producer_id not in writing)
        return ProducersExpired(
            self.producers.expire(ids, idle_ms=command.idle_ms, log_time_ms=self.log_time_ms)
        )

    def _set_machine_version(self, command: SetMachineVersion) -> MachineVersionSet:
        check_machine_version(command.machine_version)
        self.origins.upgrade(
            self.machine_version, command.machine_version, self.queues, self.next_offset
        )
        if self.machine_version < features.UNDONE_ENTRIES <= command.machine_version:
            forget_earlier_aborts(self)
        self.machine_version = max(self.machine_version, command.machine_version)
        self.queues.context.machine_version = self.machine_version
        if self.machine_version >= features.REDIS_STREAMS and not self.entries.is_active:
            self.entries.activate(self.next_offset, self.wall_time_ms, self.time_corrections)
        return MachineVersionSet(self.machine_version)

    def freeze(self) -> FrozenPartition:
        """Returns the changes since the last freeze or restore, as of the applied index."""
        core = self._encode_core()
        segments: list[FrozenSegment] = [(_CORE, lambda: core)]
        for table in self._tables().values():
            segments += table.freeze()
        return FrozenPartition(self.applied_index, segments)

    def mark_all_changed(self) -> None:
        """Makes the next freeze return the whole state."""
        for table in self._tables().values():
            table.mark_all_changed()

    def _tables(self) -> dict[bytes, StateTable]:
        """Returns the tables by the first part of their segment names."""
        return {
            b"compacted": self.compacted,
            b"compaction": self.compaction,
            b"coordinator": self.coordinator,
            b"dedup": self.dedup,
            b"entries": self.entries,
            b"fence": self.fence,
            b"holes": self.holes,
            b"idempotence": self.idempotence,
            b"idle": self.idle_marks,
            b"import": self.imports,
            b"origins": self.origins,
            b"positions": self.positions,
            b"producers": self.producers,
            b"queues": self.queues,
            b"redrives": self.redrives,
            b"time": self.time_corrections,
            b"transactions": self.transactions,
        }

    @classmethod
    def restored(
        cls, applied_index: int, segments: Iterable[tuple[bytes, bytes]]
    ) -> PartitionMachine:
        """Builds a machine from a checkpoint. Raises UnknownFormat or NewerMachineVersion."""
        machine = cls()
        machine.applied_index = applied_index
        # `core` comes first, because it says which dedup ids of the oldest block are still valid.
        segments = sorted(segments, key=lambda segment: (segment[0] != _CORE, segment[0]))
        if not segments or segments[0][0] != _CORE:
            raise UnknownFormat("a checkpoint without core segment")
        machine._decode_core(segments[0][1])
        tables = machine._tables()
        for name, data in segments[1:]:
            table = tables.get(name.partition(b"/")[0])
            if table is None:
                raise UnknownFormat(f"unknown segment {name!r}")
            table.restore(name, data)
        if not machine.dedup.is_whole():
            raise UnknownFormat("a checkpoint that lacks dedup ids")
        machine.redrives.restored(machine.first_offset)
        machine.letters_end = machine.next_offset
        machine.stable_offset = machine.transactions.stable_offset(machine.next_offset)
        return machine

    def _encode_core(self) -> bytes:
        settings = self.settings
        return _CORE_LAYOUT.pack(
            FORMAT_VERSION,
            self.machine_version,
            self.next_offset,
            self.first_offset,
            self.log_time_ms,
            self.wall_time_ms,
            self.stored_bytes_ever,
            self.producers.highest_expired_id,
            self.dedup.first,
            self.dedup.next,
            settings.version,
            settings.dedup_window_count,
            settings.dedup_overflow,
            settings.dedup_window_ms,
            settings.producer_expiry_ms,
        )

    def _decode_core(self, data: bytes) -> None:
        check_version(_CORE, data)
        # This check comes first, because a newer version may write a different length.
        check_machine_version(int.from_bytes(data[1:5], "little"))
        if len(data) != _CORE_LAYOUT.size:
            raise UnknownFormat(f"core segment has {len(data)} bytes, not {_CORE_LAYOUT.size}")
        (
            _,
            self.machine_version,
            self.next_offset,
            self.first_offset,
            self.log_time_ms,
            self.wall_time_ms,
            self.stored_bytes_ever,
            self.producers.highest_expired_id,
            dedup_first,
            dedup_next,
            version,
            count,
            overflow,
            window_ms,
            expiry_ms,
        ) = _CORE_LAYOUT.unpack(data)
        self.queues.context.machine_version = self.machine_version
        self.entries.is_active = self.machine_version >= features.REDIS_STREAMS
        self.dedup.restore_bounds(dedup_first, dedup_next)
        self.settings = Settings(version, count, DedupOverflow(overflow), window_ms, expiry_ms)


def _created_range(append: Append, append_time_ms: int) -> tuple[int, int]:
    """Returns the range of creation times. A record without one uses the append time."""
    if append.created_count == append.record_count:
        return append.created_min_ms, append.created_max_ms
    if append.created_count == 0:
        return append_time_ms, append_time_ms
    return min(append.created_min_ms, append_time_ms), max(append.created_max_ms, append_time_ms)
