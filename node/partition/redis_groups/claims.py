"""Applies XCLAIM, XAUTOCLAIM and XNACK, which move pending entries between consumers.

Idle times are checked here, in the state machine, so only one of several claimers wins. An entry is
idle enough if its stamp, the time of its last delivery, is at most `stamp_max`.

A *step* is one such command. Each function writes its answer into `result`.
"""

from __future__ import annotations

from itertools import groupby, islice

from cluster import features
from node.partition.accounts.account import Cause
from node.partition.accounts.removals import removing
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row, Waiting, below
from node.partition.redis_groups.chunk import CHUNK_OFFSETS, NO_CONSUMER, Pending
from node.partition.redis_groups.context import (
    DELIVERIES_MAX,
    StepContext,
    delivered_again,
    history_of,
)
from node.partition.redis_groups.group import PENDING_MAX, idle_stamp_max
from node.partition.redis_groups.ids import add_entry, id_message, id_of, ids_of
from node.v1 import pending_pb2 as pb

_EXAMINED_PER_CLAIM = 10  # by XAUTOCLAIM
_NACKED = "the consumer released the entry with XNACK"


def claim(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    """Applies XCLAIM. A pending entry whose record is gone is dropped instead."""
    if (consumer := context.touch_consumer(step, result)) is None:
        return
    group = context.group
    now_ms = context.now_ms
    if step.HasField("id"):
        _advance_last_id(context, step)
    at_ms = _delivery_time_ms(step, now_ms)
    stamp_max = idle_stamp_max(now_ms, step.min_idle_ms)
    for index, entry_id in enumerate(ids_of(step.entries)):
        entry = group.pending.get(entry_id) or _forced_entry(context, step, index, deliveries=1)
        if entry is None:
            continue
        if not context.is_stored(entry.offset):
            group.pending.remove_range(entry.offset, entry.offset + 1)
        elif entry.stamp <= stamp_max or not step.min_idle_ms:
            _claim_entry(context, step, entry, consumer.number, at_ms, result)
    if result.entries.ms:  # This column has an item for each claimed entry.
        context.activate(consumer)


def _advance_last_id(context: StepContext, step: pb.GroupStep) -> None:
    """Applies the option LASTID, which can only move the group forward."""
    last_id = id_of(step.id)
    if last_id > (context.group.last_id or 0):
        context.group.last_id = last_id
        with removing(context.machine, context.queue, Cause.SEEK):
            _skip_unread(context.queue, min(step.position, context.machine.stable_offset))


def _delivery_time_ms(step: pb.GroupStep, now_ms: int) -> int:
    """Returns the delivery time of claimed entries, which the options IDLE and TIME set back."""
    at_ms = now_ms
    if step.HasField("idle_ms"):
        at_ms = now_ms - step.idle_ms
    if step.HasField("time_ms"):
        at_ms = step.time_ms
    return at_ms if 0 <= at_ms <= now_ms else now_ms


def _skip_unread(queue: Queue, position: int) -> None:
    """Settles the entries below `position` that were never delivered."""

    def unread(row: Row) -> int:
        assert isinstance(row, Waiting)
        return 0 if row.history.delivery_count or row.due_at_ms else below(row, position)

    if queue.waiting and queue.context.machine_version >= features.CLASSIFIED_GROUPS:
        queue.withdrawals += 1
        for base_offset, bits in queue.waiting.remove_selected(unread):
            queue.settled.add(base_offset, bits)
    queue.skip_to(position)


def auto_claim(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    """Applies XAUTOCLAIM, which also drops and reports the entries whose records are gone."""
    if (consumer := context.touch_consumer(step, result)) is None:
        return
    pending = context.group.pending
    now_ms = context.now_ms
    stamp_max = idle_stamp_max(now_ms, step.min_idle_ms)
    entries = pending.scan(id_of(step.id))
    chosen = list[Pending]()
    for entry in islice(entries, step.count * _EXAMINED_PER_CLAIM):
        is_idle = entry.stamp <= stamp_max or not step.min_idle_ms
        if is_idle or not context.is_stored(entry.offset):
            chosen.append(entry)
            if len(chosen) == step.count:
                break
    if (following := next(entries, None)) is not None:
        result.next.CopyFrom(id_message(following.id))
    for entry in chosen:
        if context.is_stored(entry.offset):
            _claim_entry(context, step, entry, consumer.number, now_ms, result)
        else:
            pending.remove_range(entry.offset, entry.offset + 1)
            add_entry(result.deleted, entry.id, entry.offset)
    if result.entries.ms:
        context.activate(consumer)


def _claim_entry(
    context: StepContext,
    step: pb.GroupStep,
    entry: Pending,
    consumer: int,
    at_ms: int,
    result: pb.StepResult,
) -> None:
    """Gives an entry to a consumer, unless a transaction has it or it becomes a dead letter."""
    if context.group.pending.is_staged(entry.offset):
        return
    if step.HasField("retry_count"):
        deliveries = step.retry_count
    elif step.just_id:
        deliveries = entry.deliveries
    elif context.try_dead_letter(entry):
        return
    else:
        deliveries = delivered_again(entry)
    context.redeliver(entry, consumer, context.group.stamp(at_ms), deliveries)
    add_entry(result.entries, entry.id, entry.offset)


def _forced_entry(
    context: StepContext, step: pb.GroupStep, index: int, deliveries: int
) -> Pending | None:
    """Returns the entry that FORCE creates. Its record stays wherever the queue has it."""
    entries = step.entries
    if not step.force:
        return None
    offset = entries.offsets[index]
    if not context.is_stored(offset):
        return None
    if context.group.pending.count >= PENDING_MAX:
        return None
    ms = entries.ms[index]
    seq = entries.seq[index]
    return Pending(offset, ms, seq, NO_CONSUMER, stamp=-1, deliveries=deliveries, holds=0)


def nack(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    """Takes entries from their consumers. They stay pending, and any claim succeeds."""
    group = context.group
    is_fatal = step.mode == pb.GroupStep.MODE_FATAL
    for index, entry_id in enumerate(ids_of(step.entries)):
        entry = group.pending.get(entry_id) or _forced_entry(context, step, index, deliveries=0)
        if entry is None:
            continue
        result.count += 1
        if step.HasField("retry_count"):
            deliveries = step.retry_count
        elif step.mode == pb.GroupStep.MODE_SILENT:
            deliveries = max(0, entry.deliveries - 1)
        elif context.try_dead_letter(entry, _NACKED, is_fatal=is_fatal):
            continue
        else:
            deliveries = DELIVERIES_MAX if is_fatal else entry.deliveries
        stamp = group.release_stamp()
        group.pending.put(entry._replace(consumer=NO_CONSUMER, stamp=stamp, deliveries=deliveries))
        context.queue.context.counts.released_records += 1


def release(context: StepContext, step: pb.GroupStep, result: pb.StepResult) -> None:
    """Returns the listed entries, or up to `count` of a consumer's, to the queue. With `force`, the
    consumer is deleted once it has no entries left."""
    group = context.group
    queue = context.queue
    consumer = None if step.HasField("entries") else group.consumers.get(step.consumer)
    if consumer is None:
        entry_ids = sorted(set(ids_of(step.entries)))
        released = [entry for entry in map(group.pending.get, entry_ids) if entry is not None]
    else:
        released = list(islice(group.pending.scan(consumer=consumer.number), step.count))
    for _, similar in groupby(released, _waiting_row_key):
        if not queue.has_room_for_rows:
            result.limit = "rows_per_queue"
            return
        entries = list(similar)
        for entry in entries:
            group.pending.let_go(entry.offset, entry.offset + 1)
            group.pending.remove_range(entry.offset, entry.offset + 1)
        base = entries[0].offset
        # An entry does not hold its record if that is gone, or is in a row of the queue already.
        bits = sum(1 << (entry.offset - base) for entry in entries if entry.holds)
        if bits:
            queue.waiting.add(Waiting(base, bits, history_of(entries[0]), 0))
        queue.context.counts.released_records += len(entries)
        result.count += len(entries)
    if consumer and step.force and not any(group.pending.scan(consumer=consumer.number)):
        group.consumers.remove(consumer)


def _waiting_row_key(entry: Pending) -> tuple[int, int]:
    """Lets nearby entries with the same delivery count share one waiting row."""
    return entry.offset // CHUNK_OFFSETS, entry.deliveries
