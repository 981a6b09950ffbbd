"""Counts and returns what connections hold at the leaders of partitions and groups."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from node.admin.connections.activity import ClientActivity, PulledLease
from node.admin.consumer_views import ConsumerViews
from node.consume.consumer_stream import SessionRequest
from node.consume.groups.locator import CoordinatorLocator
from node.metadata.partition_router import PartitionRouter
from node.metadata.topics.names import escape
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused
from node.rpc.fan_out import ask_all
from node.rpc.paging import PAGE_SIZE_MAX
from node.v1 import consume_pb2 as own
from quorumq.v1 import admin_pb2 as pb

_COUNT_S = 0.5
_CONNECTIONS_PER_TURN = 250
_GONE = ("SESSION_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND", "TOPIC_NOT_FOUND")

_Place = tuple[str, int]  # a subscription id and a partition
Step = Callable[[], Awaitable[object]]


class Holdings:
    """Works on the leases, sessions and group memberships that a `ClientActivity` names."""

    def __init__(
        self, router: PartitionRouter, views: ConsumerViews, groups: CoordinatorLocator
    ) -> None:
        self._router = router
        self._views = views
        self._groups = groups

    async def count_leases(self, clients: Iterable[ClientActivity]) -> None:
        """Updates `held` of pulled leases. Those whose leader is slow keep their last count."""
        places: dict[_Place, list[PulledLease]] = {}
        for number, client in enumerate((one for one in clients if one.leases), 1):
            _group(client.leases or (), places)
            if number % _CONNECTIONS_PER_TURN == 0:
                await asyncio.sleep(0)
        deadline = Deadline(_COUNT_S)
        await ask_all(list(places), lambda place: self._count(place, places[place], deadline))

    def session_steps(self, client: ClientActivity, why: str, deadline: Deadline) -> list[Step]:
        """Returns the steps that end the client's sessions, which tells its consumers `why`."""
        return [
            partial(self._kick, stream.request, group_id, why, deadline)
            for stream in client.streams
            for group_id in self._group_ids(stream.request.subscription.subscription_id)
        ]

    def release_steps(self, client: ClientActivity, deadline: Deadline) -> list[Step]:
        """Returns the steps that free the client's pulled messages and its Kafka partitions."""
        places: dict[_Place, list[PulledLease]] = {}
        _group(client.leases or (), places)
        steps: list[Step] = [partial(self._release, *item, deadline) for item in places.items()]
        remove = self._groups.remove_member
        steps += [partial(remove, escape(name), member) for name, member in client.groups.items()]
        return steps

    async def run(self, steps: list[Step]) -> list[RequestRefused]:
        """Returns the refusals that have left something held."""
        answers = await ask_all(steps, lambda step: step())
        return [
            one for one in answers if isinstance(one, RequestRefused) and one.reason not in _GONE
        ]

    def _group_ids(self, subscription_id: str) -> list[int]:
        row = self._router.catalog.subscription_by_id(subscription_id)
        topic = None if row is None else self._router.catalog.topic(row.topic)
        return [] if topic is None else list(topic.group_ids)

    async def _count(self, place: _Place, leases: list[PulledLease], deadline: Deadline) -> None:
        subscription_id, partition = place
        group_ids = self._group_ids(subscription_id)[partition : partition + 1]
        after, last = min(one.lease_id for one in leases) - 1, max(one.lease_id for one in leases)
        held: dict[int, int] = {}
        while group_ids and after < last:
            if not deadline.left_s():
                return
            request = pb.ListLeasesRequest(
                subscription=subscription_id, page_size=PAGE_SIZE_MAX, page_token=str(after)
            )
            answer = await self._router.ask(group_ids[0], self._views.leases, request, deadline)
            for lease in answer.leases:
                held[lease.lease_id] = sum(one.last - one.first + 1 for one in lease.ranges)
            after = int(answer.next_page_token or last)
        for one in leases:
            one.held = held.get(one.lease_id, 0)

    async def _release(self, place: _Place, leases: list[PulledLease], deadline: Deadline) -> None:
        subscription_id, partition = place
        request = pb.ReleaseLeasesRequest(subscription=subscription_id)
        for one in leases:
            request.leases.add(partition=partition, lease_id=one.lease_id)
        for group_id in self._group_ids(subscription_id)[partition : partition + 1]:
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


def _group(leases: Iterable[PulledLease], places: dict[_Place, list[PulledLease]]) -> None:
    for lease in leases:
        if lease.held:
            places.setdefault((lease.subscription_id, lease.partition), []).append(lease)
