"""Presents Redis consumers and their pending entries as sessions and leases, for the admin API.

A group keeps its pending entries in chunks of nearby offsets. The entries of one consumer in one
chunk appear as one lease. Its id is its first offset plus _FIRST_LEASE_ID, which is above the ids
of the queue's real leases.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from node.delivery.redis_groups.proposer import STEP_ENTRIES_MAX
from node.delivery.redis_groups.service import Group, RedisGroupService
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Lease
from node.partition.redis_groups.chunk import Pending
from node.partition.redis_groups.consumers import Consumer
from node.partition.redis_groups.context import history_of
from node.partition.redis_groups.group import StreamGroup
from node.partition.redis_groups.ids import add_entry
from node.store.replica.local import LocalReplica
from node.v1 import pending_pb2 as own
from quorumq.v1 import admin_pb2 as pb

SESSION_PREFIX = "redis:"
_FIRST_LEASE_ID = 1 << 52
_NO_END = 1 << 63  # above every offset


def session_id_of(name: bytes) -> str:
    """Entries that XNACK has released belong to the session with an empty name."""
    return SESSION_PREFIX + name.decode(errors="backslashreplace")


def consumer_of(queue: Queue, session_id: str) -> Consumer | None:
    if queue.group is None or not session_id.startswith(SESSION_PREFIX):
        return None
    return next(
        (
            consumer
            for consumer in queue.group.consumers
            if session_id_of(consumer.name) == session_id
        ),
        None,
    )


def sessions(local: LocalReplica, queue: Queue) -> Iterator[pb.SessionInfo]:
    if (group := queue.group) is not None:
        nodes = local.redis.readers.nodes(queue)
        now_ms = local.store.stamp().wall_time_ms
        for consumer in group.consumers:
            session_id = session_id_of(consumer.name)
            yield pb.SessionInfo(
                session_id=session_id,
                consumer_name=session_id.removeprefix(SESSION_PREFIX),
                node_id=nodes.get(consumer.name, 0),
                partitions=[local.partition],
                leased_records=group.pending.by_consumer.get(consumer.number, 0),
                silent_ms=max(0, now_ms - consumer.seen_at_ms),
            )


def leases(queue: Queue, partition: int, session_id: str, after: int) -> Iterator[pb.LeaseInfo]:
    """Yields the leases with ids above `after`. An empty `session_id` selects all sessions."""
    wanted = consumer_of(queue, session_id)
    group = queue.group
    if group is None or (session_id and wanted is None):
        return
    for chunk in group.pending.chunks(max(0, after - _FIRST_LEASE_ID)):
        by_consumer: dict[int, list[Pending]] = {}
        bits = chunk.bits if wanted is None else chunk.owned_by(wanted.number)
        for entry in chunk.entries(bits):
            by_consumer.setdefault(entry.consumer, []).append(entry)
        for entries in by_consumer.values():
            if lease_id_of(entries[0]) > after:
                yield _lease_info(group, partition, entries)


def _lease_info(group: StreamGroup, partition: int, entries: list[Pending]) -> pb.LeaseInfo:
    def range_key(numbered: tuple[int, Pending]) -> tuple[int, int]:
        """The key is equal for consecutive offsets with the same number of deliveries."""
        position, entry = numbered
        return entry.offset - position, entry.deliveries

    holder = holder_of(group, entries[0].consumer)
    info = pb.LeaseInfo(partition=partition, lease_id=lease_id_of(entries[0]), session_id=holder)
    for _, numbered in groupby(enumerate(entries), range_key):
        adjacent = [entry for _, entry in numbered]
        count = history_of(adjacent[0]).delivery_count
        info.ranges.add(first=adjacent[0].offset, last=adjacent[-1].offset, delivery_count=count)
    return info


def lease_id_of(entry: Pending) -> int:
    return _FIRST_LEASE_ID + entry.offset


def entries_of(queue: Queue, lease_id: int) -> own.EntryColumns:
    """Returns the entries of a lease, unless its first one is no longer pending."""
    entries = own.EntryColumns()
    offset = lease_id - _FIRST_LEASE_ID
    if (group := queue.group) is None:
        return entries
    if (first := group.pending.at_offset(offset)) is None:
        return entries
    (chunk,) = group.pending.chunks(offset, offset + 1)
    for entry in chunk.entries(chunk.owned_by(first.consumer) & chunk.between(offset, _NO_END)):
        add_entry(entries, entry.id, entry.offset)
    return entries


def holder_of(group: StreamGroup, consumer: int) -> str:
    return session_id_of(group.consumers.name_of(consumer))


def rows_from(queue: Queue, offset: int, count: int) -> list[tuple[int, Lease, str]]:
    """Returns a lease id, a row and a session id for each of the next held entries."""
    rows: list[tuple[int, Lease, str]] = []
    group = queue.group
    if group is None or not group.pending.held:
        return rows
    for chunk in group.pending.chunks(max(offset, queue.settled.floor)):
        for entry in chunk.entries(chunk.held & chunk.between(offset, _NO_END)):
            row = Lease(entry.offset, 1, history_of(entry), 0, 0)
            rows.append((lease_id_of(entry), row, holder_of(group, entry.consumer)))
            if len(rows) == count:
                return rows
    return rows


async def release(service: RedisGroupService, group: Group, step: own.GroupStep) -> int:
    """Returns a consumer's entries, or the listed ones, to the queue. Returns their number."""
    step.kind = own.GroupStep.KIND_RELEASE
    step.count = STEP_ENTRIES_MAX
    released = 0
    while True:
        count = (await service.step(group, step)).result.count
        released += count
        if count < step.count:
            return released
