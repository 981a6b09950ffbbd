"""Puts the parts of routing together, and publishes dead letters through exchanges."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.delivery.dead_letters.routes import LetterCopy, destination_deleted
from node.delivery.dead_letters.targets import ACTIVEMQ_ROUTE
from node.log.events.unroutable import UnroutableMessages
from node.log.produce.publisher import BatchingPublisher
from node.messaging.queues.refused_copies import RefusedCopies
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.queues.transient.service import TransientQueues
from node.messaging.routing.awaited_copies import store_copies
from node.messaging.routing.barrier import TopologyBarrier
from node.messaging.routing.copies import CopySender
from node.messaging.routing.forms import CopyForms, MessageCopies
from node.messaging.routing.router import ExchangeRouter, Route, RoutedQueue
from node.messaging.routing.sns.forms import SnsOptions
from node.messaging.routing.statistics import RoutingStatistics
from node.messaging.routing.submission import RoutedMessage
from node.messaging.routing.topology import RoutingTopology
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.routing.model import ExchangeKind, StoredExchange
from quorumq.v1.records_pb2 import Record


class RoutingCore:
    """A node's routing, which checks no rights or quotas.

    `topology` changes exchanges and bindings, `barrier` keeps this node's view of them current,
    `router` finds a message's queues, and `copies` stores it in them.
    """

    def __init__(
        self,
        access: CatalogAccess,
        partitions: PartitionRouter,
        *,
        publisher: BatchingPublisher,
        transient: TransientQueues,
        barrier: TopologyBarrier,
        refused: RefusedCopies,
        unroutable: UnroutableMessages,
        counters: NodeCounters,
        budget: WorkBudget,
        tasks: TaskGroup,
        open_default_target: Callable[[str], Awaitable[None]],
        sns: SnsOptions,
    ) -> None:
        """`open_default_target` creates the ActiveMQ.DLQ of a namespace."""
        self._open_default_target = open_default_target
        self.work = budget
        self.catalog = catalog = partitions.catalog
        queues = QueueDirectory(catalog)
        self.barrier = barrier
        self.topology = RoutingTopology(access, queues, transient.directory, barrier, tasks)
        self.router = ExchangeRouter(catalog, queues, transient.directory, self.work)
        # The subscribers of a message from MQTT have it already, so it never leaves by a mapping.
        self.mqtt_router = ExchangeRouter(
            catalog, queues, transient.directory, self.work, reaches_mqtt=False
        )
        self._exclusive_queues = transient.directory
        statistics = RoutingStatistics(counters, refused, unroutable)
        forms = CopyForms(sns)
        self.copies = CopySender(catalog, publisher, transient, forms, statistics, self.work)
        self.back_pressure = self.copies.back_pressure

    async def route_letter(
        self, namespace: str, exchange: str, keys: tuple[str, ...], record: Record
    ) -> Sequence[RoutedQueue]:
        """Routes a dead letter by its keys and headers. The exchange may be internal or missing.

        Raises RequestRefused.
        """
        if not self.barrier.is_current():
            await self.barrier.catch_up(Deadline(HOLD_S))
        if exchange == ACTIVEMQ_ROUTE.exchange and record.subject == ACTIVEMQ_ROUTE.routing_key:
            await self._open_default_target(namespace)
        return await self.router.route_letter(namespace, exchange, keys, record)

    def letter_forms(self, data: bytes, exchange: str) -> MessageCopies:
        return self.copies.forms.of(data, exchange)

    async def copy_letters(
        self, namespace: str, exchange: str, copies: Sequence[LetterCopy]
    ) -> list[dict[str, RequestRefused]]:
        """Publishes dead letters to queues that `route_letter` has returned. Returns the refusals
        of each by `storage_id`."""
        stored = StoredExchange(namespace=namespace, name=exchange, kind=ExchangeKind.FANOUT)
        routes: dict[int, Route] = {}  # Dead letters with the same list object share a route.
        messages = []
        for data, queues, has_dedup_id in copies:
            if (route := routes.get(id(queues))) is None:
                route = routes[id(queues)] = Route(stored, cast("Sequence[RoutedQueue]", queues))
            messages.append(RoutedMessage(route, data, has_dedup_id))
        refusals: dict[int, dict[str, RequestRefused]] = {id(one): {} for one in messages}

        def note(message: RoutedMessage, storage_id: str | None, refused: RequestRefused) -> None:
            assert storage_id is not None, "no message had failed before it was sent"
            refusals[id(message)][storage_id] = refused

        await store_copies(self.copies, messages, Deadline(HOLD_S), on_refusal=note)
        # The sender reports no failure for a queue that has ended meanwhile.
        ended = {route: self._ended_queues(route) for route in routes.values()}
        return [refusals[id(one)] | ended[one.route] for one in messages]

    def _ended_queues(self, route: Route) -> dict[str, RequestRefused]:
        return {
            target.storage_id: destination_deleted()
            for target in route.transient_queues
            if not (target.is_mailbox or self._exclusive_queues.has(target))
        }
