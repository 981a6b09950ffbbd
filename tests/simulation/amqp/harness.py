"""Runs the AMQP server on simulated nodes."""

from tests.simulation.amqp.client import AmqpClient
from tests.simulation.harness import simulated
from tests.simulation.protocol_servers import ProtocolCluster


class AmqpCluster(ProtocolCluster):
    protocols = ("amqp",)

    def socket(self, node_id=1, *, host="10.0.0.1"):
        """Returns a client that has sent nothing yet."""
        return AmqpClient(self.nodes[node_id].amqp, self.new_peer(host))

    async def connect(self, node_id=1, **options):
        """Returns an open connection. `options` are those of `AmqpClient.open`."""
        client = self.socket(node_id)
        await client.open(**options)
        return client

    async def channel(self, node_id=1, **options):
        """Returns a channel of a new connection, which is its `client`."""
        return await (await self.connect(node_id, **options)).channel()


with_amqp = simulated(kind=AmqpCluster)
