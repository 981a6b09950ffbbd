"""Builds, starts and stops the optional listeners of a node: the HTTP API and other protocols.

A listener NAME is enabled by the setting `NAME_listen` and bounded by `NAME_connections_max`. Its
builder imports the adapter, so a disabled listener costs nothing. To add a protocol, add its
settings, its name in `config.PROTOCOLS` and an entry in `_LISTENERS`.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from typing import NamedTuple, Protocol

from cluster.tasks import FailureReader
from node import startup
from node.api.broker import BrokerApi
from node.config import NodeConfig
from node.console import static_root
from node.observability.counters import NodeCounters
from node.protocols.connection_limit import listener_connections_max
from node.tls.terminator import TlsTerminator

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


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerParts:
    """Holds the parts of a node that adapters are built from."""

    config: NodeConfig
    api: BrokerApi
    counters: NodeCounters
    tls: TlsTerminator | None
    cluster_id: Callable[[], str]
    wall_ms: Callable[[], int]
    on_failure: FailureReader


def _http(parts: ListenerParts, connections_max: int) -> ListenerAdapter:
    from node.protocols.http.adapter import HttpAdapter
    from node.protocols.http.options import HttpOptions

    config = parts.config
    options = HttpOptions(
        node_id=config.node_id,
        version=version("quorumq-server"),
        cluster_id=parts.cluster_id,
        static_root=static_root(),
        allowed_hosts=_allowed_hosts(config, config.http_listen),
        connections_max=connections_max,
        calls_max=config.calls_max,
        idle_ms=config.http_idle_ms,
        session_ms=config.http_session_ms,
    )
    return HttpAdapter(
        parts.api,
        options,
        counters=parts.counters,
        accept_tls=None if parts.tls is None else parts.tls.accept_api,
        on_failure=parts.on_failure,
    )


def _sqs(parts: ListenerParts, connections_max: int) -> ListenerAdapter:
    from node.protocols.sqs.adapter import SqsAdapter
    from node.protocols.sqs.options import SqsOptions

    config = parts.config
    options = SqsOptions(
        account=config.sqs_account,
        region=config.sqs_region,
        advertised=config.sqs_advertise,
        allowed_hosts=_allowed_hosts(config, config.sqs_listen, config.sqs_advertise),
        connections_max=connections_max,
        calls_max=config.calls_max,
        idle_ms=config.sqs_idle_ms,
        wall_ms=parts.wall_ms,
    )
    accept_tls = None if parts.tls is None else partial(parts.tls.accept_api, port="SQS")
    return SqsAdapter(parts.api, options, counters=parts.counters, accept_tls=accept_tls)


def _kafka(parts: ListenerParts, connections_max: int) -> ListenerAdapter:
    from node.protocols.kafka.adapter import KafkaAdapter
    from node.protocols.kafka.options import KafkaOptions
    from node.protocols.kafka.server import KafkaServer

    config = parts.config
    options = KafkaOptions(
        node_id=config.node_id,
        advertised=config.kafka_advertise,
        wall_ms=parts.wall_ms,
        creates_topics=config.kafka_auto_create_topics,
        default_partitions=config.kafka_default_partitions,
    )
    return KafkaAdapter(
        KafkaServer(parts.api, options, counters=parts.counters, on_failure=parts.on_failure),
        accept_tls=None if parts.tls is None else partial(parts.tls.accept_api, port="Kafka"),
        connections_max=connections_max,
        idle_ms=config.kafka_idle_ms,
    )


def _amqp(parts: ListenerParts, connections_max: int) -> ListenerAdapter:
    from node.protocols.amqp.adapter import AmqpAdapter
    from node.protocols.amqp.options import AmqpOptions
    from node.protocols.amqp.server import AmqpServer

    options = AmqpOptions(
        node_id=parts.config.node_id,
        version=version("quorumq-server"),
        cluster_id=parts.cluster_id,
        wall_ms=parts.wall_ms,
        random_bytes=secrets.token_bytes,
        virtual_hosts=parts.config.amqp_virtual_hosts,
    )
    return AmqpAdapter(
        AmqpServer(parts.api, options, counters=parts.counters, on_failure=parts.on_failure),
        accept_tls=None if parts.tls is None else partial(parts.tls.accept_api, port="AMQP"),
        connections_max=connections_max,
    )


def _allowed_hosts(config: NodeConfig, *endpoints: str) -> tuple[str, ...]:
    own_hosts = (endpoint.rpartition(":")[0] for endpoint in (config.advertise, *endpoints))
    # In a listen address, `*` means every interface and not every name.
    return (*config.http_allowed_hosts, *(host for host in own_hosts if "*" not in host))


class _ListenerKind(NamedTuple):
    serves: str
    build: Callable[[ListenerParts, int], ListenerAdapter]


_LISTENERS = {
    "http": _ListenerKind("the HTTP API and the console", _http),
    "sqs": _ListenerKind("the Amazon SQS API", _sqs),
    "kafka": _ListenerKind("the Kafka protocol", _kafka),
    "amqp": _ListenerKind("AMQP 0-9-1", _amqp),
}


class OptionalListeners:
    """Owns the listeners that a node's settings enable."""

    def __init__(self, config: NodeConfig, open_files_max: int) -> None:
        self._endpoints: dict[str, str] = {
            name: endpoint for name in _LISTENERS if (endpoint := getattr(config, f"{name}_listen"))
        }
        self._adapters: dict[str, ListenerAdapter] = {}
        self._limits: dict[str, int] = {}
        for name in self._endpoints:
            self._limits[name] = listener_connections_max(
                open_files_max,
                getattr(config, f"{name}_connections_max"),
                name=name.upper(),
                taken=self.connections_max,
            )

    @property
    def connections_max(self) -> int:
        """Returns how many connections all listeners together may hold."""
        return sum(self._limits.values())

    def prepare(self, parts: ListenerParts) -> None:
        """Imports the adapters. Call it before the node votes, because imports stall elections."""
        for name, limit in self._limits.items():
            self._adapters[name] = _LISTENERS[name].build(parts, limit)

    async def start(self) -> None:
        """Raises StartupError."""
        for name, adapter in self._adapters.items():
            endpoint = self._endpoints[name]
            try:
                await adapter.start(endpoint)
            except OSError as error:
                raise startup.listen_failure(f"{name}_listen", endpoint, error) from error
            logger.info("this node serves %s at %s", _LISTENERS[name].serves, endpoint)

    def start_draining(self) -> None:
        for adapter in self._adapters.values():
            adapter.start_draining()

    async def stop_serving(self, *, grace_s: float) -> None:
        for adapter in self._adapters.values():
            await adapter.stop_serving(grace_s=grace_s)

    async def close(self, *, grace_s: float) -> None:
        for adapter in self._adapters.values():
            await adapter.close(grace_s=grace_s)
