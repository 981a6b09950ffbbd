"""Asks a topic's partitions for the sessions, owners and commits of its subscriptions."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from cluster import features
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_each
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.store.metadata.objects.group_records import active_group, empty_generation
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Subscription, Topic
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as pb

IN_USE = b""


class SubscriptionUseProbe:
    """Reduces the traces of each subscription's use to a digest, which changes with every use.

    Two equal digests thus rule out consumers of any partition, even those that came and went.
    """

    def __init__(self, router: PartitionRouter, dispatchers: DispatcherRegistry) -> None:
        self._router = router
        self._dispatchers = dispatchers
        self._one = router.offer("subscription.use", self._one_here)
        self._many = router.offer("subscription.uses", self._many_here)

    async def digests(
        self, topic: Topic, rows: Sequence[Subscription], deadline: Deadline
    ) -> list[bytes]:
        """Returns IN_USE for a subscription that has a consumer now. Raises RequestRefused unless
        every partition answers."""
        ids = [row.subscription_id for row in rows]
        answers = await ask_each(topic.group_ids, lambda group: self._ask(group, ids, deadline))
        by_row = zip(*answers, strict=True)
        return [self._digest(topic, row, uses) for row, uses in zip(rows, by_row, strict=True)]

    def _digest(self, topic: Topic, row: Subscription, uses: Sequence[pb.SubscriptionUse]) -> bytes:
        catalog = self._router.catalog
        if any(use.is_used for use in uses) or active_group(catalog, topic, row):
            return IN_USE
        # The members of a consumer group leave no trace in the partitions unless they commit.
        traces = empty_generation(catalog, topic, row), [list(use.marks) for use in uses]
        return hashlib.blake2b(repr(traces).encode(), digest_size=12).digest()

    async def _ask(
        self, group_id: int, ids: Sequence[str], deadline: Deadline
    ) -> Sequence[pb.SubscriptionUse]:
        router = self._router
        if router.catalog.counters.machine_version >= features.IDLE_MARKS:
            request = pb.SubscriptionUsesRequest(subscription_ids=ids)
            return (await router.ask(group_id, self._many, request, deadline)).uses
        requests = [pb.SubscriptionUseRequest(subscription_id=one) for one in ids]
        return await ask_each(requests, lambda one: router.ask(group_id, self._one, one, deadline))

    async def _one_here(
        self, local: LocalReplica, request: pb.SubscriptionUseRequest
    ) -> pb.SubscriptionUse:
        await local.group.read_index()
        return await self._use(local, request.subscription_id)

    async def _many_here(
        self, local: LocalReplica, request: pb.SubscriptionUsesRequest
    ) -> pb.SubscriptionUses:
        await local.group.read_index()
        uses = [await self._use(local, one) for one in request.subscription_ids]
        return pb.SubscriptionUses(uses=uses)

    async def _use(self, local: LocalReplica, subscription_id: str) -> pb.SubscriptionUse:
        machine = local.store.machine
        if (queue := machine.queues.get(subscription_id)) is not None:
            _, leader = self._dispatchers.queue_leader(local.group_id, subscription_id)
            has_consumer = queue.sessions or queue.prepared or leader.supply.watchers
            if has_consumer or leader.lifetime.awaits_delayed():
                return pb.SubscriptionUse(is_used=True)
            if mark := await leader.idle_mark.place():
                return pb.SubscriptionUse(marks=(mark, queue.next_session))
            # Without a mark, pulls that found nothing are known to one leader only.
            marks = local.store.leader_term, leader.lifetime.pull_count, queue.next_session
            return pb.SubscriptionUse(marks=marks)
        positions = machine.positions
        if (position := positions.get(subscription_id)) is None:
            return pb.SubscriptionUse()
        return pb.SubscriptionUse(
            is_used=subscription_id in positions.owners or positions.is_staged(subscription_id),
            marks=(position.generation, position.log_time_ms),
        )
