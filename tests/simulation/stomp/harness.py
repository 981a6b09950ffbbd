"""Runs the STOMP servers on simulated nodes."""

from dataclasses import replace

from node.protocols.activemq.stomp.server import StompServer, StompWebSocketServer
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.loop import run_simulation
from tests.simulation.protocol_servers import NO_PORT, server_parts
from tests.simulation.stomp.client import StompClient


class StompNode(SimNode):
    """Has its servers for TCP and for WebSocket in `stomp` while it runs."""

    stomp = ()

    def _serve_clients(self, broker):
        super()._serve_clients(broker)
        parts = server_parts(self, broker, **getattr(self.cluster, "settings", {}))
        self.stomp = StompServer(parts, NO_PORT), StompWebSocketServer(parts, NO_PORT)
        for server in self.stomp:
            server.start_tasks()

    async def _end(self, broker):
        servers, self.stomp = self.stomp, ()
        for server in servers:
            await server.close()
        await super()._end(broker)

    async def stop(self):
        servers, self.stomp = self.stomp, ()
        for server in servers:
            server.start_draining()
        for server in servers:
            await server.stop_serving(grace_s=2.0)
            await server.close()
        await super().stop()


class StompCluster(SimCluster):
    """`settings` are fields of NodeConfig for the STOMP servers."""

    def __init__(self, random, *, settings=None, **options):
        super().__init__(random, **options)
        self.settings = settings or {}
        self.nodes = {n: StompNode(self, n) for n in self.initial_peers}
        self._last_port = 0

    def socket(self, node_id=1, *, websocket=False):
        """Returns a client that has sent nothing. It is closed if the node is down."""
        self._last_port += 1
        servers = self.nodes[node_id].stomp or (None, None)
        return StompClient(servers[websocket], ("10.0.0.1", self._last_port))

    async def connect(self, node_id=1, version="1.2", *, websocket=False, **headers):
        client = self.socket(node_id, websocket=websocket)
        if websocket:
            await client.upgrade()
        await client.open(version, **headers)
        return client


def simulate(scenario, *, seed=1, security=None, nodes=1, **options):
    """Runs `await scenario(cluster)` on a started StompCluster."""

    async def run(random):
        cluster = StompCluster(random, nodes=nodes, **options)
        if security is not None:
            cluster.service_options = replace(cluster.service_options, security=security)
        try:
            await cluster.start()
            return await scenario(cluster)
        finally:
            await cluster.close()

    return run_simulation(run, seed=seed)
