"""Applies the commands of queue and stream subscriptions.

The tables of queues and positions make the changes. These functions also count skipped and removed
records in the subscriptions' accounts.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from operator import attrgetter

from cluster import features
from node.partition import commands as c
from node.partition import stream_skips
from node.partition.accounts import balance, removals
from node.partition.accounts.account import Cause
from node.partition.commands.mirrors import is_mirrors_own
from node.partition.offset_bits import bits_at, offsets_of, ranges_of
from node.partition.partition import Partition
from node.partition.queues import dead_letter_steps, resetting, withdrawals
from node.partition.queues.queue import Queue
from node.partition.queues.redrives import DepartingLetters
from node.partition.queues.rows import among, overlap
from node.partition.queues.update import QueueUpdate, SettlementOutcome
from node.partition.queues.update_applier import UpdateApplier

_UNKNOWN_QUEUE = c.CommandRefused(
    c.Reason.BAD_REQUEST, "the partition does not know the subscription"
)


def deliver(machine: Partition, command: c.Deliver) -> c.Reply:
    """Applies the leader's changes to each queue. A deleted queue gets empty outcomes."""
    outcomes_by_update = []
    for update in command.updates:
        if (queue := machine.queues.numbered(update.queue)) is None:
            outcomes_by_update.append(b"")
        else:
            is_held = machine.redrives.departing and machine.redrives.holds(queue.subscription_id)
            allowed = _without_schedule(update) if is_held else update
            applier = UpdateApplier(queue, allowed, machine.log_time_ms, machine.wall_time_ms)
            outcomes_by_update.append(applier.apply(machine.stable_offset))
            if applier.evicted_records:
                machine.mqtt.count_dropped(queue.subscription_id, applier.evicted_records)
    return c.Delivered(tuple(outcomes_by_update))


def _without_schedule(update: QueueUpdate) -> QueueUpdate:
    """Leaves out all that takes waiting records. The leader may have planned it before a move."""
    return replace(update, granted=(), selected=(), ahead=None, sorted=(), dropped=(), evicted=())


def open_queue(machine: Partition, index: int, command: c.OpenQueue) -> c.Reply:
    position = _clamp_position(machine, command.position)
    owner = command.exclusive_session(machine.machine_version)
    limit = c.QUEUES_MAX if machine.machine_version >= features.MANY_QUEUES else c.OLD_QUEUES_MAX
    reply = machine.queues.open(
        command.subscription_id, position, owner, index=index, count_max=limit
    )
    queue = machine.queues.get(command.subscription_id)
    if queue is not None and queue.account is None:
        balance.start_queue_account(machine, queue)
    return reply


def seek(machine: Partition, command: c.SeekQueue) -> c.Reply:
    queue = machine.queues.get(command.subscription_id)
    if queue is None:
        return _UNKNOWN_QUEUE
    position = _clamp_position(machine, command.position)
    removal = removals.QueueRemoval(machine, queue)
    held_by_mqtt = machine.mqtt.unsettled_records(queue, position)
    skipped = resetting.seek(queue, position)
    if is_mirrors_own(command):
        removal.count_consumed()
    else:
        removal.count_move(Cause.PURGE if command.is_purge else Cause.SEEK, skipped + held_by_mqtt)
    return c.QueueSought(position, skipped)


def purge(machine: Partition, command: c.PurgeQueue) -> c.Reply:
    queue = machine.queues.get(command.subscription_id)
    if queue is None:
        return _UNKNOWN_QUEUE
    position = _clamp_position(machine, command.position)
    pending = queue.pending_records(machine.stable_offset)
    if command.letters_below and machine.machine_version >= features.OWED_LETTERS:
        return c.QueueSought(position, _purge_letters(machine, queue, command.letters_below))
    with removals.removing(machine, queue, Cause.PURGE):
        if command.spares_leases and machine.machine_version >= features.DECLARED_QUEUES:
            withdrawals.purge_ready(queue, position)
        else:
            withdrawals.purge(queue, position)
    return c.QueueSought(position, pending - queue.pending_records(machine.stable_offset))


def _purge_letters(machine: Partition, queue: Queue, end_number: int) -> int:
    kept = dead_letter_steps.remove_letters(
        queue, attrgetter("bits"), Cause.PURGE, machine.wall_time_ms
    )
    with removals.removing(machine, queue, Cause.PURGE):
        return kept + dead_letter_steps.discard_dead_letters(queue, end_number)


def redrive(machine: Partition, command: c.Redrive | c.EndRedrive) -> c.Reply:
    """Begins or ends the return of dead letters to their queue (see queues/redrives.py).

    From machine version 7 on, this partition's own queues stop delivering those that have departed.
    """
    redrives = machine.redrives
    if isinstance(command, c.Redrive) and command.kept_by:
        return _begin_kept_redrive(machine, command)
    if isinstance(command, c.EndRedrive) and redrives.departing and redrives.departing.kept_by:
        return _end_kept_redrive(machine, command, redrives.departing)
    if isinstance(command, c.Redrive) and machine.compacted:
        removed = machine.compacted.bits(command.base_offset, command.bits.bit_length())
        command = replace(command, bits=command.bits & ~removed)
    letters = command if isinstance(command, c.Redrive) else redrives.departing
    base_offset, bits = (letters.base_offset, letters.bits) if letters else (0, 0)
    present_before = redrives.departed.unsettled(base_offset, bits)
    if isinstance(command, c.Redrive):
        reply = redrives.begin(command, next_offset=machine.stable_offset)
    else:
        reply = redrives.end(command)
    present_after = redrives.departed.unsettled(base_offset, present_before)
    departed = present_before ^ present_after
    if departed and machine.machine_version >= features.LEASE_OPTIONS:
        # Letters depart before an EndRedrive only if the Redrive deletes them.
        cause = Cause.PURGE if isinstance(command, c.Redrive) else Cause.REDRIVE
        removals.note_deletion(machine, cause, list(ranges_of(base_offset, departed)))
        _settle_departed(machine, machine.queues, base_offset, departed, cause)
    return reply


def _begin_kept_redrive(machine: Partition, command: c.Redrive) -> c.Reply:
    queue = machine.queues.get(command.kept_by)
    if queue is None:
        bits = 0
    elif command.are_unsettled:
        stored = machine.stored_bits(command.base_offset, command.bits.bit_length())
        bits = queue.settled.unsettled(command.base_offset, command.bits & stored)
        if command.moves_backlog:
            bits = _waiting_among(queue, command.base_offset, bits)
        command = replace(command, bits=bits)
    else:
        bits = queue.letters_among(command.base_offset, command.bits)
    is_free = machine.redrives.departing is None
    reply = machine.redrives.begin(replace(command, bits=bits), next_offset=machine.stable_offset)
    if is_free and isinstance(reply, c.Redriven) and not command.subscription_id:
        _remove_letters(machine, command, Cause.PURGE)
    return reply


def _waiting_among(queue: Queue, base_offset: int, bits: int) -> int:
    """Returns those of the unsettled records that are not leased, given up or cancelled."""
    offsets = tuple(offsets_of(base_offset, bits))
    waiting = {n: None for n in offsets if n >= queue.cursor and n not in queue.cancelled}
    if offsets and offsets[0] < queue.cursor:
        for row in queue.waiting.values():
            among(row, offsets, waiting)
    return bits_at([offset - base_offset for offset in waiting], bits.bit_length())


def _end_kept_redrive(
    machine: Partition, command: c.EndRedrive, letters: DepartingLetters
) -> c.Reply:
    reply = machine.redrives.end(command)
    if command.have_arrived and machine.redrives.departing is None:
        _remove_letters(machine, letters, Cause.REDRIVE)
    if letters.moves_backlog and (queue := machine.queues.get(letters.kept_by)) is not None:
        queue.context.transaction_changes.add(queue.number)  # Its leader may lease again.
    return reply


def _remove_letters(
    machine: Partition, letters: c.Redrive | DepartingLetters, cause: Cause
) -> None:
    """Removes records from the queue in which they wait."""
    if (queue := machine.queues.get(letters.kept_by)) is None:
        return
    if letters.are_unsettled:
        _settle_departed(machine, [queue], letters.base_offset, letters.bits, cause)
    else:
        select = partial(overlap, base=letters.base_offset, bits=letters.bits)
        dead_letter_steps.remove_letters(
            queue, select, cause, machine.wall_time_ms, includes_pending=True
        )


def refuse_transfer(machine: Partition, command: c.RefuseTransfer) -> c.Noted:
    machine.origins.refuse(
        c.DeadLetterOrigin(
            command.topic_id, command.partition, command.subscription_id, command.number
        )
    )
    return c.Noted()


def _settle_departed(
    machine: Partition, queues: Iterable[Queue], base_offset: int, bits: int, cause: Cause
) -> None:
    """Removes records from the backlogs of queues. Bit i stands for `base_offset` + i."""
    offsets = offsets_of(base_offset, bits)
    ranges = list(ranges_of(base_offset, bits))
    for queue in queues:
        with removals.removing(machine, queue, cause, ranges):
            withdrawals.remove_departed(queue, offsets, next_offset=machine.stable_offset)


def cancel(machine: Partition, command: c.CancelRecords) -> c.Reply:
    queue = machine.queues.get(command.subscription_id)
    if queue is None:
        return _UNKNOWN_QUEUE
    is_limited = machine.machine_version < features.SCATTERED_REMOVALS
    if is_limited and len(queue.cancelled) + len(command.offsets) > c.OLD_CANCELLED_MAX:
        return c.CommandRefused(
            c.Reason.QUOTA,
            f"{len(queue.cancelled)} records are cancelled before their turn came, of"
            f" {c.OLD_CANCELLED_MAX} that can be until all nodes are upgraded",
            limit=("cancelled_records_per_queue", c.OLD_CANCELLED_MAX),
        )
    removal = removals.QueueRemoval(machine, queue)
    outcomes = withdrawals.cancel(queue, command.offsets, next_offset=machine.stable_offset)
    if not is_limited:
        queue.skip_cancelled()
    results = zip(command.offsets, outcomes, strict=True)
    cancelled_ranges = (
        (offset, offset + 1) for offset, outcome in results if outcome == SettlementOutcome.SETTLED
    )
    removal.count(Cause.CANCELLATION, cancelled_ranges)
    return c.RecordsCancelled(outcomes)


def mark_idle(machine: Partition, command: c.MarkIdle) -> c.Noted:
    """Records since when a queue has been idle, or that it is in use again."""
    if command.is_idle and machine.queues.numbered(command.queue) is not None:
        machine.idle_marks.put(command.queue, machine.log_time_ms - command.idle_ms)
    else:
        machine.idle_marks.remove(command.queue)
    return c.Noted()


def _clamp_position(machine: Partition, position: int) -> int:
    return machine.live_offset(min(position, machine.stable_offset))


def drop_subscriptions(machine: Partition, subscription_ids: tuple[str, ...]) -> c.PositionsDropped:
    dropped = machine.positions.drop(subscription_ids)
    machine.origins.drop(subscription_ids)
    machine.failures.drop(subscription_ids)
    for subscription_id in subscription_ids:
        machine.accounts.drop(subscription_id)
    dropped += sum(map(machine.queues.drop, subscription_ids))
    machine.idle_marks.retain(machine.queues.numbered)
    return c.PositionsDropped(dropped)


def commit_positions(machine: Partition, command: c.CommitPositions) -> c.PositionsCommitted:
    results = []
    for commit in command.commits:
        before = balance.stable_position(machine, commit.subscription_id)
        previous = machine.positions.get(commit.subscription_id)
        result = machine.positions.commit(
            commit,
            next_offset=machine.next_offset,
            log_time_ms=machine.log_time_ms,
            count_max=machine.positions_max,
        )
        if not commit.cause:
            current = machine.positions.get(commit.subscription_id)
            removals.count_consumption(machine, previous, current)
        is_ordinary = machine.first_offset < before <= commit.position and not commit.cause
        if not is_ordinary:  # An ordinary commit is counted later.
            removals.count_stream_move(machine, commit.subscription_id, before, commit.cause)
        if isinstance(result, c.PositionCommitted):
            result = stream_skips.follow_commit(machine, commit, result)
        results.append(result)
    return c.PositionsCommitted(tuple(results))


def assign_partition(machine: Partition, command: c.AssignPartition) -> c.Reply:
    reply = machine.positions.assign(
        command,
        first_offset=machine.first_offset,
        log_time_ms=machine.log_time_ms,
        count_max=machine.positions_max,
    )
    balance.start_stream_account(machine, command.subscription_id)
    return reply
