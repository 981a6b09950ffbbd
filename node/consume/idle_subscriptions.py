"""Deletes subscriptions that have been unused for `idle_expiry_ms`.

The leader of partition 0 polls all partitions for the sessions, owners and commits in their logs.
It thus sees consumers of other partitions, even those that are cut off from partition 0 or came and
went between two polls. Only the clock is not replicated. It restarts at a new leader, and when a
partition does not answer.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from cluster.controller import commands as c
from cluster.tasks import TaskGroup
from node.consume.passing_time import passing_ms
from node.consume.queue.leader.registry import DispatcherRegistry
from node.metadata.catalog_access import CatalogAccess
from node.metadata.objects.group_records import active_group, empty_generation
from node.metadata.partition_router import PartitionRouter
from node.metadata.topics import commands as t
from node.metadata.topics.model import Subscription, Topic
from node.metadata.topics.subscription_settings import IDLE_EXPIRY_MS_MAX, idle_expiry_ms
from node.replica.local import LocalReplica
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused
from node.rpc.fan_out import ask_all
from node.v1 import consume_pb2 as pb

logger = logging.getLogger(__name__)

_TICK_S = 1.0
_POLLS = 4  # per expiry period; each one wakes all partitions
_ASK_S = 5.0


@dataclass(slots=True)
class _Clock:
    """Holds how long a subscription had been unused at the last poll, which returned `seen`."""

    idle_ms: int = 0
    since_poll_ms: int = IDLE_EXPIRY_MS_MAX  # The first poll is due at once.
    seen: Sequence[pb.SubscriptionUse] = ()
    group_generation: int = 0
    is_polling: bool = False


class IdleSubscriptions:
    """Polls the subscriptions whose partition 0 this node leads, and answers such polls."""

    def __init__(
        self,
        router: PartitionRouter,
        access: CatalogAccess,
        dispatchers: DispatcherRegistry,
        tasks: TaskGroup,
    ) -> None:
        self._router = router
        self._access = access
        self._dispatchers = dispatchers
        self._tasks = tasks
        self._clocks: dict[str, _Clock] = {}  # by subscription id
        self._use = router.offer(
            "subscription.use", pb.SubscriptionUseRequest, pb.SubscriptionUse, self._use_here
        )
        tasks.start(self._watch(), name="idle subscriptions")

    async def _watch(self) -> None:
        seen_version, expiring = 0, list[Subscription]()
        async for elapsed_ms in passing_ms(_TICK_S):
            catalog, clocks = self._access.catalog, self._clocks
            if catalog.version != seen_version:
                seen_version = catalog.version
                expiring = [row for row in catalog.subscriptions() if idle_expiry_ms(row.settings)]
            self._clocks = {}
            for row in expiring:
                topic = catalog.topic(row.topic)
                if topic is None or self._router.led_here(topic.group_ids[0]) is None:
                    continue
                clock = clocks.get(row.subscription_id, _Clock())
                self._clocks[row.subscription_id] = clock
                clock.since_poll_ms += elapsed_ms
                is_due = clock.since_poll_ms * _POLLS >= idle_expiry_ms(row.settings)
                if is_due and not clock.is_polling:
                    clock.is_polling = True
                    name = f"poll {row.subscription_id}"
                    self._tasks.start(self._poll(topic, row, clock), name=name)

    async def _poll(self, topic: Topic, row: Subscription, clock: _Clock) -> None:
        elapsed_ms, clock.since_poll_ms = clock.since_poll_ms, 0
        request = pb.SubscriptionUseRequest(subscription_id=row.subscription_id)
        deadline = Deadline(_ASK_S)

        async def ask(group_id: int) -> pb.SubscriptionUse:
            return await self._router.ask(group_id, self._use, request, deadline)

        answers = await ask_all(topic.group_ids, ask)
        seen = [answer for answer in answers if isinstance(answer, pb.SubscriptionUse)]
        is_idle = seen == clock.seen and not any(answer.is_used for answer in seen)
        # The members of a consumer group leave no trace in the partitions unless they commit.
        catalog = self._access.catalog
        generation = empty_generation(catalog, topic, row)
        is_idle &= generation == clock.group_generation and not active_group(catalog, topic, row)
        clock.group_generation = generation
        clock.idle_ms = clock.idle_ms + elapsed_ms if is_idle else 0
        clock.seen = seen if len(seen) == topic.partitions else ()
        if clock.idle_ms >= idle_expiry_ms(row.settings):
            await self._delete(topic, row)
        clock.is_polling = False

    async def _delete(self, topic: Topic, row: Subscription) -> None:
        """Deletes it unless it was altered meanwhile. Each partition then drops its own state."""

        def command() -> t.DeleteSubscription:
            if self._access.catalog.subscription_by_id(row.subscription_id) != row:
                raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "it was altered or deleted")
            return t.DeleteSubscription(subscription_id=row.subscription_id)

        try:
            await self._access.command(command, c.Done, Deadline(_ASK_S))
        except RequestRefused as refused:  # The next poll tries again.
            logger.info("subscription %s of %s stays for now: %s", row.name, topic.name, refused)
        else:
            logger.info("subscription %s of %s was idle and is deleted", row.name, topic.name)

    async def _use_here(
        self, local: LocalReplica, request: pb.SubscriptionUseRequest
    ) -> pb.SubscriptionUse:
        await local.group.read_index()
        machine, subscription_id = local.store.machine, request.subscription_id
        if (queue := machine.queues.get(subscription_id)) is not None:
            _, leader = self._dispatchers.queue_leader(local.group_id, subscription_id)
            # Pulls that found nothing are known to one leader only.
            marks = local.store.leader_term, leader.lifetime.pull_count, queue.next_session
            return pb.SubscriptionUse(
                is_used=bool(queue.sessions or leader.supply.watchers), marks=marks
            )
        if (position := machine.positions.get(subscription_id)) is None:
            return pb.SubscriptionUse()
        return pb.SubscriptionUse(
            is_used=subscription_id in machine.positions.owners,
            marks=(position.generation, position.log_time_ms),
        )
