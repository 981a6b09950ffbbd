"""Runs the MQTT server on simulated nodes."""

from dataclasses import replace

from node.protocols.mqtt.server import MqttServer
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.loop import run_simulation
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.protocol_servers import NO_PORT, server_parts

NEVER_EXPIRES = 0xFFFFFFFF


class MqttNode(SimNode):
    """Has its server in `mqtt` while it runs."""

    mqtt = None

    def _serve_clients(self, broker):
        super()._serve_clients(broker)
        parts = server_parts(self, broker, **getattr(self.cluster, "settings", {}))
        self.mqtt = MqttServer(parts, NO_PORT)
        self.mqtt.start_tasks()

    async def _end(self, broker):
        server, self.mqtt = self.mqtt, None
        if server is not None:
            await server.close()
        await super()._end(broker)

    async def stop(self):
        server, self.mqtt = self.mqtt, None
        if server is not None:
            server.start_draining()
            await server.stop_serving(grace_s=2.0)
            await server.close()
        await super().stop()


class MqttCluster(SimCluster):
    """`settings` are fields of NodeConfig for the MQTT server."""

    def __init__(self, random, *, settings=None, **options):
        super().__init__(random, **options)
        self.settings = settings or {}
        self.nodes = {n: MqttNode(self, n) for n in self.initial_peers}
        self._last_port = 0

    def socket(self, node_id=1, **options):
        """Returns a client that has sent nothing. It is closed if the node is down."""
        self._last_port += 1
        return MqttClient(self.nodes[node_id].mqtt, ("10.0.0.1", self._last_port), **options)

    async def connect(self, client_id, node_id=1, *, version=5, auto_ack=True, **options):
        """Takes the options of `encode_connect`. By default the session is not kept."""
        client = self.socket(node_id, version=version, auto_ack=auto_ack)
        await client.open(client_id, **options)
        return client

    async def resume(self, client_id, node_id=1, **options):
        """Connects to a persistent session, which is created if it is missing."""
        persistent = {"clean_start": False, "session_expiry": NEVER_EXPIRES}
        return await self.connect(client_id, node_id, **persistent | options)


def simulate(scenario, *, seed=1, security=None, limits=None, nodes=1, **options):
    """Runs `await scenario(cluster)` on a started MqttCluster."""

    async def run(random):
        cluster = MqttCluster(random, nodes=nodes, **options)
        if security is not None:
            cluster.service_options = replace(cluster.service_options, security=security)
        if limits is not None:
            cluster.service_options = replace(cluster.service_options, mqtt=limits)
        try:
            await cluster.start()
            return await scenario(cluster)
        finally:
            await cluster.close()

    return run_simulation(run, seed=seed)
