"""Gives a mirror's copy of a stream what its Redis source has, which no client's command could."""

from __future__ import annotations

from node.partition.accounts.account import Cause
from node.partition.commands import Effect
from node.partition.consuming import drop_subscriptions
from node.partition.partition import Partition
from node.partition.redis_groups.copying import copy_group
from node.partition.redis_streams.aborts import entries_added
from node.partition.redis_streams.ids import unpack_id
from node.partition.redis_streams.removal import remove_ranges
from node.v1.stream_copy_pb2 import StreamCopy

# The changes of this writer are numbered without gaps, so one that was planned for an earlier state
# of the copy counts as a repeat.
COPY_WRITER = 1


def apply_copy(machine: Partition, copy: StreamCopy) -> tuple[Effect, ...]:
    removed = list(zip(copy.removed[::2], copy.removed[1::2], strict=True))
    effects = remove_ranges(machine, removed, Cause.RETENTION)
    if copy.HasField("head"):
        table, head = machine.entries, copy.head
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
