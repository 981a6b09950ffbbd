"""Runs one protocol on a node: its port, its connections, and their end when the node stops."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from cluster.tasks import FailureReader, TaskGroup
from cluster.withdrawal import DISK_HANGS, Withdrawal
from node.api.admin.connections.activity import ClientActivity
from node.api.broker import BrokerApi
from node.base.background.timing import Timers
from node.base.config import NodeConfig
from node.base.counters import NodeCounters, ProtocolCounters
from node.base.log_throttle import LogThrottle
from node.base.node_warnings import NodeWarnings
from node.base.shares import Slots
from node.base.work.budget import InputTurns
from node.protocols.connection.budget import MemoryBudget, NodeInput
from node.protocols.connection.limit import ConnectionLimit
from node.protocols.connection.listener import Listener, Port
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.connection.sending import SendingBudget

_DRAIN_S = 5.0
# Accepted work cannot finish on a node that has withdrawn, so it gets only a moment.
_WITHDRAWAL_STEP_S, _WITHDRAWAL_S_MAX = 0.1, 0.5
SHUTDOWN = "the node is shutting down"


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerParts:
    """Holds the parts of a node that every server is built from."""

    config: NodeConfig
    version: str
    api: BrokerApi
    counters: NodeCounters
    registry: ConnectionRegistry
    cluster_id: Callable[[], str]  # as clients see it
    wall_ms: Callable[[], int]
    # This returns unpredictable bytes for generated names. The simulator seeds it.
    random_bytes: Callable[[int], bytes]
    on_failure: FailureReader
    certificate_expires_at_ms: Callable[[], int | None] = lambda: None  # None without TLS
    certified_hosts: Callable[[], Sequence[str]] = tuple  # those of the present certificates
    turns: InputTurns = field(default_factory=InputTurns)
    # This measures the timeouts of clients, which cannot be heard while the process is paused.
    running_clock: Timers = field(default_factory=asyncio.get_running_loop)
    input: NodeInput = field(default_factory=NodeInput)
    warnings: NodeWarnings = field(default_factory=NodeWarnings)
    withdrawal: Withdrawal = field(default_factory=Withdrawal)
    sending: SendingBudget = field(init=False)

    def __post_init__(self) -> None:
        sending = SendingBudget(self.counters, self.config.process_memory_limit)
        object.__setattr__(self, "sending", sending)

    def new_limit(self, listener: str, connections_max: int) -> ConnectionLimit:
        return ConnectionLimit(
            listener,
            connections_max,
            counters=self.counters,
            registry=self.registry,
            warnings=self.warnings,
        )


class ServedConnection(Protocol):
    """Describes a `ClientConnection` to its server."""

    closed: asyncio.Future[None]
    activity: ClientActivity

    def end_in_order(self, why: str, within_s: float) -> None: ...

    def disconnect(self) -> None: ...

    def terminate(self) -> None: ...


class ProtocolServer:
    """Implements `node.server.listeners.ListenerAdapter`. A subclass provides `new_connection`.

    Only `start` opens a socket. The simulator calls `start_tasks` and `new_connection` instead.
    """

    # Clients of such a protocol move to another node only when their connection closes.
    closes_on_drain = False

    def __init__(
        self, name: str, node: ServerParts, port: Port, *, idle_s: float, budget: MemoryBudget
    ) -> None:
        self.name = name
        self.node = node
        self.budget = budget
        self.slots = Slots("connections_max", port.connections_max)
        self.counted = node.counters.protocols[name] = ProtocolCounters()
        # These are cancelled when the server closes. An exception in one stops the node.
        self.tasks = TaskGroup(name, on_failure=node.on_failure)
        self.limit = node.new_limit(name, port.connections_max)
        self.listener = Listener(
            self.new_connection,
            port,
            idle_s=idle_s,
            clock=node.running_clock,
            on_count=partial(setattr, self.counted, "connections"),
            limit=self.limit,
        )
        # A connection stays here after its socket has closed, until its work has ended.
        self.connections: dict[ServedConnection, None] = {}
        self.is_stopping = False
        self._error_log = LogThrottle()
        node.withdrawal.watch(self._follow_withdrawal)

    def new_connection(self) -> asyncio.Protocol:
        raise NotImplementedError

    def start_tasks(self) -> None:
        self.tasks.start(self.budget.watch(), name="budget")

    async def start(self, endpoint: str) -> None:
        """Raises OSError if it cannot listen on `endpoint`."""
        self.start_tasks()
        await self.listener.start(endpoint)

    def start_draining(self) -> None:
        """Ends waiting requests or sends clients elsewhere, if the protocol can."""
        if self.closes_on_drain:
            self.shut_down(_DRAIN_S)

    def shut_down(self, within_s: float) -> None:
        """Closes the port, and each connection as soon as its accepted work is done."""
        # A refused connection makes a client try its next address at once.
        self.listener.stop_listening()
        self.is_stopping = True
        for connection in list(self.connections):
            connection.end_in_order(SHUTDOWN, within_s)

    def _follow_withdrawal(self) -> None:
        if self.node.withdrawal.is_active and (connections := list(self.connections)):
            for connection in connections:
                connection.end_in_order(DISK_HANGS, _WITHDRAWAL_STEP_S)
            self.tasks.start(_disconnect_after(connections, _WITHDRAWAL_S_MAX), name="withdrawal")

    async def stop_serving(self, *, grace_s: float) -> None:
        self.shut_down(grace_s / 4)  # A connection may close in several steps.
        await _wait_for(self.connections, grace_s)
        if grace_s:  # Nobody would send these messages again, so they get more time.
            unconfirmed = (one for one in self.connections if one.activity.sends_unconfirmed)
            await _wait_for(unconfirmed, self.node.config.grace_ms / 2_000)

    async def close(self, *, grace_s: float = 0.0) -> None:
        """Ends all connections at once. `stop_serving` has already granted them their time."""
        await self.listener.close()
        self.is_stopping = True
        for connection in list(self.connections):
            connection.terminate()
        await _wait_for(self.connections, None)
        await self.tasks.cancel_and_wait()

    def log_level(self) -> int:
        """Returns the level for an error of a client. Most are hidden, as clients can flood."""
        return logging.INFO if self._error_log.allows_line() else logging.DEBUG


async def _disconnect_after(connections: list[ServedConnection], timeout_s: float) -> None:
    await _wait_for(connections, timeout_s)
    for connection in connections:
        if not connection.closed.done():
            connection.disconnect()


async def _wait_for(connections: Iterable[ServedConnection], timeout_s: float | None) -> None:
    if closed := [one.closed for one in connections]:
        await asyncio.wait(closed, timeout=timeout_s)
