"""Runs a port that serves an API over HTTP: its listener, its limits and its draining."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.addresses import host_of
from cluster.withdrawal import DISK_HANGS
from node.base.background.timing import wait_until
from node.base.rpc.errors import RequestRefused
from node.base.shares import Slots
from node.protocols.connection.listener import Listener, Port
from node.protocols.connection.server import ServerParts
from node.protocols.connection.trusted_proxies import TrustedProxies
from node.protocols.http.browser_guard import BrowserGuard
from node.protocols.http.connection import ApiConnection
from node.protocols.http.large_bodies import BodyUpload
from node.protocols.http.monitoring import TLS_REQUIRED
from node.protocols.http.transfers import TransferBudget


class ActiveRequests:
    """Counts a request for the duration of a `with` block."""

    def __init__(self) -> None:
        self._count = 0
        self._has_finished_one = asyncio.Event()

    def __enter__(self) -> None:
        self._count += 1

    def __exit__(self, *_exception: object) -> None:
        self._count -= 1
        self._has_finished_one.set()

    async def fall_quiet(self, within_s: float) -> None:
        """Returns when no request is in progress, or when the time is up."""
        await wait_until(lambda: not self._count, self._has_finished_one, within_s)


class HttpServer:
    """Implements `node.server.listeners.ListenerAdapter`. A subclass provides `new_connection`."""

    def __init__(
        self,
        name: str,
        node: ServerParts,
        port: Port,
        *,
        endpoints: tuple[str, ...],
        idle_ms: int,
        on_count: Callable[[int], object],
    ) -> None:
        """Browsers may address the port by the hosts of `endpoints`."""
        self.node = node
        config = node.config
        self._proxies = TrustedProxies.of(config)
        self.listener = Listener(
            self._accept,
            port,
            plaintext_refusal=TLS_REQUIRED,
            idle_s=idle_ms / 1000,
            clock=node.running_clock,
            on_count=on_count,
            limit=node.new_limit(name, port.connections_max),
        )
        own_hosts = map(host_of, (config.advertise, *endpoints))
        # In a listen address, `*` means every interface and not every name.
        named = (host for host in own_hosts if "*" not in host)
        self.guard = BrowserGuard((*config.http_allowed_hosts, *named), node.certified_hosts)
        self.budget = TransferBudget()
        self.slots = Slots("connections_max", port.connections_max)
        self.active = ActiveRequests()
        self._is_stopping = False
        self._is_refusing = False
        node.withdrawal.watch(self._follow_withdrawal)

    @property
    def is_draining(self) -> bool:
        """Whether each connection closes after its next response."""
        return self._is_stopping or self.node.withdrawal.is_active

    def _follow_withdrawal(self) -> None:
        """Ends the requests in progress, which would wait for the disk or for a peer."""
        if self.node.withdrawal.is_active:
            self.listener.abort_all()

    def new_connection(self) -> asyncio.Protocol:
        raise NotImplementedError

    def _accept(self) -> asyncio.Protocol:
        connection = self.new_connection()
        assert isinstance(connection, ApiConnection)
        connection.proxies = self._proxies
        return connection

    def new_upload(self, transport: asyncio.Transport, user: str) -> BodyUpload:
        return BodyUpload(self.node.input, self.listener, transport, user)

    def check_node(self, wanted_cluster_id: str | None = None) -> None:
        """Raises RequestRefused unless this node may take a request now."""
        node = self.node
        if self._is_refusing:
            raise RequestRefused("NODE_DRAINING", "the node is shutting down; use another one")
        if node.withdrawal.is_active:
            raise RequestRefused("NODE_DRAINING", f"{DISK_HANGS}; use another node")
        if wanted_cluster_id and wanted_cluster_id != node.cluster_id():
            raise RequestRefused("WRONG_CLUSTER", f"this node is of cluster {node.cluster_id()}")
        if node.counters.calls_now > node.config.calls_max:
            node.counters.throttled_requests += 1
            text = f"the limit of {node.config.calls_max} concurrent calls is reached"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000)

    async def start(self, endpoint: str) -> None:
        """Raises OSError if it cannot listen on `endpoint`."""
        await self.listener.start(endpoint)

    def start_draining(self) -> None:
        """Closes each connection after its next response."""
        self._is_stopping = True

    async def stop_serving(self, *, grace_s: float) -> None:
        """Rejects further API requests, and waits for those that were accepted."""
        self._is_refusing = True
        await self.active.fall_quiet(grace_s)

    async def close(self, *, grace_s: float) -> None:
        """Lets clients read their last responses for up to `grace_s`, then closes everything."""
        self.listener.stop_listening()
        await self.active.fall_quiet(grace_s)
        await self.listener.close()
