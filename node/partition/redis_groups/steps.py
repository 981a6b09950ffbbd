"""Applies ChangeGroup, a batch of Redis commands for one consumer group.

Each command, such as XACK or XGROUP SETID, is a *step*. The group is a queue with a StreamGroup
attached. reads.py and claims.py apply the reads and the claims, and this module the other steps.

A *pending* entry was delivered but not acknowledged. It is *held* while it serves as the lease on
its record, and *staged* while an open transaction has acknowledged it. A *postponed* step has no
effect, and is proposed again. A group `is_shared` if others than Redis clients use its queue.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster import features
from node.partition.accounts.account import Cause
from node.partition.accounts.balance import start_queue_account
from node.partition.accounts.removals import QueueRemoval, removing
from node.partition.commands import CommandRefused, Effect, GroupChanged, Reason, Reply
from node.partition.offset_bits import range_bits
from node.partition.partition import Partition
from node.partition.queues import resetting
from node.partition.redis_groups import claims, references
from node.partition.redis_groups.chunk import CHUNK_OFFSETS
from node.partition.redis_groups.context import StepContext
from node.partition.redis_groups.group import StreamGroup
from node.partition.redis_groups.ids import id_of, ids_of
from node.partition.redis_groups.reads import NewEntries, read_history
from node.partition.redis_streams.ids import DeleteOutcome
from node.partition.redis_streams.removal import delete_entries
from node.v1 import pending_pb2 as pb

_Step = pb.GroupStep
# The replies of XACKDEL for each id.
_NOT_PENDING = -1
_DELETED = 1
_STILL_REFERENCED = 2
_UNKNOWN_QUEUE = CommandRefused(Reason.BAD_REQUEST, "the partition does not know the subscription")
_SETTLING = (_Step.KIND_ACK, _Step.KIND_ACK_DELETE, _Step.KIND_NACK)


def change_group(machine: Partition, data: bytes) -> tuple[Reply, tuple[Effect, ...]]:
    """Returns a StepResult for each step. A repeated step gets its first result."""
    change = pb.GroupChange.FromString(data)
    if (queue := machine.queues.get(change.subscription_id)) is None:
        return _UNKNOWN_QUEUE, ()
    group = queue.group = queue.group or StreamGroup(queue.settled)
    queue.has_changed = True
    context = StepContext(machine, queue, group, change.failed_attempts_max)
    new_entries = NewEntries(context, change) if change.HasField("window") else None
    results = []
    effects = list[Effect]()
    for step in change.steps:
        if (result := group.recent.result_of(step)) is None:
            result = pb.StepResult()
            if group.pending.staged and step.kind in _SETTLING and _is_staged(group, step):
                result.is_postponed = True
            elif step.kind == _Step.KIND_READ_NEW:
                assert new_entries is not None, "a read without a window"
                new_entries.read(step, result)
            elif step.kind == _Step.KIND_ACK_DELETE:
                effects += _ack_delete(context, step, result, references.needed_from(change))
            else:
                _APPLIERS[step.kind](context, step, result)
            if not result.is_postponed:
                group.recent.add(step, result, machine.log_time_ms)
        results.append(result)
    return GroupChanged(tuple(results)), tuple(effects)


def _is_staged(group: StreamGroup, step: pb.GroupStep) -> bool:
    entries = map(group.pending.get, ids_of(step.entries))
    return any(entry is not None and group.pending.is_staged(entry.offset) for entry in entries)


def _create(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    """Applies XGROUP CREATE, which succeeds only once. The queue was opened at about this
    position, and stays where it is if a reader has been faster."""
    group = context.group
    queue = context.queue
    if group.is_created:
        return
    group.is_created = True
    result.count = 1
    has_had_rows = queue.next_id > 1  # leases or waiting rows
    if has_had_rows and not _is_only_classified(context, step):
        return  # Other consumers have been served.
    if group.last_id is not None:  # A Redis client has already read or moved the group.
        group.is_shared = False
        return
    if queue.cursor != context.machine.live_offset(step.position):
        resetting.seek(queue, _position(context, step))
        start_queue_account(context.machine, queue)  # The group begins only here.
    _set_counters(group, step)


def _is_only_classified(context: StepContext, step: pb.GroupStep) -> bool:
    """Returns whether all that the cursor has passed still waits for its first delivery."""
    machine = context.machine
    queue = context.queue
    if machine.machine_version < features.CLASSIFIED_GROUPS:
        return False
    has_had_sessions = queue.next_session > 1
    if has_had_sessions or context.group.last_id is not None:
        return False
    first = min(_position(context, step), queue.cursor)
    return queue.waiting_records == machine.count_records(first, queue.cursor)


def _set_id(context: StepContext, step: pb.GroupStep, _result: pb.StepResult) -> None:
    removal = QueueRemoval(context.machine, context.queue)
    removal.count_move(Cause.SEEK, move_group(context, step))


def move_group(context: StepContext, step: pb.GroupStep) -> int:
    """Seeks the queue, and returns how many records it has skipped. Entries stay pending, and those
    below the position keep their records."""
    machine = context.machine
    queue = context.queue
    pending = context.group.pending
    position = _position(context, step)
    passed = resetting.seek(queue, position, is_for_group=True)
    # The seek has settled everything below the position. Redo that without the pending entries.
    queue.settled.move(0)
    rebuilt_end = 0
    for chunk in pending.chunks(machine.first_offset, position):
        base = chunk.base
        count = min(CHUNK_OFFSETS, position - chunk.base)
        held = chunk.bits & machine.stored_bits(base, count)
        pending.set_held(chunk, chunk.held | held)
        if rebuilt_end < base:
            queue.settled.add_range(rebuilt_end, base)
        queue.settled.add(base, range_bits(0, count) ^ held)
        rebuilt_end = base + count
    queue.settled.add_range(rebuilt_end, position)
    _set_counters(context.group, step)
    return max(0, passed - pending.held)


def _position(context: StepContext, step: pb.GroupStep) -> int:
    return context.machine.live_offset(min(step.position, context.machine.stable_offset))


def _set_counters(group: StreamGroup, step: pb.GroupStep) -> None:
    group.last_id = id_of(step.id)
    group.is_shared = False
    group.entries_read = step.entries_read if step.HasField("entries_read") else None


def _create_consumer(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    if context.group.consumers.get(step.consumer) is None and context.touch_consumer(step, result):
        result.count = 1


def _delete_consumer(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    """As in Redis, the consumer's pending entries are never delivered again."""
    group = context.group
    if (consumer := group.consumers.get(step.consumer)) is not None:
        with removing(context.machine, context.queue, Cause.CANCELLATION):
            result.count = group.pending.remove_consumer(consumer.number)
        group.consumers.remove(consumer)


def _ack(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    pending = context.group.pending
    held_before = pending.held
    result.count = pending.remove_ids(step.entries.ms, step.entries.seq)
    context.queue.count_acknowledged(result.count, held_before - pending.held)


def _ack_delete(
    context: StepContext, step: pb.GroupStep, result: pb.StepResult, needed_from: int
) -> tuple[Effect, ...]:
    """Applies XACKDEL, which acknowledges entries and deletes them from the stream."""
    machine = context.machine
    pending = context.group.pending
    queues = machine.queues
    deleted: dict[int, tuple[int, int]] = {}  # the offset and id, by index in the step
    for index, entry_id in enumerate(ids_of(step.entries)):
        if (entry := pending.get(entry_id)) is None:
            result.outcomes.append(_NOT_PENDING)
            continue
        pending.remove_range(entry.offset, entry.offset + 1)
        context.queue.count_acknowledged(1, entry.holds)
        offset = entry.offset if context.is_stored(entry.offset) else None
        if step.mode == _Step.MODE_ACKED and references.is_referenced(
            queues, offset, entry_id, needed_from
        ):
            result.outcomes.append(_STILL_REFERENCED)
            continue
        if step.mode == _Step.MODE_DELETE_REFERENCES:
            references.drop_id(queues, entry_id, machine.wall_time_ms)
        if offset is not None:
            deleted[index] = offset, entry_id
        result.outcomes.append(_DELETED)
    outcomes, effects = delete_entries(machine, deleted.values())
    for index, outcome in zip(deleted, outcomes, strict=True):
        if outcome is DeleteOutcome.REFERENCED:  # Another queue is moving it as a dead letter.
            result.outcomes[index] = _STILL_REFERENCED
    return effects


_APPLIERS: dict[int, Callable[[StepContext, pb.GroupStep, pb.StepResult], None]] = {
    _Step.KIND_CREATE: _create,
    _Step.KIND_SET_ID: _set_id,
    _Step.KIND_CREATE_CONSUMER: _create_consumer,
    _Step.KIND_DELETE_CONSUMER: _delete_consumer,
    _Step.KIND_READ_HISTORY: read_history,
    _Step.KIND_ACK: _ack,
    _Step.KIND_NACK: claims.nack,
    _Step.KIND_CLAIM: claims.claim,
    _Step.KIND_AUTO_CLAIM: claims.auto_claim,
    _Step.KIND_RELEASE: claims.release,
}
