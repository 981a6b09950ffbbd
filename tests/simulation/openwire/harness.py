"""Runs the OpenWire server on simulated nodes."""

from dataclasses import replace

from node.protocols.activemq.openwire.server import OpenWireServer
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.loop import run_simulation
from tests.simulation.openwire.client import JmsClient
from tests.simulation.protocol_servers import NO_PORT, server_parts


class OpenWireNode(SimNode):
    """Has an OpenWireServer in `openwire` while it runs."""

    openwire = None

    def _serve_clients(self, broker):
        super()._serve_clients(broker)
        self.openwire = OpenWireServer(server_parts(self, broker), NO_PORT)
        self.openwire.start_tasks()

    async def _end(self, broker):
        server, self.openwire = self.openwire, None
        if server is not None:
            await server.close()
        await super()._end(broker)

    async def stop(self):
        server, self.openwire = self.openwire, None
        self.broker.cluster.start_draining()
        server.start_draining()
        await self.broker.hand_over_leaderships(within_s=5.0)
        await server.stop_serving(grace_s=5.0)
        await server.close()
        await super().stop()


class OpenWireCluster(SimCluster):
    def __init__(self, random, **options):
        super().__init__(random, **options)
        self.nodes = {n: OpenWireNode(self, n) for n in self.initial_peers}
        self._last_port = 0

    def socket(self, node_id=1, client=None):
        """Returns a client that has sent nothing on its new socket."""
        self._last_port += 1
        client = client or JmsClient(f"ID:host-1-1700000000000-1:{self._last_port}")
        client.attach(self.nodes[node_id].openwire, ("10.0.0.1", self._last_port))
        return client

    async def connect(self, node_id=1, **fields):
        client = self.socket(node_id)
        await client.open(**fields)
        return client

    async def fail_over(self, client, node_id, **fields):
        """Reconnects, and repeats the connection and its consumers."""
        if not client.is_closed:
            client.disconnect()
            await client.closed()
        self.socket(node_id, client)
        with client.repeating():
            await client.open(is_fault_tolerant=True, is_reconnect=True, **fields)
            for consumer in client.consumers.values():
                await client.call(consumer.info)


def simulate(scenario, *, seed=1, nodes=1, security=None, **options):
    """Runs `await scenario(cluster)` on a started OpenWireCluster."""

    async def run(random):
        cluster = OpenWireCluster(random, nodes=nodes, **options)
        if security is not None:
            cluster.service_options = replace(cluster.service_options, security=security)
        try:
            await cluster.start()
            return await scenario(cluster)
        finally:
            await cluster.close()

    return run_simulation(run, seed=seed)
