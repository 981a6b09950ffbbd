"""Runs the AMQP server on simulated nodes."""

from dataclasses import replace

from node.protocols.amqp.server import AmqpServer
from tests.simulation.amqp.client import AmqpClient
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.loop import run_simulation
from tests.simulation.protocol_servers import NO_PORT, server_parts


class AmqpNode(SimNode):
    """Has an AmqpServer in `amqp` while it runs."""

    amqp = None

    def _serve_clients(self, broker):
        super()._serve_clients(broker)
        self.amqp = AmqpServer(server_parts(self, broker), NO_PORT)
        self.amqp.start_tasks()

    async def _end(self, broker):
        server, self.amqp = self.amqp, None
        if server is not None:
            await server.close()
        await super()._end(broker)

    async def stop(self):
        server, self.amqp = self.amqp, None
        self.services.start_draining()
        server.start_draining()
        self.broker.cluster.start_draining()
        await self.broker.hand_over_leaderships(within_s=5.0)
        await server.stop_serving(grace_s=1.0)
        await server.close()
        await super().stop()


class AmqpCluster(SimCluster):
    def __init__(self, random, **options):
        super().__init__(random, **options)
        self.nodes = {n: AmqpNode(self, n) for n in self.initial_peers}
        self._last_port = 0

    def socket(self, node_id=1, *, host="10.0.0.1"):
        """Returns a client that has sent nothing yet."""
        self._last_port += 1
        return AmqpClient(self.nodes[node_id].amqp, (host, self._last_port))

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
