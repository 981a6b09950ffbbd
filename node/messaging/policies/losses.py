"""Counts what stricter limits would remove from one partition or exclusive queue.

These functions answer the questions of impact.py, and change nothing. A request has only the limits
that become stricter. Each result names the settings that would remove something.

A queue has not yet read the records from its `cursor` on. The unsettled records below the cursor
are in *rows*, either `waiting` for a delivery or leased to a consumer. A row's `bits` has one bit
for each of its records.
"""

from __future__ import annotations

import asyncio
from fractions import Fraction
from itertools import islice
from typing import NamedTuple

from node.base.records.ingest import FEATURES
from node.base.work.steps import slices
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.scheduling.delay import wall_times_ms
from node.messaging.policies.body_sizes import live_records, mean_body_size
from node.partition.mqtt_session import OFFLINE
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row, Waiting, below
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.read_only import stored_id
from node.store.metadata.topics.topic_settings import settings_of_number
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_columns, row_features
from node.store.replica.store import PartitionStore
from node.v1.command_pb2 import Columns
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo

DEADLINE = "deadline"  # stands for the expiry of a message, stream or session among the settings
_ROWS_PER_STEP = 2_000
_BATCHES_PER_STEP = 256
_RECORDS_PER_STEP = 10_000
_STEPS_MAX = 40


def topic_losses(
    catalog: TopicCatalog, local: LocalReplica, limits: pb.PolicySettings
) -> pb.ResourceImpact:
    """Counts the records beyond a new retention. Raises NotLeader or CorruptRow."""
    store = local.store
    machine = local.store.machine
    ends: dict[str, int] = {}  # the first offset that each setting keeps
    if limits.retention_ms:
        end = store.offset_appended_at(store.stamp().wall_time_ms - limits.retention_ms)
        settings = settings_of_number(catalog, local.topic)
        if settings is not None and settings.retention_keeps_backlog:
            end = min([end, *(queue.done_below for queue in machine.queues)])
        ends["retention_ms"] = end
    if limits.retention_bytes:
        ends["retention_bytes"] = store.first_offset_within(limits.retention_bytes)
    ends = {
        name: end for name, end in ends.items() if live_records(store, machine.first_offset, end)
    }
    end = max(ends.values(), default=machine.first_offset)
    return pb.ResourceImpact(
        settings=ends,
        deleted_messages=live_records(store, machine.first_offset, end),
        deleted_bytes=max(0, store.stored_bytes() - store.stored_bytes(end)),
    )


async def queue_losses(
    local: LocalReplica, leader: QueueLeader, request: PartitionImpactRequest
) -> pb.ResourceImpact:
    """Counts what an active queue would lose. Sizes assume that all stored records are equally
    large. Raises NotLeader or CorruptRow."""
    store = local.store
    queue = leader.queue
    limits = request.limits
    body_size = await _body_size(store, queue, limits)
    mean_size = _mean_size(store, queue)
    ready = leader.scheduler.ready_records
    expired = 0
    if limits.HasField("message_ttl_ms"):
        end = store.offset_appended_at(store.stamp().wall_time_ms - limits.message_ttl_ms + 1)
        expired = min(ready, _unleased_below(store, queue, end))
    losses = _losses(request, ready, expired, mean_size, body_size)
    if request.drops_dead_letters:
        _add_dead_letters(losses, queue, mean_size)
    if limits.HasField("idle_expiry_ms") and not (queue.sessions or leader.supply.watchers):
        _add_expiry(losses, queue.pending_records(store.machine.stable_offset), mean_size)
    return losses


def stream_deadline_losses(local: LocalReplica) -> pb.ResourceImpact | None:
    """Returns None unless the partition is a Redis stream whose deadline has passed."""
    store = local.store
    machine = local.store.machine
    if not 0 < machine.entries.expiry.committed_ms <= store.stamp().wall_time_ms:
        return None
    return pb.ResourceImpact(
        settings=[DEADLINE],
        deleted_messages=live_records(store, machine.first_offset, machine.next_offset),
        deleted_bytes=store.stored_bytes(),
    )


class _RecordCounts(NamedTuple):
    aged: int  # expired by the new TTL
    overdue: int  # expired only by their own deadline
    delayed: int  # Their TTL has not begun.


async def passive_queue_losses(
    catalog: TopicCatalog, local: LocalReplica, request: PartitionImpactRequest
) -> pb.ResourceImpact:
    """Works like `queue_losses` for a hidden or read-only queue, whose leases will all end."""
    store = local.store
    machine = local.store.machine
    limits = request.limits
    if (queue := machine.queues.get(stored_id(catalog, local, request.subscription_id))) is None:
        return pb.ResourceImpact()
    body_size = await _body_size(store, queue, limits)
    now_ms = store.stamp().wall_time_ms
    ttl_end = 0  # The records below this offset are older than the new TTL.
    if limits.HasField("message_ttl_ms"):
        ttl_end = store.offset_appended_at(now_ms - limits.message_ttl_ms + 1)
    mean_size = _mean_size(store, queue)
    pending = queue.pending_records(machine.stable_offset)
    aged = live_records(store, queue.cursor, ttl_end)
    in_rows = await _count_rows(queue, ttl_end, now_ms)
    aged += in_rows.aged
    overdue = 0
    is_partial = False
    if request.counts_deadlines:
        unread, is_partial = await _overdue_from(store, max(ttl_end, queue.cursor), now_ms)
        overdue = in_rows.overdue + unread
    ready = max(0, pending - in_rows.delayed)
    losses = _losses(request, ready, min(ready, aged + overdue), mean_size, body_size)
    losses.is_partial = is_partial
    if request.drops_dead_letters:
        _add_dead_letters(losses, queue, mean_size)
    if overdue and ready:
        losses.settings.append(DEADLINE)
        if not aged:  # `_losses` has attributed all expired messages to the TTL.
            losses.settings.remove("message_ttl_ms")
    if limits.HasField("idle_expiry_ms"):
        _add_expiry(losses, pending, mean_size)
    elif request.counts_deadlines and pending and _is_expired_session(store, queue):
        _add_expiry(losses, pending, mean_size, DEADLINE)
    return losses


async def _count_rows(queue: Queue, ttl_end: int, now_ms: int) -> _RecordCounts:
    """Classifies the waiting and leased records. The new TTL expires those below `ttl_end`."""
    aged = 0
    overdue = 0
    delayed = 0
    rows: list[Row] = [*queue.waiting.values(), *queue.leases.values()]
    for step_rows in slices(rows, _ROWS_PER_STEP):
        for row in step_rows:
            if isinstance(row, Waiting) and row.due_at_ms and not row.history.delivery_count:
                delayed += row.bits.bit_count()
                continue
            aged_bits = below(row, ttl_end)
            aged += aged_bits.bit_count()
            if 0 < row.history.expires_at_ms <= now_ms:
                overdue += (row.bits ^ aged_bits).bit_count()
        await asyncio.sleep(0)
    return _RecordCounts(aged, overdue, delayed)


async def _overdue_from(store: PartitionStore, offset: int, now_ms: int) -> tuple[int, bool]:
    """Counts the local records whose own expiry has passed, in a bounded number of batches. Also
    returns whether more are likely to follow."""
    count = 0
    offset = max(offset, store.machine.local_offset)
    for _ in range(_STEPS_MAX):
        batches = list(islice(store.index.local_rows(offset), _BATCHES_PER_STEP))
        if not batches:
            return count, False
        decoded = 0
        for batch in batches:
            if row_features(batch) & FEATURES["ttl"]:
                columns = Columns.FromString(row_columns(batch))
                record_indexes = range(max(0, offset - batch.base_offset), batch.record_count)
                expiries_ms = wall_times_ms(
                    batch.append_time_ms, columns.expires_at_ms, columns.ttl_ms, record_indexes
                )
                count += sum(0 < at_ms <= now_ms for at_ms in expiries_ms)
                decoded += len(record_indexes)
            offset = batch.next_offset
            if decoded >= _RECORDS_PER_STEP:
                break
        await asyncio.sleep(0)
    return count, count > 0


def _is_expired_session(store: PartitionStore, queue: Queue) -> bool:
    """Returns whether the queue belongs to an MQTT session that has been offline for too long."""
    table = store.machine.mqtt
    if table.state.subscription_id != queue.subscription_id or table.state.phase != OFFLINE:
        return False
    return store.stamp().log_time_ms - table.state.offline_since_ms >= table.offline_ms_max(0)


def _mean_size(store: PartitionStore, queue: Queue) -> float:
    first = max(queue.done_below, store.machine.first_offset)
    return store.stored_bytes(first) / max(1, live_records(store, first, store.machine.next_offset))


async def _body_size(
    store: PartitionStore, queue: Queue, limits: pb.PolicySettings
) -> Fraction | None:
    if not limits.HasField("length_bytes_max"):
        return None
    return await mean_body_size(store, queue.done_below)


def exclusive_losses(info: QueueInfo, request: PartitionImpactRequest) -> pb.ResourceImpact:
    """Counts what an exclusive queue would lose. The ages and sizes of its messages are unknown,
    so a TTL or a byte limit is assumed to remove all of them."""
    limits = request.limits
    ready = info.ready_messages
    expired = ready if limits.HasField("message_ttl_ms") else 0
    losses = _losses(request, ready, expired, mean_size=0, body_size=None)
    losses.is_incomplete = not info.HasField("ready_messages")
    if limits.HasField("idle_expiry_ms") and not (info.consumers or losses.is_incomplete):
        _add_expiry(losses, ready + info.delayed_messages, 0)
    return losses


def _add_dead_letters(losses: pb.ResourceImpact, queue: Queue, mean_size: float) -> None:
    """Counts the dead letters that still wait for their target as lost."""
    if queue.dead_letter_records:
        losses.settings.append("dead_letter_exchange")
        losses.deleted_messages += queue.dead_letter_records
        losses.deleted_bytes += round(queue.dead_letter_records * mean_size)


def _add_expiry(
    losses: pb.ResourceImpact, messages: int, mean_size: float, setting: str = "idle_expiry_ms"
) -> None:
    """Counts the deletion of a queue, with all messages that have not left it as dead letters."""
    losses.settings.append(setting)
    losses.expires = True
    losses.deleted_messages = max(losses.deleted_messages, messages - losses.dead_lettered_messages)
    losses.deleted_bytes = round(losses.deleted_messages * mean_size)


def _losses(
    request: PartitionImpactRequest,
    ready: int,
    expired: int,
    mean_size: float,
    body_size: Fraction | None,
) -> pb.ResourceImpact:
    """Returns the loss of the `expired` messages, and of the others beyond the length limits.

    The stored `mean_size` stands in for an unknown `body_size`, which makes the result incomplete.
    """
    limits = request.limits
    unexpired = ready - expired
    counts = {"message_ttl_ms": expired}
    if limits.HasField("length_max"):
        counts["length_max"] = max(0, unexpired - limits.length_max)
    if limits.HasField("length_bytes_max"):
        if body_size is None:
            fitting = int(limits.length_bytes_max / mean_size) if mean_size else 0
        else:
            fitting = limits.length_bytes_max // body_size if body_size else unexpired
        counts["length_bytes_max"] = max(0, unexpired - fitting)
    excess = max(counts.get("length_max", 0), counts.get("length_bytes_max", 0))
    dead_lettered = expired if request.keeps_expired else 0
    if request.keeps_excess:
        dead_lettered += excess
    deleted = expired + excess - dead_lettered
    return pb.ResourceImpact(
        settings=[name for name, count in counts.items() if count],
        deleted_messages=deleted,
        deleted_bytes=round(deleted * mean_size),
        dead_lettered_messages=dead_lettered,
        is_incomplete="length_bytes_max" in counts and body_size is None and unexpired > 0,
    )


def _unleased_below(store: PartitionStore, queue: Queue, end: int) -> int:
    """Counts the waiting records below an offset, except delayed ones, whose TTL has not begun."""
    waiting = sum(
        below(row, end).bit_count()
        for row in queue.waiting.values()
        if row.base_offset < end and (not row.due_at_ms or row.history.delivery_count)
    )
    return waiting + live_records(store, queue.cursor, end)
