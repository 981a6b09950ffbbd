"""Runs three RabbitMQ nodes. The fixed ports assume a private network namespace."""

from __future__ import annotations

import os
import secrets
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from bench.compare.driver import NODES
from bench.compare.processes import spawned
from bench.mqtt_client import RECEIVE_MAX

_EPMD_PORT = 5000
_AMQP_PORT = 5010
_DISTRIBUTION_PORT = 5020
MQTT_PORT = 5030
MANAGEMENT_PORT = 5070
METRICS_PORT = 5080
_NAMES = [f"rabbit{index}@localhost" for index in range(NODES)]


@asynccontextmanager
async def rabbitmq_cluster(
    installation: Path,
    folder: Path,
    *,
    plugins: Sequence[str] = (),
    variables: Mapping[str, str] | None = None,
) -> AsyncIterator[int]:
    """Yields the AMQP port of the first node once all nodes are members of one cluster."""
    cookie = folder / ".erlang.cookie"
    cookie.touch(0o600)
    cookie.write_text(secrets.token_hex())
    with ExitStack() as stack:
        stack.enter_context(spawned(["epmd"], folder / "epmd.log", _environment(installation)))
        await start_rabbitmq_nodes(
            installation, folder, range(NODES), stack, plugins=plugins, variables=variables
        )
        # A node that fails to join runs alone, and its queues would silently have one replica.
        count = "length(rabbit_nodes:list_running())"
        await check_rabbitmq_value(installation, folder, count, str(NODES))
        yield _AMQP_PORT


async def start_rabbitmq_nodes(
    installation: Path,
    folder: Path,
    indexes: Iterable[int],
    stack: ExitStack,
    *,
    plugins: Sequence[str] = (),
    variables: Mapping[str, str] | None = None,
) -> None:
    """Starts or restarts nodes, and returns when they serve. Closing `stack` kills them."""
    nodes = []
    for index in indexes:
        environment = _environment(installation) | _configure(folder, index, plugins)
        environment.update(variables or {})
        log = folder / f"{_NAMES[index]}.log"
        nodes.append(stack.enter_context(spawned(["rabbitmq-server"], log, environment)))
    for node in nodes:
        await node.logged("Server startup complete")


async def check_rabbitmq_value(installation: Path, folder: Path, term: str, value: str) -> None:
    """Raises ClusterFailed unless an Erlang expression has this value on the first node."""
    command = ["rabbitmqctl", "--node", _NAMES[0], "eval", f"{{found, {term}}}."]
    with spawned(command, folder / "rabbitmqctl.log", _environment(installation)) as check:
        await check.logged(f"{{found,{value}}}")


def _environment(installation: Path) -> dict[str, str]:
    return {
        "PATH": f"{installation}/lib/rabbitmq/sbin:{installation}/bin:{os.environ['PATH']}",
        "LANG": "C.UTF-8",
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(_EPMD_PORT),
        # Erlang would otherwise start epmd as a daemon that outlives the benchmark.
        "ERL_AFLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
    }


def rabbitmq_pids(folder: Path) -> dict[int, int]:
    """Returns the process ids of the Erlang VMs, which are children of the start scripts."""
    return {i: int((folder / f"node-{i}" / "pid").read_text()) for i in range(NODES)}


def rabbitmq_data_dirs(folder: Path) -> list[str]:
    return [str(folder / f"node-{i}" / "data") for i in range(NODES)]


def _configure(folder: Path, index: int, plugins: Sequence[str]) -> dict[str, str]:
    """Writes a node's configuration file and returns its environment."""
    lines = [
        f"listeners.tcp.1 = 127.0.0.1:{_AMQP_PORT + index}",
        "distribution.listener.interface = 127.0.0.1",
        "cluster_formation.peer_discovery_backend = classic_config",
        *(f"cluster_formation.classic_config.nodes.{i} = {name}" for i, name in enumerate(_NAMES)),
    ]
    home = folder / f"node-{index}"
    home.mkdir(exist_ok=True)
    plugin_lines = {
        "mqtt": [
            f"mqtt.listeners.tcp.1 = 127.0.0.1:{MQTT_PORT + index}",
            "mqtt.durable_queue_type = quorum",
            f"mqtt.prefetch = {RECEIVE_MAX}",  # The default of 10 would override the client's.
        ],
        "management": [
            "management.tcp.ip = 127.0.0.1",
            f"management.tcp.port = {MANAGEMENT_PORT + index}",
        ],
        "prometheus": [
            "prometheus.tcp.ip = 127.0.0.1",
            f"prometheus.tcp.port = {METRICS_PORT + index}",
        ],
    }
    for plugin in plugins:
        lines += plugin_lines[plugin]
    enabled = ",".join(f"rabbitmq_{plugin}" for plugin in plugins)
    (home / "enabled_plugins").write_text(f"[{enabled}].\n")
    (home / "rabbitmq.conf").write_text("\n".join(lines) + "\n")
    return {
        "RABBITMQ_NODENAME": _NAMES[index],
        "RABBITMQ_DIST_PORT": str(_DISTRIBUTION_PORT + index),
        "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
        "RABBITMQ_CONF_ENV_FILE": str(home / "rabbitmq-env.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "enabled_plugins"),
        "RABBITMQ_MNESIA_BASE": str(home / "data"),
        "RABBITMQ_PID_FILE": str(home / "pid"),
        "RABBITMQ_LOG_BASE": str(home),
        "RABBITMQ_LOGS": "-",
    }
