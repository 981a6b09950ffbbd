"""Assembles the AMQP protocol of a node, and owns its connections. It opens no socket."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

from cluster.tasks import FailureReader, TaskGroup
from node.api.broker import BrokerApi
from node.observability.counters import NodeCounters, ProtocolCounters
from node.protocols.amqp.budget import AmqpBudget
from node.protocols.amqp.connection import AmqpConnection, MarkBusy, SharedByConnections
from node.protocols.amqp.consuming import AmqpConsuming
from node.protocols.amqp.options import AmqpOptions
from node.protocols.amqp.parts import AmqpModules, AmqpParts
from node.protocols.amqp.publishing import AmqpPublishing
from node.protocols.amqp.topology import TopologyMethods

_DRAIN_S = 5.0


class AmqpServer:
    """Has the life cycle of `node.listeners.ListenerAdapter`."""

    def __init__(
        self,
        api: BrokerApi,
        options: AmqpOptions,
        *,
        counters: NodeCounters,
        on_failure: FailureReader,
    ) -> None:
        self.counted = counters.protocols["amqp"] = ProtocolCounters()
        self.budget = AmqpBudget()
        self._tasks = TaskGroup("amqp", on_failure=on_failure)
        parts = AmqpParts(api=api, options=options, counted=self.counted, tasks=self._tasks)
        self.modules = AmqpModules(
            AmqpPublishing(parts), AmqpConsuming(parts), TopologyMethods(parts)
        )
        self._shared = SharedByConnections(
            parts=parts, modules=self.modules, budget=self.budget, connections={}
        )

    def start(self) -> None:
        self._tasks.start(self.budget.watch(), name="budget")

    def new_connection(self, mark_busy: MarkBusy = lambda _: nullcontext()) -> AmqpConnection:
        return AmqpConnection(self._shared, mark_busy)

    def start_draining(self) -> None:
        """Closes each connection with 320 as soon as the messages that it has sent are stored."""
        self._shut_down(_DRAIN_S)

    async def stop_serving(self, *, grace_s: float) -> None:
        if closed := self._shut_down(grace_s / 4):
            await asyncio.wait(closed, timeout=grace_s)

    async def close(self) -> None:
        for connection in list(self._shared.connections):
            connection.abort()
        if closed := self._shut_down(0.0):
            await asyncio.wait(closed)
        await self.modules.consuming.close()
        await self.modules.publishing.close()
        await self._tasks.cancel_and_wait()

    def _shut_down(self, within_s: float) -> list[asyncio.Future[None]]:
        self._shared.is_stopping = True
        connections = list(self._shared.connections)
        for connection in connections:
            connection.shut_down(within_s)
        return [connection.closed for connection in connections]
