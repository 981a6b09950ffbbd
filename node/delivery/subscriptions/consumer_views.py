"""Lists and ends the sessions and leases of one partition. Runs on its leader.

The consumers and pending entries of a Redis group are shown as sessions and leases too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from heapq import nsmallest
from itertools import chain

from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.leader.registry import view_queue
from node.delivery.queue.leader.settle_calls import release_request
from node.delivery.queue.session.fetcher import fetching_node
from node.delivery.queue.session.pull import sessions_of
from node.delivery.redis_groups import views as redis_views
from node.delivery.redis_groups.service import Group, RedisGroupService
from node.delivery.stream.owners import PartitionOwners
from node.partition.offset_bits import inclusive_ranges
from node.partition.queues.queue import Queue
from node.partition.queues.update import SettlementOutcome
from node.partition.redis_groups.consumers import Consumer
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.read_only import read_only_refusal, require_writable
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as own
from node.v1.pending_pb2 import GroupStep
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2 as messaging

# Scattered settlements leave many ranges. A page has at most this many, to fit into a message.
RANGES_MAX = 20_000


@dataclass(eq=False)
class ConsumerViews:
    """The leader's side of AdminConsumers. In its requests, `subscription` and page tokens hold ids
    instead of names."""

    router: PartitionRouter
    find: FindQueue
    owners: PartitionOwners
    groups: RedisGroupService

    def __post_init__(self) -> None:
        self.leases = self.router.offer("queue.leases", self._leases)
        self.release = self.router.offer(
            "queue.release",
            self._release,
            changes=True,
        )
        self.sessions = self.router.offer("queue.sessions", self._sessions)
        self.kick = self.router.offer("queue.kick", self._kick, changes=True)

    async def _leases(
        self, local: LocalReplica, request: pb.ListLeasesRequest
    ) -> pb.ListLeasesResponse:
        """Returns a page of the leases whose ids are above `page_token`."""
        await local.group.read_index()
        queue, _ = view_queue(self.router.catalog, self.find, local, request.subscription)
        range_count = 0
        response = pb.ListLeasesResponse()
        for lease in _leases(local, queue, request.session_id, int(request.page_token)):
            range_count += len(lease.ranges)
            is_full = len(response.leases) == request.page_size or range_count > RANGES_MAX
            if response.leases and is_full:
                response.next_page_token = str(response.leases[-1].lease_id)
                break
            response.leases.append(lease)
        return response

    async def _release(
        self, local: LocalReplica, request: pb.ReleaseLeasesRequest
    ) -> pb.ReleaseLeasesResponse:
        """Releases the leases on behalf of their consumers."""
        leader = self.find(local.group_id, request.subscription)
        queue = leader.queue
        lease_ids = dict.fromkeys(lease.lease_id for lease in request.leases)
        group = Group(local.group_id, request.subscription)
        redis_records = 0
        if (consumer := redis_views.consumer_of(queue, request.session_id)) is not None:
            redis_records += await redis_views.release(
                self.groups, group, GroupStep(consumer=consumer.name)
            )
        for lease_id in lease_ids:
            entries = redis_views.entries_of(queue, lease_id)
            if entries.ms:
                redis_records += await redis_views.release(
                    self.groups, group, GroupStep(entries=entries)
                )
        for number in _sessions_by_id(queue, request.session_id).values():
            lease_ids.update(queue.leases_of[number])
        records_by_lease = {
            i: queue.leases[i].bits.bit_count() for i in lease_ids if i in queue.leases
        }
        release = release_request(records_by_lease, is_interrupted=True)
        outcomes = await leader.settle(release) if records_by_lease else b""
        results = zip(records_by_lease.values(), outcomes, strict=True)
        released = sum(count for count, outcome in results if outcome == SettlementOutcome.SETTLED)
        return pb.ReleaseLeasesResponse(released_records=redis_records + released)

    async def _sessions(
        self, local: LocalReplica, request: pb.ListSessionsRequest
    ) -> pb.ListSessionsResponse:
        """Returns a page of the sessions whose ids are above `page_token`, in order."""
        await local.group.read_index()
        if read_only_refusal(self.router.catalog, local.topic) is not None:
            return pb.ListSessionsResponse()  # No consumer is connected to this cluster.
        stored_queue = local.store.machine.queues.get(request.subscription)
        if stored_queue is None:  # It is a stream subscription.
            merged: dict[str, pb.SessionInfo] = {}
            for info in self.owners.sessions(local, request.subscription):
                merge_session(merged.setdefault(info.session_id, info), info)
            return _page(merged.values(), request)
        if stored_queue.group is not None:
            await in_turns(stored_queue.group.pending.update_counts())
        leader = self.find(local.group_id, request.subscription)
        queue = leader.queue
        response = pb.ListSessionsResponse()
        session_ids = (i for i in queue.session_numbers if i > request.page_token)
        for session_id in nsmallest(request.page_size, session_ids):
            number = queue.session_numbers[session_id]
            session = queue.sessions[number]
            node_id, silent_ms = leader.sessions.activity(number)
            fetcher = fetching_node(session_id)  # the node of a share group's member
            if fetcher and self.router.reaches(fetcher):
                node_id = fetcher
            consumer = leader.consumers.get(session_id)
            groups = leader.scheduler.backlog.groups
            response.sessions.add(
                selector="" if consumer is None else consumer.selector,
                message_groups=0 if groups is None else groups.count(number),
                session_id=session_id,
                consumer_name=session.consumer_name,
                node_id=node_id,
                partitions=[local.partition],
                leased_records=queue.held_by[number],
                silent_ms=silent_ms,
                session_timeout_ms=session.timeout_ms,
            )
        return _page(chain(response.sessions, redis_views.sessions(local, queue)), request)

    async def _kick(self, local: LocalReplica, request: own.KickRequest) -> pb.KickSessionResponse:
        """Ends a session, or only finds it if the request has no message. Raises RequestRefused
        SESSION_NOT_FOUND."""
        require_writable(self.router.catalog, local.topic)
        if not request.message:
            await local.group.read_index()
        if local.store.machine.queues.get(request.subscription_id) is None:
            if not await self.owners.kick(local, request):
                raise _no_session(request.session_id)
            return pb.KickSessionResponse()
        leader = self.find(local.group_id, request.subscription_id)
        if (consumer := redis_views.consumer_of(leader.queue, request.session_id)) is not None:
            return await self._kick_redis_consumer(local, leader.queue, request, consumer)
        sessions = _sessions_by_id(leader.queue, request.session_id)
        held = sum(leader.queue.held_by[number] for number in sessions.values())
        # The requested id is always included: its consumer may be attached without a session yet.
        session_ids = dict.fromkeys((request.session_id, *sessions))
        if request.message:
            # In some queues, the end of a session would count as a failure of what it holds.
            leases = [i for number in sessions.values() for i in leader.queue.leases_of[number]]
            if leases:
                released = leader.settle(release_request(leases, is_interrupted=True))
                released.add_done_callback(asyncio.Future.exception)  # The kicks fail alike.
            kicks = [leader.kick(one, request.message) for one in session_ids]
            is_known = any(await asyncio.gather(*kicks))
        else:
            is_known = bool(sessions) or leader.consumers.get(request.session_id) is not None
        if not is_known:
            raise _no_session(request.session_id)
        return pb.KickSessionResponse(released_records=held)

    async def _kick_redis_consumer(
        self, local: LocalReplica, queue: Queue, request: own.KickRequest, consumer: Consumer
    ) -> pb.KickSessionResponse:
        """Removes a Redis client's consumer. Unlike XGROUP DELCONSUMER, it loses no entry."""
        assert queue.group is not None
        await in_turns(queue.group.pending.update_counts())
        held = queue.group.pending.by_consumer.get(consumer.number, 0)
        if request.message:
            group = Group(local.group_id, request.subscription_id)
            await redis_views.release(
                self.groups, group, GroupStep(consumer=consumer.name, force=True)
            )
        return pb.KickSessionResponse(released_records=held)


def _leases(
    local: LocalReplica, queue: Queue, session_id: str, after: int
) -> Iterator[pb.LeaseInfo]:
    """Yields the leases with ids above `after`, in order."""
    lease_ids: Iterable[int] = queue.leases
    if session_id:
        numbers = _sessions_by_id(queue, session_id).values()
        lease_ids = sorted(i for number in numbers for i in queue.leases_of[number])
    now_ms = local.store.stamp().log_time_ms
    for lease_id in (lease_id for lease_id in lease_ids if lease_id > after):
        lease = queue.leases[lease_id]
        yield pb.LeaseInfo(
            partition=local.partition,
            lease_id=lease_id,
            session_id=queue.sessions[lease.session].session_id,
            ranges=[
                messaging.DeliveryRange(
                    first=first,
                    last=last,
                    delivery_count=lease.history.delivery_count,
                    failed_attempts=lease.history.failed_attempts,
                )
                for first, last in inclusive_ranges(lease.base_offset, lease.bits)
            ],
            remaining_ms=max(0, lease.expires_at_ms - now_ms) if lease.expires_at_ms else None,
        )
    yield from redis_views.leases(queue, local.partition, session_id, after)


def _page(
    sessions: Iterable[pb.SessionInfo], request: pb.ListSessionsRequest
) -> pb.ListSessionsResponse:
    later = (session for session in sessions if session.session_id > request.page_token)
    chosen = nsmallest(request.page_size, later, key=lambda session: session.session_id)
    return pb.ListSessionsResponse(sessions=chosen)


def _sessions_by_id(queue: Queue, session_id: str) -> dict[str, int]:
    """Returns session numbers by id. A caller of Pull has one session for each request."""
    pull_prefix = sessions_of(session_id)
    return {
        open_id: number
        for open_id, number in queue.session_numbers.items()
        if open_id == session_id or open_id.startswith(pull_prefix)
    }


def _no_session(session_id: str) -> RequestRefused:
    return RequestRefused("SESSION_NOT_FOUND", f"there is no session {session_id}")


def merge_session(known: pb.SessionInfo, other: pb.SessionInfo) -> None:
    """Adds another report about the same session to `known`."""
    if known is other:
        return
    known.consumer_name = known.consumer_name or other.consumer_name
    known.selector = known.selector or other.selector
    known.message_groups += other.message_groups
    known.partitions.extend(other.partitions)
    known.leased_records += other.leased_records
    known.silent_ms = min(known.silent_ms, other.silent_ms)
    known.node_id = known.node_id or other.node_id
