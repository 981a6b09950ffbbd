"""Runs the OpenWire server on simulated nodes."""

from tests.simulation.harness import simulated
from tests.simulation.openwire.client import JmsClient
from tests.simulation.protocol_servers import ProtocolCluster


class OpenWireCluster(ProtocolCluster):
    protocols = ("openwire",)
    stop_grace_s = 5.0

    def socket(self, node_id=1, client=None):
        """Returns a client that has sent nothing on its new socket."""
        peer = self.new_peer()
        client = client or JmsClient(f"ID:host-1-1700000000000-1:{peer[1]}")
        client.attach(self.nodes[node_id].openwire, peer)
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


with_openwire = simulated(kind=OpenWireCluster, nodes=1)
