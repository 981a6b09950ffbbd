"""Gives a mirror's copy of a Redis stream the counters, deletions and groups of its source.

No command of a client could set all of these.
"""

from __future__ import annotations

from node.partition.accounts.account import Cause
from node.partition.accounts.balance import start_queue_account
from node.partition.accounts.removals import QueueRemoval
from node.partition.commands import Effect
from node.partition.consuming import drop_subscriptions
from node.partition.partition import Partition
from node.partition.redis_groups.chunk import NO_CONSUMER, Pending
from node.partition.redis_groups.consumers import Consumer
from node.partition.redis_groups.context import StepContext
from node.partition.redis_groups.group import StreamGroup
from node.partition.redis_groups.ids import id_message
from node.partition.redis_groups.steps import move_group
from node.partition.redis_streams.aborts import entries_added
from node.partition.redis_streams.ids import SEQUENCE_MAX, unpack_id
from node.partition.redis_streams.removal import remove_ranges
from node.v1.pending_pb2 import GroupStep
from node.v1.stream_copy_pb2 import GroupCopy, PendingCopy, StreamCopy

# The changes of this writer are numbered without gaps, so one that was planned for an earlier state
# of the copy counts as a repeat.
COPY_WRITER = 1


def apply_copy(machine: Partition, copy: StreamCopy) -> tuple[Effect, ...]:
    removed = list(zip(copy.removed[::2], copy.removed[1::2], strict=True))
    effects = remove_ranges(machine, removed, Cause.RETENTION)
    if copy.HasField("head"):
        table = machine.entries
        head = copy.head
        table.last_id, table.max_deleted_id = map(unpack_id, (head.last_id, head.max_deleted_id))
        table.added_shift += head.entries_added - entries_added(machine)
        if head.deadline_ms != table.expiry.deadline_ms:
            table.expiry.change(head.deadline_ms, 0)
        machine.idempotence.configure(head.idempotence_duration_s, head.idempotence_size_max)
    machine.mirror.missed_records += copy.missed_entries
    if copy.dropped_subscription_ids:
        drop_subscriptions(machine, tuple(copy.dropped_subscription_ids))
    if copy.HasField("group"):
        copy_group(machine, copy.group)
    return effects


def copy_group(machine: Partition, copy: GroupCopy) -> None:
    """Gives a group the consumers, pending entries and position of its source. What exceeds a limit
    is left out, and the mirror reports that."""
    machine.queues.open(copy.subscription_id, machine.live_offset(0), index=machine.applied_index)
    if (queue := machine.queues.get(copy.subscription_id)) is None:
        return
    if queue.account is None:
        start_queue_account(machine, queue)
    removal = QueueRemoval(machine, queue)
    group = queue.group = queue.group or StreamGroup(queue.settled)
    queue.has_changed = True
    group.is_created = True
    pending = group.pending
    consumers = group.consumers
    for offset in copy.settled_offsets:
        pending.remove_range(offset, offset + 1)
    if copy.pending:
        # A deleted entry has any free offset, so removed rows could be out of order with it.
        for chunk in pending.chunks(copy.pending[0].offset, copy.pending[-1].offset + 1):
            chunk.drop_removed_rows()
    for entry in copy.pending:
        _put_pending(group, entry)
    for name in copy.removed_consumers:
        consumer = consumers.get(name)
        if consumer and consumer.number not in pending.by_consumer:
            consumers.remove(consumer)
    for source in copy.consumers:
        if (consumer := _consumer(group, source.name, source.seen_at_ms)) is not None:
            consumers.put(
                Consumer(consumer.number, source.seen_at_ms, source.active_at_ms, source.name)
            )
    step = GroupStep(id=id_message(unpack_id(copy.last_id)), position=copy.position)
    if copy.HasField("entries_read"):
        step.entries_read = copy.entries_read
    # This also decides which of the pending entries hold their records.
    move_group(StepContext(machine, queue, group), step)
    removal.count_consumed()


def _put_pending(group: StreamGroup, entry: PendingCopy) -> None:
    if entry.delivered_at_ms < 0:
        owner = NO_CONSUMER
        stamp = group.release_stamp()
    elif (consumer := _consumer(group, entry.consumer, entry.delivered_at_ms)) is not None:
        owner = consumer.number
        stamp = group.stamp(entry.delivered_at_ms)
    else:
        return
    ms, seq = divmod(unpack_id(entry.id), SEQUENCE_MAX + 1)
    group.pending.put(Pending(entry.offset, ms, seq, owner, stamp, entry.deliveries, 0))


def _consumer(group: StreamGroup, name: bytes, seen_at_ms: int) -> Consumer | None:
    known = group.consumers.get(name)
    return known or group.consumers.see(name, seen_at_ms, lambda: group.pending.by_consumer)
