"""Fills and truncates the undo log of a standby's partition, and undoes it at a forced promotion.

Only plain acknowledgements and commits are logged. Those of a transaction arrive together with its
output, a dead letter arrives before it leaves its queue, and a purge or a cancellation is final.

The copy must stay equal to its source, because the source's commands name rows and leases. So it
applies all progress at once, and only defers the removal of the finished records. Before a command
that could notice those records, it applies the deferred removals after all.
"""

from collections.abc import Callable, Iterator

from node.partition import commands as c
from node.partition import stream_skips, trimming
from node.partition.mirrors.undo_log import Period, Removal, UndoLog
from node.partition.offset_bits import BLOCK_OFFSETS, first_bit
from node.partition.partition import Partition
from node.partition.positions import Position
from node.partition.queues.columns import entries_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import History, Waiting, within
from node.partition.redis_groups.ids import ids_of
from node.v1.pending_pb2 import GroupChange, GroupStep

type _Effects = tuple[c.Effect, ...]
type _Acknowledgement = tuple[Queue, int, int]  # with a base offset and bits

# These have the same result whether or not records that no queue needs are still stored.
_INDIFFERENT = (
    *(c.Deliver, c.MarkIdle, c.ChangeMqttSession, c.DropPositions, c.ChangeGroupRows),
    *(c.OpenProducer, c.ExpireProducers, c.StageInputs, c.EndTransaction, c.Coordinate),
    *(c.AwaitPlaces, c.NoteDecision, c.Configure, c.SetMachineVersion, c.FenceSlotMap),
    *(c.RefuseTransfer, c.ChangeStreamFailures),
)
_REDELIVERED = History(delivery_count=1)


def repeat(
    machine: Partition, log: UndoLog, command: c.Command, apply: Callable[[], c.Outcome]
) -> _Effects:
    """Applies a command of the source by calling `apply`, unless it is a removal to defer."""
    if isinstance(command, c.Trim | c.Compact) and _is_deferred(machine, log, command):
        log.current.add_removal(command)
        return ()
    effects: _Effects = ()
    if log.has_removals and not _is_indifferent(machine, log, command):
        effects = _apply_removals(machine, log.previous) + _apply_removals(machine, log.current)
    _log_positions(machine, log, command)
    for subscription_id in _reset_subscriptions(command):
        log.forget(subscription_id)
    acknowledgements = list(_acknowledgements(machine, command))
    _, applied = apply()
    for queue, base, bits in acknowledgements:
        refused = queue.settled.unsettled(base, bits)
        log.current.add_acknowledged(queue.subscription_id, base, bits ^ refused)
    return (*effects, *applied)


def truncate(machine: Partition, command: c.TruncateUndoLog) -> _Effects:
    log = machine.mirror.undo_log = machine.mirror.undo_log or UndoLog()
    if command.complete_until_ms < log.began_at_ms:
        log.began_at_ms = min(log.began_at_ms, command.now_ms)  # The clock may have been set back.
        return ()
    effects = _apply_removals(machine, log.previous)
    log.previous = log.current
    log.current = Period()
    log.began_at_ms = command.now_ms
    return effects


def undo(machine: Partition) -> None:
    """Makes the logged records due again. Afterwards the machine can only be written to a
    checkpoint. Its next leader repeats those of the deferred removals that are still due."""
    log = machine.mirror.undo_log or UndoLog()
    for period in reversed(log.periods):
        for subscription_id, blocks in sorted(period.acknowledged.items()):
            if (queue := machine.queues.get(subscription_id)) is not None:
                _requeue(machine, queue, blocks)
        for subscription_id, former in sorted(period.positions.items()):
            stream_skips.undo_commits(machine, subscription_id, former)


def _requeue(machine: Partition, queue: Queue, blocks: dict[int, int]) -> None:
    for number, acknowledged in sorted(blocks.items()):
        base = number * BLOCK_OFFSETS
        stored = acknowledged & machine.stored_bits(base, BLOCK_OFFSETS)
        if bits := stored ^ queue.needed(base, stored):
            queue.settled.remove(number, bits)
            skipped = first_bit(bits)
            queue.waiting.add(Waiting(base + skipped, bits >> skipped, _REDELIVERED, 0))
            if queue.account is not None:
                queue.account.replayed += bits.bit_count()


# --- logging progress ----------------------------------------------------------------------------


def _acknowledgements(machine: Partition, command: c.Command) -> Iterator[_Acknowledgement]:
    """Yields the records that the command is about to acknowledge."""
    if isinstance(command, c.Deliver):
        for update in command.updates:
            if update.settled and (queue := machine.queues.numbered(update.queue)) is not None:
                yield from _settled_rows(queue, update.settled)
    elif isinstance(command, c.ChangeGroup):
        change = GroupChange.FromString(command.data)
        if (queue := machine.queues.get(change.subscription_id)) is not None:
            yield from _acknowledged_entries(queue, change)


def _settled_rows(queue: Queue, settled: tuple[int, ...]) -> Iterator[_Acknowledgement]:
    for row_id, first, count in entries_of(settled, width=3):
        if (row := queue.leases.get(row_id) or queue.waiting.get(row_id)) is not None:
            yield queue, row.base_offset, within(row, first, count) if count else row.bits


def _acknowledged_entries(queue: Queue, change: GroupChange) -> Iterator[_Acknowledgement]:
    for step in change.steps:
        if queue.group is not None and step.kind in (step.KIND_ACK, step.KIND_ACK_DELETE):
            for entry in map(queue.group.pending.get, ids_of(step.entries)):
                if entry is not None and entry.holds:
                    yield queue, entry.offset, 1


def _log_positions(machine: Partition, log: UndoLog, command: c.Command) -> None:
    for commit in command.commits if isinstance(command, c.CommitPositions) else ():
        former = machine.positions.get(commit.subscription_id)
        if former is None and commit.mark is not None and commit.mark.sequence:
            # Without its first commit, a Kafka group begins where it is configured to.
            former = Position(machine.first_offset, 0, 0, "", c.GroupMark(0, 0, -1))
        if former is not None and former.position < commit.position:
            log.current.positions.setdefault(commit.subscription_id, former)


def _reset_subscriptions(command: c.Command) -> list[str]:
    """Returns the subscriptions whose earlier progress must no longer be undone."""
    match command:
        case c.SeekQueue() | c.PurgeQueue():
            return [command.subscription_id]
        case c.CommitPositions():
            return [commit.subscription_id for commit in command.commits if commit.cause]
        case c.StageInputs():  # Moving back across a transaction would repeat its output.
            return [commit.subscription_id for commit in command.positions]
        case c.ChangeGroup():
            change = GroupChange.FromString(command.data)
            is_moved = any(step.kind == step.KIND_SET_ID for step in change.steps)
            return [change.subscription_id] if is_moved else []
    return []


# --- deferring removals --------------------------------------------------------------------------


def _is_deferred(machine: Partition, log: UndoLog, removal: Removal) -> bool:
    """A removal can wait only if it changes no queue, and so has the same effect later."""
    if not (log.has_removals or log.needs_records_below(_end_of(removal))):
        return False
    if isinstance(removal, c.Trim):
        return not removal.is_purge and _trims_only_finished(machine, removal)
    return removal.is_retention and _compacts_only_finished(machine, removal)


def _compacts_only_finished(machine: Partition, compact: c.Compact) -> bool:
    base = compact.base_offset
    stored = compact.bits & machine.stored_bits(base, compact.bits.bit_length())
    if any(queue.settled.unsettled(base, stored) for queue in machine.queues):
        return False
    return machine.removable(base, stored, is_retention=True) == stored


def _trims_only_finished(machine: Partition, trim: c.Trim) -> bool:
    if _end_of(trim) > machine.stable_offset or machine.redrives.departing is not None:
        return False
    letters = machine.queues.dead_letter_offsets(machine.machine_version, with_kept=True)
    ranges = [(machine.first_offset, trim.first_offset), *(hole[:2] for hole in trim.holes)]
    if any(letters.count(first, end) for first, end in ranges):
        return False
    return all(queue.settled.holds_range(*one) for queue in machine.queues for one in ranges)


def _end_of(removal: Removal) -> int:
    if isinstance(removal, c.Trim):
        return max([removal.first_offset, *(hole.next_offset for hole in removal.holes)])
    return removal.base_offset + removal.bits.bit_length()


def _is_indifferent(machine: Partition, log: UndoLog, command: c.Command) -> bool:
    """Returns whether the command has the same result before and after the deferred removals."""
    if machine.compacted.is_full:  # They make room in it.
        return False
    match command:
        case c.Append():
            return not command.entries
        case c.CommitPositions():
            return not any(commit.cause for commit in command.commits)
        case c.AssignPartition():
            return machine.positions.get(command.subscription_id) is not None
        case c.OpenQueue():
            removals = (removal for period in log.periods for removal in period.removals)
            return command.position >= max(map(_end_of, removals))
        case c.ChangeGroup():
            return all(map(_is_plain_step, GroupChange.FromString(command.data).steps))
    return isinstance(command, _INDIFFERENT)


def _is_plain_step(step: GroupStep) -> bool:
    is_plain_read = step.kind == step.KIND_READ_NEW and not step.HasField("min_idle_ms")
    return is_plain_read or step.kind == step.KIND_ACK


def _apply_removals(machine: Partition, period: Period) -> _Effects:
    effects = list[c.Effect]()
    for removal in period.removals:
        if isinstance(removal, c.Trim):
            _, removed = trimming.trim(machine, removal)
        else:
            _, removed = trimming.compact(machine, removal)
        effects += removed
    period.removals = []
    return tuple(effects)
