"""Connects AMQP 1.0 clients to simulated nodes, beside those of AMQP 0-9-1."""

from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.amqp10.client import Amqp10Client
from tests.simulation.harness import simulated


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
