"""Runs a node's gRPC server for clients.

With TLS or the PROXY protocol, a relay accepts the connections and gRPC listens on a private
socket. Otherwise gRPC binds the port itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import grpc.aio

from cluster.addresses import port_of
from cluster.tasks import TaskGroup
from node.api.auth.credentials import AUTHORIZATION_BYTES_MAX
from node.base import startup
from node.base.records.ingest import REQUEST_BYTES_MAX
from node.base.system_calls import private_socket
from node.base.tls.terminator import TlsTerminator
from node.protocols.connection.proxy_stream import ProxyPolicy
from node.protocols.connection.server import ServerParts
from node.protocols.connection.trusted_proxies import TrustedProxies
from node.protocols.grpc.adapter import SMALL_REQUEST_BYTES_MAX, GrpcAdapter
from node.protocols.grpc.binding import bind, bind_unix
from node.protocols.grpc.connections import GrpcConnections
from node.protocols.grpc.direct_limit import EXCESS_MAX, DirectLimit
from node.protocols.grpc.ending import note_starters
from node.protocols.grpc.handlers import grpc_handlers
from node.protocols.grpc.origins import behind, direct_origin
from node.protocols.grpc.relay import ClientRelay
from node.protocols.grpc.sockets import DirectSockets, RelayedSockets

_INT_MAX = (1 << 31) - 1  # channel arguments are C integers
_PENDING_CALLS_MIN = 20_000
_METADATA_BYTES_MAX = 2 * AUTHORIZATION_BYTES_MAX


class GrpcServer:
    """Owns the client port. With `is_shared`, the other workers of the node listen on it too."""

    def __init__(
        self, node: ServerParts, tls: TlsTerminator | None, connections_max: int, *, is_shared: bool
    ) -> None:
        self._node = node
        self._limit = node.new_limit("grpc", connections_max)
        self._is_shared = is_shared
        self._adapter = GrpcAdapter(
            node.counters, calls_max=node.config.calls_max, turns=node.turns
        )
        self._server: grpc.aio.Server | None = None
        self._resources = ExitStack()
        self._socket_path = ""
        self._relay: ClientRelay | None = None
        if (proxy := ProxyPolicy.of(node.config, "grpc")) or tls:
            self._relay = ClientRelay(tls, proxy, limit=self._limit, on_failure=node.on_failure)

    async def start(
        self,
        add_services: Callable[[grpc.aio.Server], None],
        tasks: TaskGroup,
        wall_ms: Callable[[], int],
    ) -> None:
        """Serves the broker API, once the node has found its cluster. Raises StartupError."""
        node = self._node
        config = self._node.config
        relay = self._relay
        note_starters(asyncio.get_running_loop())
        options = server_options(
            calls_max=config.calls_max,
            connections_max=self._limit.connections_max + EXCESS_MAX,
            is_shared=self._is_shared,
        )
        server = grpc.aio.server(options=options)
        origin_of = behind(TrustedProxies.of(config), relay.origin_of if relay else direct_origin)
        port = port_of(config.listen)
        sockets = RelayedSockets(relay.transport_of) if relay else DirectSockets(port)
        clients = GrpcConnections(node.registry, sockets, origin_of, wall_ms, self._limit)
        tasks.start(clients.run(), name="gRPC connections")
        if isinstance(sockets, DirectSockets):
            direct = DirectLimit(self._limit, clients, sockets)
            self._adapter.admit_connection = direct.admit
            tasks.start(direct.run(), name="gRPC limit")
        self._adapter.cluster_id = node.cluster_id()
        self._adapter.withdrawal = node.withdrawal
        node.withdrawal.watch(partial(self._follow_withdrawal, clients, tasks))
        handlers = grpc_handlers(node.api, origin_of, clients.client_of)
        server.add_generic_rpc_handlers(self._adapter.generic_handlers(handlers))
        add_services(server)
        for setting in ("listen", "worker_listen"):
            if endpoint := getattr(config, setting):
                with startup.listening(setting, endpoint):
                    await self._listen(server, endpoint)
        await server.start()
        self._server = server

    def _follow_withdrawal(self, clients: GrpcConnections, tasks: TaskGroup) -> None:
        """Ends the calls in progress, which would wait for the disk or for a peer."""
        if self._node.withdrawal.is_active and self._server is not None:
            tasks.start(clients.disconnect_all(), name="gRPC withdrawal")

    async def _listen(self, server: grpc.aio.Server, endpoint: str) -> None:
        if self._relay is None:
            await bind(server, endpoint)
            return
        if not self._socket_path:
            socket = private_socket(partial(bind_unix, server), self._node.config.data_dir)
            self._socket_path = self._resources.enter_context(socket)
        await self._relay.listen(endpoint, self._socket_path, is_shared=self._is_shared)

    async def close(self, *, quiet_within_s: float, grace_s: float) -> None:
        """Waits for a pause in the calls, and then gives the running ones `grace_s` to end."""
        await self._adapter.fall_quiet(within_s=quiet_within_s)
        if self._relay is not None:
            self._relay.stop_listening()
        if self._server is not None:
            await self._server.stop(grace_s or None)
            self._server = None
        if self._relay is not None:
            await self._relay.close(grace_s=grace_s)
        self._resources.close()


def server_options(
    *, calls_max: int, connections_max: int, is_shared: bool = False
) -> tuple[tuple[str, int], ...]:
    """Returns the options of a server that admits this many concurrent calls and connections."""
    # gRPC queues calls until the event loop takes them, and cancels the excess without a reason.
    # A queue longer than calls_max lets the adapter reject the excess with THROTTLED instead.
    pending_max = min(max(2 * calls_max, _PENDING_CALLS_MIN), _INT_MAX)
    return (
        # The margin lets a slightly oversized request be rejected with a reason, without ending its
        # stream. It is small because gRPC buffers a whole message before any other limit applies.
        ("grpc.max_receive_message_length", REQUEST_BYTES_MAX + SMALL_REQUEST_BYTES_MAX),
        ("grpc.max_send_message_length", -1),
        # By default, gRPC rejects a random share of the calls with more than 8 KiB of metadata.
        ("grpc.max_metadata_size", _METADATA_BYTES_MAX),
        ("grpc.absolute_max_metadata_size", _METADATA_BYTES_MAX),
        ("grpc.so_reuseport", int(is_shared)),  # Except among workers, a port in use is an error.
        ("grpc.server.max_pending_requests", pending_max),
        ("grpc.server.max_pending_requests_hard_limit", pending_max),
        ("grpc.max_allowed_incoming_connections", min(connections_max, _INT_MAX - 1)),
        # By default, a socket that sends nothing occupies a connection slot for two minutes.
        ("grpc.server_handshake_timeout_ms", 20_000),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        # This option, not keepalive_timeout_ms, bounds the wait for the reply to a ping.
        ("grpc.http2.ping_timeout_ms", 10_000),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
        ("grpc.http2.max_ping_strikes", 3),
    )
