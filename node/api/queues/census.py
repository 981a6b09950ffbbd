"""Names and counts all queues of a namespace or a cluster, without describing each of them.

Dashboards poll these totals. The message counts come from the cluster's sampled statistics, because
a monitoring probe must not wake every queue.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from node.api.access.queue_rights import queue_right
from node.api.admin.statistics import AdminStatistics
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.work.pace import paced, pause_if_due
from node.base.work.steps import slices
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.replicated.directory import QueueAddress
from node.messaging.queues.service import NamedQueues
from node.store.metadata.listing import scan_queue_keys
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.model import namespace_of
from quorumq.v1.queues_pb2 import QueueInfo

_QUEUES_PER_TURN = 1_000


@dataclass(slots=True)
class QueueTotals:
    """Sums the counts of queues. `is_complete` means that the counts of all are known."""

    queues: int = 0
    ready_messages: int = 0
    unacknowledged_messages: int = 0
    departing_messages: int = 0  # dead letters on their way; the statistics do not have them
    is_complete: bool = True

    def add(self, info: QueueInfo) -> None:
        self.queues += 1
        self.ready_messages += info.ready_messages
        self.unacknowledged_messages += info.unacknowledged_messages
        account = info.account
        self.departing_messages += account.waiting_dead_letters - account.kept_dead_letters
        self.is_complete &= info.HasField("ready_messages")


@dataclass(eq=False, repr=False)
class QueueCensus:
    """Covers the queues that the caller may describe. A namespace of None stands for all. The
    caller must ensure that it has few enough shared topics to be surveyed."""

    queues: NamedQueues
    statistics: AdminStatistics
    _addresses: list[QueueAddress] = field(default_factory=list)  # of the whole cluster
    _version: tuple[int, int] | None = None  # of the catalog, when they were read

    async def names(self, namespace: str | None, context: RequestContext) -> list[tuple[str, str]]:
        """Returns the namespace and the name of each queue."""
        replicated = await self._replicated(namespace, context)
        exclusive = await self._exclusive(namespace, context)
        names = [(queue.namespace, queue.name) for queue in replicated]
        return names + [(namespace_of(queue.key), queue.name) for queue in exclusive]

    async def totals(
        self, namespace: str | None, context: RequestContext
    ) -> dict[str, QueueTotals]:
        """Returns the totals of each namespace that has a queue. Raises RequestRefused."""
        totals = defaultdict[str, QueueTotals](QueueTotals)
        replicated = await self._replicated(namespace, context)
        topics = {queue.topic for queue in replicated}
        samples = await self.statistics.subscriptions_of(topics, context)
        for some in slices(replicated, _QUEUES_PER_TURN):
            for queue in some:
                total = totals[queue.namespace]
                total.queues += 1
                if (sample := samples.pop((queue.topic, queue.subscription), None)) is not None:
                    total.ready_messages += sample.backlog_records
                    total.unacknowledged_messages += sample.leased_records
                    total.is_complete &= not sample.is_partial
            await pause_if_due()
        if exclusive := await self._exclusive(namespace, context):
            infos = await self.queues.describe_all(exclusive, context, with_counts=False)
            async for info in paced(infos):
                totals[info.namespace].add(info)
        return dict(totals)

    async def _replicated(
        self, namespace: str | None, context: RequestContext
    ) -> list[QueueAddress]:
        catalog = self.queues.catalog
        if is_surveyed(catalog):
            version = catalog.alterations, catalog.shared.changes
            if version != self._version:
                self._addresses = await self._scan("")
                self._version = version
            addresses = [one for one in self._addresses if namespace in (None, one.namespace)]
        else:
            addresses = await self._scan(f"{namespace}/" if namespace else "")
        if context.authorizer is None:
            return addresses
        return [one async for one in paced(addresses) if context.has(_describing(one))]

    async def _scan(self, prefix: str) -> list[QueueAddress]:
        directory = self.queues.declarations.directory
        keys = scan_queue_keys(self.queues.catalog, prefix)
        return [address async for key in keys if (address := directory.address_of(key))]

    async def _exclusive(self, namespace: str | None, context: RequestContext) -> list[QueueHandle]:
        visible = []
        async for target in paced(self.queues.transient.directory.all()):
            is_wanted = namespace in (None, namespace_of(target.key))
            queue = self.queues.known(target.key) if is_wanted else None
            if queue and context.has(queue_right(Action.DESCRIBE, queue.key, queue, context)):
                visible.append(queue)
        return visible


def _describing(queue: QueueAddress) -> Permission:
    return Permission(Action.DESCRIBE, queue.topic, queue.subscription, alias=queue.key)
