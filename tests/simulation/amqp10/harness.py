"""Connects AMQP 1.0 clients to simulated nodes, beside those of AMQP 0-9-1."""

import asyncio
from collections import defaultdict

from node.protocols.amqp10 import performatives as p
from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.amqp10.client import Amqp10Client, message
from tests.simulation.harness import simulated

QUEUE = "/queues/q"


class Amqp10Cluster(AmqpCluster):
    def socket10(self, node_id=1):
        """Returns a client that has sent nothing yet."""
        return Amqp10Client(self.nodes[node_id].amqp, self.new_peer())

    async def connect10(self, node_id=1, **options):
        """Returns an open connection. `options` are those of `Amqp10Client.open`."""
        return await self.socket10(node_id).open(**options)

    async def session(self, node_id=1, **options):
        """Returns a session of a new connection, which is its `client`."""
        return await (await self.connect10(node_id, **options)).session()


with_amqp10 = simulated(kind=Amqp10Cluster)


@with_amqp10(nodes=1).extend
async def with_queue(cluster):
    """Also passes a session, and the AMQP 0-9-1 channel that has declared the queue at QUEUE."""
    channel = await cluster.channel()
    await channel.declare("q", durable=True)
    yield cluster, await cluster.session(), channel


async def fill(session, *bodies, address=QUEUE):
    sender = await session.sender(address)
    for delivery in [sender.transfer(message(body)) for body in bodies]:
        assert await sender.outcome(delivery) == p.ACCEPTED
    await sender.detach()


def bodies_of(deliveries):
    return [one.body for one in deliveries]


async def ignored_settings(cluster):
    """Returns the settings that the event log calls ignored, by namespace and resource."""
    await asyncio.sleep(2)  # Events are written in the background.
    found = defaultdict(list)
    for event in cluster.nodes[1].broker.catalog.events.values():
        if event.operation == "IgnoredSetting":
            name = f"{event.resource.namespace}/{event.resource.name}"
            found[name].append(event.detail.removesuffix(" has no effect"))
    return {name: sorted(settings) for name, settings in found.items()}
