"""Builds the checked configuration of a node and of each of its workers.

A worker is one of a node's processes. Worker 0 uses the node's configuration as it is. Each further
worker is a cluster member with an id, a directory and some ports of its own.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import Any

from cluster.addresses import host_of, port_of, with_port
from cluster.worker_address import WORKER_ID_STEP, worker_endpoint
from node.base.config.checks import check, ports_overlap
from node.base.config.memory import sized_settings, worker_memory_limit
from node.base.config.settings import (
    ACTIVEMQ_LISTENERS,
    ANY_HOST,
    EVERY_NODE,
    MQTT_LISTENERS,
    NODE_ID_MAX,
    PROTOCOLS,
    SETTINGS,
    WILDCARD_HOSTS,
    WORKERS_MAX,
    ConfigError,
    Settings,
    default_of,
    flag_of,
    names_any_host,
    shown_default,
    table,
    variable_of,
)
from node.base.config.sources import read_settings
from node.base.config.standalone import is_member, with_standalone_defaults

__all__ = [
    "ACTIVEMQ_LISTENERS",
    "ANY_HOST",
    "MQTT_LISTENERS",
    "NODE_ID_MAX",
    "PROTOCOLS",
    "SETTINGS",
    "WILDCARD_HOSTS",
    "WORKERS_DIRECTORY",
    "WORKERS_MAX",
    "ConfigError",
    "NodeConfig",
    "default_of",
    "flag_of",
    "load",
    "load_standalone",
    "names_any_host",
    "shown_default",
    "table",
    "variable_of",
]

WORKERS_DIRECTORY = "workers"
# Each of these settings names the first of a range of ports, to which a worker adds its number.
_PORT_RANGES = ("kafka_listen", "kafka_advertise", "worker_listen", "worker_advertise")
_NAMED_PORT_RANGES = ("kafka_extra_listen", "kafka_extra_advertise")
_PORT_MAX = 65_535


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig(Settings):
    """Fills in the derived defaults. Raises ConfigError if settings contradict each other."""

    def __post_init__(self) -> None:
        set_field = object.__setattr__  # the idiom for derived fields of a frozen class
        if not self.peer_advertise:
            set_field(self, "peer_advertise", self.peers.get(self.node_id, self.peer_listen))
        if not self.peers:
            set_field(self, "peers", {self.node_id: self.peer_advertise})
        if not self.advertise:
            set_field(self, "advertise", self.listen)
        if self.tls_cert_file and not self.tls_mode:
            set_field(self, "tls_mode", "required")
        for name in (*PROTOCOLS, "worker"):
            endpoint = getattr(self, f"{name}_listen")
            if endpoint and not getattr(self, f"{name}_advertise"):
                set_field(self, f"{name}_advertise", self._without_wildcard(endpoint))
        extra = {
            name: self._without_wildcard(address)
            for name, address in self.kafka_extra_listen.items()
        }
        set_field(self, "kafka_extra_advertise", {**extra, **self.kafka_extra_advertise})
        check(self)
        _check_workers(self)

    def _without_wildcard(self, endpoint: str) -> str:
        """Replaces a host such as 0.0.0.0, which clients cannot dial, with that of `advertise`."""
        if host_of(endpoint) not in WILDCARD_HOSTS:
            return endpoint
        return with_port(self.advertise, port_of(endpoint))

    @property
    def machine_id(self) -> int:
        """Returns the node id that users and certificates know, which all workers share."""
        return self.node_id - self.worker * WORKER_ID_STEP

    @property
    def is_leading_last(self) -> bool:
        """Returns whether `leads_last` applies to this node."""
        names = EVERY_NODE, f"node:{self.machine_id}", f"zone:{self.zone}"
        return any(name in self.leads_last for name in names)

    @property
    def process_memory_limit(self) -> int:
        """Returns this process's part of `memory_limit`, or 0 if there is no limit."""
        return worker_memory_limit(self.memory_limit, self.workers)

    def for_worker(self, worker: int) -> NodeConfig:
        """Returns the configuration of one of this node's workers. Raises ConfigError."""
        if not worker:
            return self
        member_id = self.node_id + worker * WORKER_ID_STEP
        endpoint = worker_endpoint(self.peer_advertise, worker)
        ports: dict[str, Any] = {}
        for name in _PORT_RANGES:
            ports[name] = _port_after(name, getattr(self, name), worker)
        for name in _NAMED_PORT_RANGES:
            listeners = getattr(self, name).items()
            ports[name] = {key: _port_after(name, first, worker) for key, first in listeners}
        return replace(
            self,
            worker=worker,
            node_id=member_id,
            data_dir=self.data_dir / WORKERS_DIRECTORY / str(worker),
            peer_advertise=endpoint,
            peers={self.node_id: self.peer_advertise, member_id: endpoint},
            **ports,
        )


def load(
    flags: Mapping[str, object] | None = None,
    environment: Mapping[str, str] = os.environ,
    file: Path | None = None,
) -> NodeConfig:
    """Reads all sources. `flags` are keyed by field name, and None means not given."""
    return NodeConfig(**sized_settings(read_settings(flags or {}, environment, file)))


def load_standalone(
    flags: Mapping[str, object], environment: Mapping[str, str], file: Path | None
) -> NodeConfig | None:
    """Like `load`, with the defaults of standalone.py. Returns None for a member's settings."""
    given = read_settings(flags, environment, file)
    if is_member(given, environment):
        return None
    return NodeConfig(**sized_settings(with_standalone_defaults(given)))


def _port_after(name: str, endpoint: str, worker: int) -> str:
    """Returns a worker's own address in the range of ports that starts at the setting `name`."""
    if not endpoint:
        return ""
    port = port_of(endpoint) + worker
    if port > _PORT_MAX:
        raise ConfigError(name, f"worker {worker} would need port {port}")
    return with_port(endpoint, port)


def _check_workers(config: NodeConfig) -> None:
    """Raises ConfigError unless every worker can get a valid id and ports of its own."""
    if config.worker:  # It was derived by `for_worker`, which would otherwise recurse.
        return
    if config.workers > 1 and config.node_id >= WORKER_ID_STEP:
        raise ConfigError("workers", f"more than one needs a node_id below {WORKER_ID_STEP}")
    for worker in range(1, config.workers):
        try:
            config.for_worker(worker)
        except ConfigError as error:
            problem = f"worker {worker} adds {worker} to Kafka ports and worker_listen: {error}"
            raise ConfigError("workers", problem) from None
    ranges = [
        ("kafka_listen", config.kafka_listen),
        *(("kafka_extra_listen", first) for first in config.kafka_extra_listen.values()),
        ("worker_listen", config.worker_listen),
    ]
    for (other, other_first), (name, first) in combinations(ranges, 2):
        if first and other_first and ports_overlap(first, other_first, config.workers):
            raise ConfigError(name, f"the workers' ports from {first} overlap those of {other}")
