"""Runs the MQTT server on simulated nodes."""

from tests.simulation.harness import simulated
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


with_mqtt = simulated(kind=MqttCluster, nodes=1)
