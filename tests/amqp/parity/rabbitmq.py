"""Runs one RabbitMQ node on loopback, as the reference for the parity tests."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from bench.compare.install import broker_folder, install
from bench.compare.processes import spawned
from node.local_node import free_ports
from tests.operations.programs import CACHE

# Schedulers that spin while idle would take the processor from quorumq's nodes.
_NO_SPINNING = "+sbwt none +sbwtdcpu none +sbwtdio none"


@asynccontextmanager
async def rabbitmq(
    folder: Path, ports: Sequence[int] = (), *, settings: str = "", erlang_flags: str = ""
) -> AsyncIterator[str]:
    """Yields the node's AMQP address. The first use installs RabbitMQ with micromamba.

    `ports` are those of AMQP, epmd, the distribution and, optionally, the management API. The exit
    kills the node, which can start again in the same folder.
    """
    install("rabbitmq", CACHE)
    programs = broker_folder("rabbitmq", CACHE)
    amqp, epmd, distribution, *management = ports or free_ports(3)
    config = folder / "rabbitmq.conf"
    text = f"listeners.tcp.1 = 127.0.0.1:{amqp}\ndistribution.listener.interface = 127.0.0.1\n"
    for port in management:
        text += f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {port}\n"
        (folder / "enabled_plugins").write_text("[rabbitmq_management].")
    config.write_text(text + settings)
    environment = {
        "PATH": f"{programs}/lib/rabbitmq/sbin:{programs}/bin:{os.environ['PATH']}",
        "LANG": "C.UTF-8",
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(epmd),
        # Erlang would otherwise start epmd as a daemon that outlives the tests.
        "ERL_AFLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{_NO_SPINNING} {erlang_flags}",
        "RABBITMQ_NODENAME": "parity@localhost",
        "RABBITMQ_DIST_PORT": str(distribution),
        "RABBITMQ_CONFIG_FILE": str(config),
        "RABBITMQ_CONF_ENV_FILE": str(folder / "rabbitmq-env.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "enabled_plugins"),
        "RABBITMQ_MNESIA_BASE": str(folder / "data"),
        "RABBITMQ_LOG_BASE": str(folder),
        "RABBITMQ_LOGS": "-",
    }
    if management:  # RabbitMQ otherwise checks the timeouts of consumers once a minute.
        environment["RABBITMQ_SERVER_START_ARGS"] = "-rabbit channel_tick_interval 500"
    with (
        spawned(["epmd"], folder / "epmd.log", environment),
        spawned(["rabbitmq-server"], folder / "rabbitmq.log", environment) as server,
    ):
        await server.logged("Server startup complete")
        yield f"127.0.0.1:{amqp}"
