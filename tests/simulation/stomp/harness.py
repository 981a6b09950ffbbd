"""Runs the STOMP servers on simulated nodes."""

import asyncio

from tests.simulation.events.harness import events, native
from tests.simulation.harness import simulated
from tests.simulation.protocol_servers import ProtocolCluster
from tests.simulation.stomp.client import StompClient


class StompCluster(ProtocolCluster):
    protocols = ("stomp", "stomp_websocket")
    stop_grace_s = 2.0

    def socket(self, node_id=1, *, websocket=False):
        """Returns a client that has sent nothing. It is closed if the node is down."""
        node = self.nodes[node_id]
        return StompClient(node.stomp_websocket if websocket else node.stomp, self.new_peer())

    async def connect(self, node_id=1, version="1.2", *, websocket=False, **headers):
        client = self.socket(node_id, websocket=websocket)
        if websocket:
            await client.upgrade()
        await client.open(version, **headers)
        return client

    async def ignored(self, who=native, **resource):
        """Returns the settings of a queue, topic or exchange that the event log calls ignored."""
        await asyncio.sleep(2)  # Events are written in the background, and some must not be.
        found = await events(
            self.nodes[1].services.api, who, operation="IgnoredSetting", **resource
        )
        return sorted(event.detail.removesuffix(" has no effect") for event in found)


with_stomp = simulated(kind=StompCluster, nodes=1)
