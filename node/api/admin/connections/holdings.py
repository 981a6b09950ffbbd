"""Counts and releases the leases, sessions and group memberships of client connections.

That state is on the leaders of partitions and groups, so listing or closing a connection takes
requests to them. Each *step* is one such piece of work, and steps run concurrently.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from node.api.admin.connections.activity import ClientActivity, OpenStream, PulledLease
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all, ask_each
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.base.work.pace import paced
from node.delivery.consumer_stream import SessionRequest
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.delivery.subscriptions.consumer_views import ConsumerViews
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.names import escape
from node.v1 import consume_pb2 as own
from quorumq.v1 import admin_pb2 as pb

_COUNT_TIMEOUT_S = 0.5
_GONE = ("SESSION_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND", "TOPIC_NOT_FOUND")

_QueuePartition = tuple[str, int]  # a subscription id and a partition
_DeliveredCounts = dict[OpenStream, int]  # each stream, with its connection's `delivered` count
Step = Callable[[], Awaitable[object]]


class Holdings:
    """Works on the leases, sessions and group memberships that a `ClientActivity` names."""

    def __init__(
        self, router: PartitionRouter, views: ConsumerViews, groups: CoordinatorLocator
    ) -> None:
        self._router = router
        self._views = views
        self._groups = groups

    async def count(self, clients: Iterable[ClientActivity]) -> None:
        """Updates `held` of leases and streams. Those whose leader is slow keep their last count.

        Nothing is asked about a client that held nothing and has received nothing since.
        """
        by_partition: dict[_QueuePartition, list[PulledLease]] = {}
        by_subscription: dict[str, _DeliveredCounts] = {}
        holders = (client for client in clients if client.leases or client.streams)
        async for client in paced(holders):
            _add_by_partition(client.leases or (), by_partition)
            for stream in client.streams:
                has_received_more = stream.counted_at != client.delivered
                if stream.queue is not None and (stream.held or has_received_more):
                    subscription_id = stream.request.subscription.subscription_id
                    by_subscription.setdefault(subscription_id, {})[stream] = client.delivered
        deadline = Deadline(_COUNT_TIMEOUT_S)
        steps: list[Step] = []
        for subscription_id, streams in by_subscription.items():
            steps.append(partial(self._count_streams, subscription_id, streams, deadline))
        for queue_partition, leases in by_partition.items():
            steps.append(partial(self._count_leases, queue_partition, leases, deadline))
        await self.run(steps)

    def session_steps(self, client: ClientActivity, why: str, deadline: Deadline) -> list[Step]:
        """Returns the steps that end the client's sessions, which tells its consumers `why`."""
        return [
            partial(self._kick, stream.request, group_id, why, deadline)
            for stream in client.streams
            for group_id in self._group_ids(stream.request.subscription.subscription_id)
        ]

    def release_steps(self, client: ClientActivity, deadline: Deadline) -> list[Step]:
        """Returns the steps that free the client's pulled messages and its Kafka partitions."""
        by_partition: dict[_QueuePartition, list[PulledLease]] = {}
        _add_by_partition(client.leases or (), by_partition)
        steps: list[Step] = []
        for queue_partition, leases in by_partition.items():
            steps.append(partial(self._release, queue_partition, leases, deadline))
        for group_name, member_id in client.groups.items():
            steps.append(partial(self._groups.remove_member, escape(group_name), member_id))
        return steps

    async def run(self, steps: list[Step]) -> list[RequestRefused]:
        """Returns the refusals, except those for something that no longer exists."""
        answers = await ask_all(steps, lambda step: step())
        return [
            one for one in answers if isinstance(one, RequestRefused) and one.reason not in _GONE
        ]

    def _group_ids(self, subscription_id: str) -> list[int]:
        """Returns the Raft group of each partition, or none if the subscription was deleted."""
        row = self._router.catalog.subscription_by_id(subscription_id)
        topic = None if row is None else self._router.catalog.topic(row.topic)
        return [] if topic is None else list(topic.group_ids)

    def _group_id(self, subscription_id: str, partition: int) -> int | None:
        """Returns the Raft group of one partition, or None if the catalog lacks it."""
        group_ids = self._group_ids(subscription_id)
        return group_ids[partition] if partition < len(group_ids) else None

    async def _count_streams(
        self, subscription_id: str, streams: _DeliveredCounts, deadline: Deadline
    ) -> None:
        """Sets `held` of each stream to the records that its session has leased in all partitions.
        Each leader lists its sessions from the lowest to the highest id of the streams."""
        session_ids = [stream.request.consumer.session_id for stream in streams]
        held: Counter[str] = Counter()  # by session id

        async def ask(group_id: int) -> None:
            # A page begins after its token, and a prefix of an id sorts before the id.
            after = min(session_ids)[:-1]
            last = max(session_ids)
            while after < last:
                request = pb.ListSessionsRequest(
                    subscription=subscription_id, page_size=PAGE_SIZE_MAX, page_token=after
                )
                answer = await self._router.ask(group_id, self._views.sessions, request, deadline)
                held.update({one.session_id: one.leased_records for one in answer.sessions})
                is_full = len(answer.sessions) == PAGE_SIZE_MAX
                after = answer.sessions[-1].session_id if is_full else last

        if deadline.left_s():
            await ask_each(self._group_ids(subscription_id), ask)
            for stream, delivered in streams.items():
                stream.held = held[stream.request.consumer.session_id]
                stream.counted_at = delivered

    async def _count_leases(
        self, queue_partition: _QueuePartition, leases: list[PulledLease], deadline: Deadline
    ) -> None:
        """Sets `held` of each lease from the leader's list. A lease that it lacks has ended."""
        subscription_id, partition = queue_partition
        group_id = self._group_id(subscription_id, partition)
        after = min(lease.lease_id for lease in leases) - 1
        last = max(lease.lease_id for lease in leases)
        held: dict[int, int] = {}  # by lease id
        while group_id is not None and after < last:
            if not deadline.left_s():
                return
            request = pb.ListLeasesRequest(
                subscription=subscription_id, page_size=PAGE_SIZE_MAX, page_token=str(after)
            )
            answer = await self._router.ask(group_id, self._views.leases, request, deadline)
            for listed in answer.leases:
                held[listed.lease_id] = sum(span.last - span.first + 1 for span in listed.ranges)
            after = int(answer.next_page_token or last)
        for lease in leases:
            lease.held = held.get(lease.lease_id, 0)

    async def _release(
        self, queue_partition: _QueuePartition, leases: list[PulledLease], deadline: Deadline
    ) -> None:
        subscription_id, partition = queue_partition
        request = pb.ReleaseLeasesRequest(subscription=subscription_id)
        for lease in leases:
            request.leases.add(partition=partition, lease_id=lease.lease_id)
        group_id = self._group_id(subscription_id, partition)
        if group_id is not None:
            await self._router.ask(group_id, self._views.release, request, deadline)

    async def _kick(
        self, session: SessionRequest, group_id: int, why: str, deadline: Deadline
    ) -> None:
        request = own.KickRequest(
            subscription_id=session.subscription.subscription_id,
            session_id=session.consumer.session_id,
            message=why,
        )
        await self._router.ask(group_id, self._views.kick, request, deadline)


def _add_by_partition(
    leases: Iterable[PulledLease], by_partition: dict[_QueuePartition, list[PulledLease]]
) -> None:
    for lease in leases:
        if lease.held:
            by_partition.setdefault((lease.subscription_id, lease.partition), []).append(lease)
