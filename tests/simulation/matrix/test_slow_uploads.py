"""Checks in each protocol that uploads over slow links neither delay others nor fail."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest

from node.protocols.connection import reservations
from tests.simulation.harness import simulated
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import Clients
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.whole.environment import WholeCluster
from tests.tiers import tiered

BUDGET_BYTES = 6 << 20
BYTES_PER_S = 100_000
small_budget = partial(patch.object, reservations, "BODIES_BYTES_MAX", BUDGET_BYTES)


async def connect(cluster, protocol, queue):
    """Returns the server's end of a new connection, and a function that sends a text."""
    if protocol == "mqtt":
        client = MqttClient(cluster.nodes[1].mqtt, cluster.new_peer())
        await client.open("")
        return client.socket, lambda text: client.publish("uploads", text.encode())
    clients = Clients(cluster)
    clients.numbers = iter(range(100 * cluster.new_peer()[1], 65_536))
    await clients.open()
    client = getattr(clients, "jms" if protocol == "openwire" else protocol)
    send = partial(getattr(senders, protocol), clients, queue)
    return getattr(client, "client", client).socket, send


def slow_down(socket):
    loop, deliver = asyncio.get_running_loop(), socket.deliver
    arrives_at = 0

    def deliver_slowly(data):
        nonlocal arrives_at
        for at in range(0, len(data), BYTES_PER_S // 2):
            part = data[at : at + BYTES_PER_S // 2]
            arrives_at = max(arrives_at, loop.time()) + len(part) / BYTES_PER_S
            loop.call_at(arrives_at, deliver, part)

    socket.deliver = deliver_slowly


@pytest.mark.parametrize(
    "protocol", tiered(["amqp", "amqp10", "stomp", "openwire", "mqtt", "kafka", "redis"], longer=6)
)
@simulated(kind=WholeCluster, nodes=1, patches=[small_budget])
async def test_slow_uploads_finish_within_the_budget_and_let_others_pass(cluster, *, protocol):
    queue = await creators.declared(Clients(cluster), "uploads")
    (local, send_locally), *sites = [await connect(cluster, protocol, queue) for _ in range(10)]
    for socket, _ in sites:
        slow_down(socket)
    uploads = asyncio.gather(*(send("x" * 900_000) for _, send in sites))
    await asyncio.sleep(2)
    async with asyncio.timeout(0.5):
        await send_locally("x" * 400_000)
    await asyncio.sleep(6.8)  # The links have now carried more than the budget.
    assert BUDGET_BYTES // 3 < local.connection.budget.receiving.total < BUDGET_BYTES
    await uploads
