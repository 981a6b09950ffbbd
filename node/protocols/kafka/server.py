"""Assembles the Kafka APIs of a node, and owns its connections. It opens no socket."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

from cluster.tasks import FailureReader, TaskGroup
from node.api.broker import BrokerApi
from node.observability.counters import NodeCounters, ProtocolCounters
from node.protocols.kafka.brokers import KafkaBrokers
from node.protocols.kafka.budget import ConnectionBudget
from node.protocols.kafka.cluster_admin import ClusterRequests
from node.protocols.kafka.config_admin import ConfigRequests
from node.protocols.kafka.connection import ConnectionParts, KafkaConnection, MarkBusy
from node.protocols.kafka.group_apis import group_modules
from node.protocols.kafka.metadata import MetadataRequests
from node.protocols.kafka.options import KafkaOptions
from node.protocols.kafka.record_apis import record_modules
from node.protocols.kafka.routes import KafkaParts, KafkaRoute
from node.protocols.kafka.topic_admin import TopicRequests
from node.protocols.kafka.versions import Negotiation


class KafkaServer:
    """Has the life cycle of `node.listeners.ListenerAdapter`."""

    def __init__(
        self,
        api: BrokerApi,
        options: KafkaOptions,
        *,
        counters: NodeCounters,
        on_failure: FailureReader,
    ) -> None:
        self.counted = counters.protocols["kafka"] = ProtocolCounters()
        self.routes: dict[int, KafkaRoute] = {}
        self._background = TaskGroup("kafka", on_failure=on_failure)
        parts = KafkaParts(
            api=api, options=options, brokers=KafkaBrokers(api, options), tasks=self._background
        )
        self.modules = [
            Negotiation(self.routes),
            MetadataRequests(parts),
            TopicRequests(parts),
            ConfigRequests(parts),
            ClusterRequests(parts),
            *record_modules(parts),
            *group_modules(parts),
        ]
        for module in self.modules:
            self.routes.update((route.request.API_KEY, route) for route in module.routes())
        self._shared = ConnectionParts(
            routes=self.routes,
            callers=api.callers,
            budget=ConnectionBudget(),
            counted=self.counted,
            tasks=TaskGroup("kafka requests", on_failure=on_failure),
            connections={},
        )

    def start(self) -> None:
        self._background.start(self._shared.budget.watch(), name="budget")
        for module in self.modules:
            module.start()

    def new_connection(self, mark_busy: MarkBusy = lambda _: nullcontext()) -> KafkaConnection:
        return KafkaConnection(self._shared, mark_busy)

    def start_draining(self) -> None:
        for module in self.modules:
            module.start_draining()

    async def stop_serving(self, *, grace_s: float) -> None:
        """Closes each connection as soon as the requests that it has started are answered."""
        self._shared.is_stopping = True
        connections = list(self._shared.connections)
        for connection in connections:
            connection.advance()
        if connections:
            await asyncio.wait([connection.closed for connection in connections], timeout=grace_s)

    async def close(self) -> None:
        self._shared.is_stopping = True
        for connection in list(self._shared.connections):
            connection.abort()
        await self._shared.tasks.cancel_and_wait()
        for module in self.modules:
            await module.close()
        await self._background.cancel_and_wait()
