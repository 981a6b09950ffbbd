"""Puts the parts of routing together, and publishes the broker's own messages through exchanges."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from cluster.api import Cluster
from node.metadata.catalog_access import CatalogAccess
from node.metadata.partition_router import PartitionRouter
from node.observability.counters import NodeCounters
from node.produce.publisher import Publisher
from node.queues.replicated.directory import QueueDirectory
from node.queues.transient.service import TransientQueues
from node.routing.barrier import TopologyBarrier
from node.routing.copies import CopySender, Failures, RoutedMessage
from node.routing.origin import remove_exchange
from node.routing.router import ExchangeRouter, Route
from node.routing.topology import RoutingTopology
from node.rpc.call import HOLD_S, Deadline
from quorumq.v1.records_pb2 import Record


class RoutingCore:
    """Serves one node. It checks no rights or quotas."""

    def __init__(
        self,
        cluster: Cluster,
        partitions: PartitionRouter,
        *,
        publisher: Publisher,
        transient: TransientQueues,
        barrier: TopologyBarrier,
        counters: NodeCounters,
    ) -> None:
        self.catalog = catalog = partitions.catalog
        queues, access = QueueDirectory(catalog), CatalogAccess(cluster.controller, catalog)
        self.barrier = barrier
        self.topology = RoutingTopology(partitions, access, queues, transient.directory, barrier)
        self.router = ExchangeRouter(catalog, queues, transient.directory)
        self._counters = counters
        self.copies = CopySender(catalog, publisher, transient, counters)

    async def republish(
        self, namespace: str, exchange: str, letters: Sequence[tuple[Record, Collection[str]]]
    ) -> Failures:
        """Routes each record by its subject and headers, to all but the queues named with it.

        The exchange may be internal or missing. The records lose their exchange header. Returns
        for each why a copy was refused, or raises RequestRefused if it has sent none.
        """
        deadline = Deadline(HOLD_S)
        await self.barrier.catch_up(deadline)
        messages: dict[int, RoutedMessage] = {}
        for place, (record, skipped) in enumerate(letters):
            remove_exchange(record)
            if (route := self._route(namespace, exchange, record, skipped)) is not None:
                data = record.SerializeToString()
                messages[place] = RoutedMessage(route, data, bool(record.dedup_id))
        failures = await self.copies.store(list(messages.values()), deadline)
        routed = sum(message.route.is_routed for message in messages.values())
        self._counters.lost_dead_letters += len(letters) - routed
        by_place = dict(zip(messages, failures, strict=True))
        return [by_place.get(place) for place in range(len(letters))]

    def _route(
        self, namespace: str, exchange: str, record: Record, skipped: Collection[str]
    ) -> Route | None:
        route = self.router.route(namespace, exchange, (record.subject,), lambda: record.headers)
        if route is None or not skipped:
            return route
        return Route(route.exchange, [one for one in route.destinations if one.name not in skipped])
