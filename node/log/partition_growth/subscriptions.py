"""Opens a topic's existing subscriptions in the partitions that were added after them."""

from __future__ import annotations

import asyncio
import logging

from cluster.tasks import TaskGroup
from node.base.background.timing import RETRY_S
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.metadata.topics.model import Subscription, Topic
from node.store.replica.local import LocalReplica
from node.v1 import growth_pb2 as own
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb

logger = logging.getLogger(__name__)


class AddedSubscriptions:
    """Each new leader of an added partition opens the subscriptions that are missing there.

    They begin at the partition's first record, whatever their start was.
    """

    def __init__(
        self,
        router: PartitionRouter,
        begin: PartitionOperation[admin.CreateSubscriptionRequest, admin.SubscriptionPartition],
        tasks: TaskGroup,
    ) -> None:
        self._router = router
        self._begin = begin
        self._elected: dict[int, None] = {}  # the groups to check
        self._passive: dict[int, int] = {}  # the topics of groups that are being restored
        self._woken = asyncio.Event()
        self._open = router.offer("partition.open_added", self._open_here)
        router.watch_leaders(self._leader_changed)
        router.watch_catalog(self._catalog_changed)
        tasks.start(self._watch(), name="added subscriptions")

    async def open_all(self, topic: Topic, deadline: Deadline) -> None:
        """Returns when the added partitions are ready for consumers, or at the deadline."""
        group_ids = topic.group_ids[topic.initial_partitions :]
        await self._router.ask_all(group_ids, self._open, own.OpenAddedRequest(), deadline)

    def _leader_changed(self, group_id: int) -> None:
        if self._router.instances.host(group_id) is not None:
            return  # A shared topic has one partition.
        local = self._router.local(group_id)
        if local is None or not local.group.elected_term:
            return
        topic = self._router.catalog.topic(local.topic)
        if topic is None or topic.growth_of(local.partition) is None:
            return
        if self._router.catalog.is_passive(topic.number):  # A restore or a mirror has it.
            self._passive[group_id] = topic.number
        else:
            self._elected[group_id] = None
            self._woken.set()

    def _catalog_changed(self) -> None:
        for group_id, number in list(self._passive.items()):
            if not self._router.catalog.is_passive(number):
                del self._passive[group_id]
                self._leader_changed(group_id)

    async def _watch(self) -> None:
        for topic in self._router.catalog.topics():
            for group_id in topic.group_ids[topic.initial_partitions :]:
                self._leader_changed(group_id)
        while True:
            await self._woken.wait()
            self._woken.clear()
            group_ids = list(self._elected)
            self._elected = {}
            answers = await self._router.ask_all(
                group_ids, self._open, own.OpenAddedRequest(), Deadline(HOLD_S)
            )
            for group_id, answer in zip(group_ids, answers, strict=True):
                if isinstance(answer, RequestRefused):
                    logger.info("group %d: subscriptions are not open yet: %s", group_id, answer)
                    self._leader_changed(group_id)
            await asyncio.sleep(RETRY_S)

    async def _open_here(
        self, local: LocalReplica, _request: own.OpenAddedRequest
    ) -> own.OpenAddedResponse:
        catalog = self._router.catalog
        machine = local.store.machine
        topic = catalog.topic(local.topic)
        missing = [
            row
            for row in catalog.subscriptions_of(local.topic)
            if topic is not None
            and topic.was_added_after(local.partition, row)
            and machine.queues.get(row.subscription_id) is None
            and machine.positions.get(row.subscription_id) is None
        ]

        async def begin(row: Subscription) -> admin.SubscriptionPartition:
            request = admin.CreateSubscriptionRequest(
                name=row.subscription_id,
                config=admin.SubscriptionConfig(kind=admin.SubscriptionKind.Name(row.kind)),
                start=pb.StartPosition(earliest=pb.Earliest()),
            )
            return await self._router.ask(local.group_id, self._begin, request, Deadline(HOLD_S))

        await ask_each(missing, begin)
        return own.OpenAddedResponse()
