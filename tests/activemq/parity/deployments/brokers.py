"""Runs ActiveMQ beside a quorumq cluster, for any number of deployments."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from bench.compare.processes import spawned
from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import connect
from tests.activemq.jms.programs import java_command
from tests.activemq.parity.deployments.clients import Broker
from tests.activemq.parity.deployments.player import Player
from tests.activemq.parity.deployments.steps import OPENWIRE, QPID, STOMP

# Without the transformer, ActiveMQ hands an AMQP message to other protocols in its encoded form.
_URLS = {OPENWIRE: "tcp://{}", STOMP: "stomp://{}", QPID: "amqp://{}?transport.transformer=jms"}


@asynccontextmanager
async def players(cluster: LocalCluster, folder: Path) -> AsyncIterator[Callable[[], Player]]:
    """Provides a function that returns a new player. Players block, so they run in threads."""
    control_port, *ports = free_ports(4)
    theirs = {protocol: f"127.0.0.1:{port}" for protocol, port in zip(_URLS, ports, strict=True)}
    first, second, third, *_ = 3 * list(cluster.nodes.values())
    ours = {
        OPENWIRE: first.openwire_endpoint,
        STOMP: second.stomp_endpoint,
        QPID: third.amqp_endpoint,
    }
    urls = [_URLS[protocol].format(endpoint) for protocol, endpoint in theirs.items()]
    command = java_command("deployments", "DeploymentServer", str(control_port), *urls)
    loop = asyncio.get_running_loop()

    def accounts(prefix: str) -> list:
        listing = client.routing.list_queues(name_contains=prefix, with_counts=True)
        queues = asyncio.run_coroutine_threadsafe(listing, loop).result()
        return [queue.account for queue in queues if not queue.member_queues]

    with spawned(command, folder / "activemq.log", {"LANG": "C.UTF-8"}) as activemq:
        await activemq.logged("The broker is ready.")
        async with await connect(cluster.servers) as client:
            yield partial(
                Player, Broker(theirs, control_port), Broker(ours, control_port), accounts
            )
