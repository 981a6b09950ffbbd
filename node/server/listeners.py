"""Builds, starts and stops the optional listeners of a node: the HTTP API and other protocols.

A listener NAME is enabled by the setting `NAME_listen` and bounded by `NAME_connections_max`.
docs/internals/connections.md describes how to add one.
"""

from __future__ import annotations

import logging
import pkgutil
from functools import partial
from typing import NamedTuple, Protocol

from cluster.tasks import TaskGroup
from node.base import startup
from node.base.config import NodeConfig
from node.base.tls.terminator import TlsTerminator
from node.protocols.connection.descriptors import listener_connections_max
from node.protocols.connection.listener import Port
from node.protocols.connection.proxy_stream import ProxyPolicy
from node.protocols.connection.server import ServerParts

logger = logging.getLogger(__name__)


class ListenerAdapter(Protocol):
    """Serves one port. A node that stops calls the last three methods in order."""

    async def start(self, endpoint: str) -> None:
        """Raises OSError if it cannot listen on `endpoint`."""

    def start_draining(self) -> None:
        """Ends waiting requests and sends clients elsewhere, but still serves them."""

    async def stop_serving(self, *, grace_s: float) -> None:
        """Rejects further requests, and waits for those that were accepted."""

    async def close(self, *, grace_s: float) -> None:
        """Closes the port and all connections. It is also called if `start` was not."""


class _ListenerKind(NamedTuple):
    # This class takes ServerParts and a Port. It is imported only if the listener is enabled.
    server: str
    label: str  # This names the port in TLS errors.
    serves: str  # This names the protocol in the log.
    is_per_worker: bool = False  # Its clients must reach a particular worker.


_LISTENERS = {
    "http": _ListenerKind("server.http_port:HttpPort", "HTTP API", "the HTTP API and the console"),
    "sqs": _ListenerKind("protocols.sqs.listener:SqsServer", "SQS", "the Amazon SQS API"),
    "kafka": _ListenerKind(
        "protocols.kafka.server:KafkaServer", "Kafka", "the Kafka protocol", True
    ),
    "amqp": _ListenerKind("protocols.amqp10.server:AmqpPortServer", "AMQP", "AMQP 0-9-1 and 1.0"),
    "redis": _ListenerKind("protocols.redis.server:RedisServer", "Redis", "Redis Streams"),
    "openwire": _ListenerKind(
        "protocols.activemq.openwire.server:OpenWireServer", "OpenWire", "OpenWire"
    ),
    "stomp": _ListenerKind("protocols.activemq.stomp.server:StompServer", "STOMP", "STOMP"),
    "stomp_websocket": _ListenerKind(
        "protocols.activemq.stomp.server:StompWebSocketServer", "WebSocket", "STOMP over WebSocket"
    ),
    "mqtt": _ListenerKind("protocols.mqtt.server:MqttServer", "MQTT", "MQTT"),
    "mqtt_websocket": _ListenerKind(
        "protocols.mqtt.server:MqttWebSocketServer", "MQTT WebSocket", "MQTT over WebSocket"
    ),
}


class OptionalListeners:
    """Owns the listeners that a node's settings enable."""

    def __init__(
        self,
        config: NodeConfig,
        open_files_max: int,
        *,
        is_worker: bool = False,
        is_retiring: bool = False,
    ) -> None:
        """Workers share most ports. One that is being removed opens only its per-worker ports."""
        self._is_worker = is_worker
        self._endpoints: dict[str, str] = {}
        for name, kind in _LISTENERS.items():
            endpoint = getattr(config, f"{name}_listen")
            if endpoint and (kind.is_per_worker or not is_retiring):
                self._endpoints[name] = endpoint
        self._adapters: dict[str, ListenerAdapter] = {}
        configured = {name: getattr(config, f"{name}_connections_max") for name in self._endpoints}
        self._limits = listener_connections_max(open_files_max, configured)

    @property
    def connections_max(self) -> int:
        """Returns how many connections all listeners together may hold."""
        return sum(self._limits.values())

    def prepare(self, parts: ServerParts, tls: TlsTerminator | None) -> None:
        """Imports the adapters. Call it before the node votes, because imports stall elections."""
        for name, limit in self._limits.items():
            kind = _LISTENERS[name]
            accept_tls = None if tls is None else partial(tls.accept_api, port=kind.label)
            server_class = pkgutil.resolve_name(f"node.{kind.server}")
            is_shared = self._is_worker and not kind.is_per_worker
            port = Port(limit, accept_tls, ProxyPolicy.of(parts.config, name), is_shared)
            self._adapters[name] = server_class(parts, port)

    async def start(self) -> None:
        """Raises StartupError."""
        for name, adapter in self._adapters.items():
            endpoint = self._endpoints[name]
            with startup.listening(f"{name}_listen", endpoint):
                await adapter.start(endpoint)
            logger.info("this node serves %s at %s", _LISTENERS[name].serves, endpoint)

    def start_draining(self) -> None:
        for adapter in self._adapters.values():
            adapter.start_draining()

    async def stop_serving(self, *, grace_s: float) -> None:
        async with TaskGroup("stopping") as tasks:
            for name, adapter in self._adapters.items():
                tasks.start(adapter.stop_serving(grace_s=grace_s), name=name)

    async def close(self, *, grace_s: float) -> None:
        for adapter in self._adapters.values():
            await adapter.close(grace_s=grace_s)
