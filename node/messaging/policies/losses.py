"""Counts what stricter limits would remove from one partition or exclusive queue."""

from __future__ import annotations

from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.offset_bits import run_bits
from node.partition.queues.queue import Queue
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.topic_settings import settings_of_number
from node.store.replica.local import LocalReplica
from node.store.replica.store import PartitionStore
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo


def topic_losses(
    catalog: TopicCatalog, local: LocalReplica, limits: pb.PolicySettings
) -> pb.ResourceImpact:
    """Raises NotLeader or CorruptRow."""
    store, machine = local.store, local.store.machine
    ends: dict[str, int] = {}  # the first offset that each setting keeps
    if limits.retention_ms:
        end = store.offset_appended_at(store.stamp().wall_time_ms - limits.retention_ms)
        settings = settings_of_number(catalog, local.topic)
        if settings is not None and settings.retention_keeps_backlog:
            end = min([end, *(queue.done_below for queue in machine.queues)])
        ends["retention_ms"] = end
    if limits.retention_bytes:
        ends["retention_bytes"] = store.first_offset_within(limits.retention_bytes)
    ends = {name: end for name, end in ends.items() if _live(store, machine.first_offset, end)}
    end = max(ends.values(), default=machine.first_offset)
    return pb.ResourceImpact(
        settings=ends,
        deleted_messages=_live(store, machine.first_offset, end),
        deleted_bytes=max(0, store.stored_bytes() - store.stored_bytes(end)),
    )


def queue_losses(
    local: LocalReplica, leader: QueueLeader, asked: PartitionImpactRequest
) -> pb.ResourceImpact:
    """Sizes assume that all stored records are equally large. Raises NotLeader or CorruptRow."""
    store, queue, limits = local.store, leader.queue, asked.limits
    first = max(queue.done_below, store.machine.first_offset)
    size = store.stored_bytes(first) / max(1, _live(store, first, store.machine.next_offset))
    ready, expired = leader.scheduler.ready_records, 0
    if limits.HasField("message_ttl_ms"):
        end = store.offset_appended_at(store.stamp().wall_time_ms - limits.message_ttl_ms + 1)
        expired = min(ready, _unleased_below(store, queue, end))
    losses = _losses(asked, ready, expired, size)
    if asked.drops_dead_letters and queue.dead_letter_records:
        losses.settings.append("dead_letter_exchange")
        losses.deleted_messages += queue.dead_letter_records
        losses.deleted_bytes += round(queue.dead_letter_records * size)
    if limits.HasField("idle_expiry_ms") and not (queue.sessions or leader.supply.watchers):
        _add_expiry(losses, queue.pending_records(store.machine.stable_offset), size)
    return losses


def exclusive_losses(info: QueueInfo, asked: PartitionImpactRequest) -> pb.ResourceImpact:
    """Knows neither ages nor sizes, so it assumes that such a limit removes every message."""
    limits, ready = asked.limits, info.ready_messages
    losses = _losses(asked, ready, ready if limits.HasField("message_ttl_ms") else 0, 0)
    losses.is_incomplete = not info.HasField("ready_messages")
    if limits.HasField("idle_expiry_ms") and not (info.consumers or losses.is_incomplete):
        _add_expiry(losses, ready + info.delayed_messages, 0)
    return losses


def _add_expiry(losses: pb.ResourceImpact, messages: int, size: float) -> None:
    """An expiring queue takes along all messages that have not left it as dead letters."""
    losses.settings.append("idle_expiry_ms")
    losses.expires = True
    losses.deleted_messages = max(losses.deleted_messages, messages - losses.dead_lettered_messages)
    losses.deleted_bytes = round(losses.deleted_messages * size)


def _losses(
    asked: PartitionImpactRequest, ready: int, expired: int, size: float
) -> pb.ResourceImpact:
    limits, left = asked.limits, ready - expired
    counts = {"message_ttl_ms": expired}
    if limits.HasField("length_max"):
        counts["length_max"] = max(0, left - limits.length_max)
    if limits.HasField("length_bytes_max"):
        fitting = int(limits.length_bytes_max / size) if size else 0
        counts["length_bytes_max"] = max(0, left - fitting)
    excess = max(counts.get("length_max", 0), counts.get("length_bytes_max", 0))
    kept = expired * asked.keeps_expired + excess * asked.keeps_excess
    deleted = expired + excess - kept
    return pb.ResourceImpact(
        settings=[name for name, count in counts.items() if count],
        deleted_messages=deleted,
        deleted_bytes=round(deleted * size),
        dead_lettered_messages=kept,
    )


def _unleased_below(store: PartitionStore, queue: Queue, end: int) -> int:
    """Leaves out delayed records, whose time to live has not begun."""
    waiting = sum(
        (row.bits & run_bits(0, min(end - row.base_offset, row.bits.bit_length()))).bit_count()
        for row in queue.waiting.values()
        if row.base_offset < end and (not row.due_at_ms or row.history.delivery_count)
    )
    return waiting + _live(store, queue.cursor, end)


def _live(store: PartitionStore, first: int, end: int) -> int:
    """Returns how many of these offsets still have their records."""
    if end <= first:
        return 0
    machine = store.machine
    in_holes = machine.holes.above(first)[0] - machine.holes.above(end)[0]
    return max(0, end - first - in_holes - machine.compacted.count(first, end))
