"""Runs the AMQP server on simulated nodes."""

from dataclasses import replace

from tests.simulation.amqp.client import AmqpClient
from tests.simulation.loop import run_simulation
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


def simulate(scenario, *, seed=1, security=None, produce=None, **options):
    """Runs `await scenario(cluster)` on a started AmqpCluster."""

    async def run(random):
        cluster = AmqpCluster(random, **options)
        if security is not None:
            cluster.service_options = replace(cluster.service_options, security=security)
        if produce is not None:
            cluster.service_options = replace(cluster.service_options, produce=produce)
        try:
            await cluster.start()
            return await scenario(cluster)
        finally:
            await cluster.close()

    return run_simulation(run, seed=seed)
