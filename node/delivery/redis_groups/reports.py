"""Describes Redis consumer groups and their pending entries, for XINFO and XPENDING.

An id may be in the remote store. Reading it raises NotCached, and the description starts again
after a fetch. If the fetch fails, `may_fetch` becomes false, and local state gives an estimate.

A group is a queue subscription. It `is_shared` if anything else has taken records from it, so
that the group's own counters do not cover all deliveries.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice

from node.base.work.pace import in_turns
from node.base.work.steps import Steps
from node.log.redis_streams import index
from node.partition.offset_bits import first_bit
from node.partition.queues.queue import Queue
from node.partition.redis_groups.chunk import NO_CONSUMER, Pending
from node.partition.redis_groups.group import StreamGroup, idle_stamp_max
from node.partition.redis_groups.ids import id_message, id_of, ids_of
from node.partition.redis_groups.table import ANY_STAMP
from node.store.replica.fetching import OptionalFetcher
from node.store.replica.store import PartitionStore
from node.store.tiering.errors import NotCached
from node.v1 import pending_pb2 as pb

_ROWS_PER_STEP = 1_000


async def describe_group(
    store: PartitionStore,
    queue: Queue,
    seen: Mapping[bytes, int] | None,
    response: pb.GroupInfoResponse,
    fetcher: OptionalFetcher,
) -> None:
    """Adds the group to `response`. With `seen`, it lists the consumers too; `seen` has the times
    of their empty reads, which are not in the log."""
    may_fetch = True
    while True:
        try:
            await in_turns(_describe(store, queue, seen, response, may_fetch))
            return
        except NotCached as miss:
            if not may_fetch:
                raise
            may_fetch = await fetcher.fetch(miss)


def _describe(
    store: PartitionStore,
    queue: Queue,
    seen: Mapping[bytes, int] | None,
    response: pb.GroupInfoResponse,
    may_fetch: bool,
) -> Steps[None]:
    """If it raises NotCached, the response is unchanged."""
    group = queue.group or StreamGroup(queue.settled)
    last_id = yield from _last_delivered_id(store, queue, group, may_fetch)
    yield from group.pending.update_counts()
    facts = index.facts(store, needs_first_id=may_fetch and not group.is_shared)
    pending = group.pending
    info = response.groups.add(
        subscription_id=queue.subscription_id,
        entries_read=group.entries_read,
        pending=pending.count,
        unowned=pending.by_consumer.get(NO_CONSUMER, 0),
        consumer_count=len(group.consumers),
    )
    if group.is_shared:
        info.lag = queue.backlog_records(store.machine.stable_offset)
    elif (lag := facts.lag(group.entries_read, group.last_id or 0)) is not None:
        info.lag = lag if may_fetch else min(lag, facts.length)
    info.last_id.CopyFrom(id_message(last_id))
    if pending.count:
        info.first_pending.CopyFrom(id_message(next(pending.scan()).id))
        info.last_pending.CopyFrom(id_message(pending.last_id))
    if seen is not None:
        yield from _describe_consumers(group, seen, info)
    yield


def _describe_consumers(
    group: StreamGroup, seen: Mapping[bytes, int], info: pb.GroupInfo
) -> Steps[None]:
    counts = dict(group.pending.by_consumer)  # The group may change between steps.
    for consumer in sorted(group.consumers, key=lambda consumer: consumer.name):
        info.consumers.add(
            name=consumer.name,
            pending=counts.get(consumer.number, 0),
            seen_at_ms=max(consumer.seen_at_ms, seen.get(consumer.name, 0)),
            active_at_ms=consumer.active_at_ms,
        )
        yield


def _last_delivered_id(
    store: PartitionStore, queue: Queue, group: StreamGroup, may_fetch: bool
) -> Steps[int]:
    """Returns an id below every entry that a read has yet to deliver, since clients trim up to it.

    Under a TTL or a length limit, the queue's cursor passes entries before they are delivered, and
    keeps them in waiting rows. The group's own `last_id` can then be too high.
    """
    last_id = group.last_id or 0
    cursor = queue.cursor
    first_undelivered = yield from _first_undelivered_offset(queue)
    has_waiting = first_undelivered < cursor
    if not may_fetch and first_undelivered <= store.machine.local_offset:
        return 0 if has_waiting else last_id  # The ids are unavailable, and 0 is always safe.
    is_too_high = has_waiting and last_id >= (index.id_at(store, first_undelivered) or 0)
    if not (is_too_high or group.is_shared):
        return last_id
    offset = index.last_live_offset(store.machine, first_undelivered)
    preceding_id = 0 if offset is None else index.id_at(store, offset) or 0
    return preceding_id if is_too_high else max(last_id, preceding_id)


def _first_undelivered_offset(queue: Queue) -> Steps[int]:
    """Returns the lowest offset in a waiting row, or else the queue's cursor."""
    offset = queue.cursor
    rows = list(queue.waiting.values())
    for start in range(0, len(rows), _ROWS_PER_STEP):
        chunk = rows[start : start + _ROWS_PER_STEP]
        offset = min(offset, *(row.base_offset + first_bit(row.bits) for row in chunk))
        yield
    return offset


def pending_page(queue: Queue, query: pb.PendingQuery, now_ms: int) -> pb.PendingPage:
    if (group := queue.group) is None:
        return pb.PendingPage(now_ms=now_ms)
    entries = list(_selected(group, query, now_ms))
    # The page lists each consumer's name once, and its entries refer to the name by index.
    consumers = dict.fromkeys(entry.consumer for entry in entries)
    name_indexes = {consumer: position for position, consumer in enumerate(consumers)}
    return pb.PendingPage(
        entries=pb.EntryColumns(
            ms=[entry.ms for entry in entries],
            seq=[entry.seq for entry in entries],
            offsets=[entry.offset for entry in entries],
        ),
        consumers=[name_indexes[entry.consumer] for entry in entries],
        names=map(group.consumers.name_of, name_indexes),
        delivered_at_ms=[entry.delivered_at_ms if entry.consumer else -1 for entry in entries],
        delivery_counts=[entry.deliveries for entry in entries],
        now_ms=now_ms,
    )


def _selected(group: StreamGroup, query: pb.PendingQuery, now_ms: int) -> Iterable[Pending]:
    """Returns the pending entries that the query names, or else those in its range of ids."""
    if query.HasField("entries"):
        return filter(None, map(group.pending.get, dict.fromkeys(ids_of(query.entries))))
    consumer_number = None
    if query.HasField("consumer"):
        if (consumer := group.consumers.get(query.consumer)) is None:
            return ()
        consumer_number = consumer.number
    stamp_max = idle_stamp_max(now_ms, query.min_idle_ms) if query.min_idle_ms else ANY_STAMP
    entries = group.pending.scan(
        id_of(query.first), id_of(query.last), consumer=consumer_number, stamp_max=stamp_max
    )
    return islice(entries, query.count)
