"""Presents named consumers and their pending entries as the sessions and leases of a queue.

An operator sees one lease for the entries of each consumer in each chunk of offsets. Its id derives
from its first offset, and lies above the id of every row.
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


def session_id_of(name: bytes) -> str:
    """Entries that XNACK has released belong to the session with an empty name."""
    return SESSION_PREFIX + name.decode(errors="backslashreplace")


def consumer_of(queue: Queue, session_id: str) -> Consumer | None:
    if queue.group is None or not session_id.startswith(SESSION_PREFIX):
        return None
    return next(
        (one for one in queue.group.consumers if session_id_of(one.name) == session_id), None
    )


def sessions(local: LocalReplica, queue: Queue) -> Iterator[pb.SessionInfo]:
    if (group := queue.group) is not None:
        nodes = local.redis.readers.nodes(queue)
        now_ms = local.store.stamp().wall_time_ms
        for one in group.consumers:
            session_id = session_id_of(one.name)
            yield pb.SessionInfo(
                session_id=session_id,
                consumer_name=session_id.removeprefix(SESSION_PREFIX),
                node_id=nodes.get(one.name, 0),
                partitions=[local.partition],
                leased_records=group.pending.by_consumer.get(one.number, 0),
                silent_ms=max(0, now_ms - one.seen_at_ms),
            )


def leases(queue: Queue, partition: int, session_id: str, after: int) -> Iterator[pb.LeaseInfo]:
    """Yields the leases with higher ids, of one session or, if its id is empty, of all."""
    wanted = consumer_of(queue, session_id)
    if (group := queue.group) is None or (session_id and wanted is None):
        return
    for chunk in group.pending.chunks(max(0, after - _FIRST_LEASE_ID)):
        by_consumer: dict[int, list[Pending]] = {}
        for entry in chunk.entries(chunk.bits if wanted is None else chunk.owned_by(wanted.number)):
            by_consumer.setdefault(entry.consumer, []).append(entry)
        for entries in by_consumer.values():
            if lease_id_of(entries[0]) > after:
                yield _lease_info(group, partition, entries)


def _lease_info(group: StreamGroup, partition: int, entries: list[Pending]) -> pb.LeaseInfo:
    runs = groupby(enumerate(entries), lambda one: (one[1].offset - one[0], one[1].deliveries))
    holder = holder_of(group, entries[0].consumer)
    info = pb.LeaseInfo(partition=partition, lease_id=lease_id_of(entries[0]), session_id=holder)
    for _, numbered in runs:  # Each has consecutive offsets and one number of deliveries.
        run = [entry for _, entry in numbered]
        count = history_of(run[0]).delivery_count
        info.ranges.add(first=run[0].offset, last=run[-1].offset, delivery_count=count)
    return info


def lease_id_of(entry: Pending) -> int:
    return _FIRST_LEASE_ID + entry.offset


def entries_of(queue: Queue, lease_id: int) -> own.EntryColumns:
    """Returns the entries of a lease, unless its first one is no longer pending."""
    entries = own.EntryColumns()
    offset = lease_id - _FIRST_LEASE_ID
    if (group := queue.group) is None or (first := group.pending.at_offset(offset)) is None:
        return entries
    (chunk,) = group.pending.chunks(offset, offset + 1)
    for entry in chunk.entries(chunk.owned_by(first.consumer) & chunk.between(offset, 1 << 63)):
        add_entry(entries, entry.id, entry.offset)
    return entries


def holder_of(group: StreamGroup, consumer: int) -> str:
    return session_id_of(group.consumers.name_of(consumer))


def rows_from(queue: Queue, offset: int, count: int) -> list[tuple[int, Lease, str]]:
    """Returns a lease id, a row and a session id for each of the next held entries."""
    found: list[tuple[int, Lease, str]] = []
    if (group := queue.group) is None or not group.pending.held:
        return found
    for chunk in group.pending.chunks(max(offset, queue.settled.floor)):
        for entry in chunk.entries(chunk.held & chunk.between(offset, 1 << 63)):
            row = Lease(entry.offset, 1, history_of(entry), 0, 0)
            found.append((lease_id_of(entry), row, holder_of(group, entry.consumer)))
            if len(found) == count:
                return found
    return found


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
