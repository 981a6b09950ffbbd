"""Runs several protocols on the same simulated nodes."""

import asyncio

from tests.simulation.amqp.client import AmqpClient
from tests.simulation.harness import simulated
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.protocol_servers import ProtocolCluster
from tests.simulation.redis.harness import WireClient
from tests.simulation.stomp.client import StompClient


def now():
    return asyncio.get_running_loop().time()


class MixedCluster(ProtocolCluster):
    protocols = ("amqp", "mqtt", "redis", "stomp")

    async def amqp(self, node_id=1, **options):
        client = AmqpClient(self.nodes[node_id].amqp, self.new_peer())
        await client.open(**options)
        return await client.channel()

    async def mqtt(self, client_id, node_id=1, **options):
        client = MqttClient(self.nodes[node_id].mqtt, self.new_peer())
        await client.open(client_id, **options)
        return client

    def redis(self, node_id=1):
        return WireClient(self.nodes[node_id].redis, self.new_peer())

    async def stomp(self, node_id=1, **headers):
        client = StompClient(self.nodes[node_id].stomp, self.new_peer())
        await client.open(**headers)
        return client


with_protocols = simulated(kind=MixedCluster)
