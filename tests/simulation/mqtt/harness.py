"""Runs the MQTT server on simulated nodes."""

from dataclasses import replace

from tests.simulation.loop import run_simulation
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.protocol_servers import ProtocolCluster

NEVER_EXPIRES = 0xFFFFFFFF


class MqttCluster(ProtocolCluster):
    protocols = ("mqtt",)
    stop_grace_s = 2.0

    def socket(self, node_id=1, **options):
        """Returns a client that has sent nothing. It is closed if the node is down."""
        return MqttClient(self.nodes[node_id].mqtt, self.new_peer(), **options)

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
