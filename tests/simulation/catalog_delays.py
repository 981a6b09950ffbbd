"""Delays a catalog command, or its reply, between a node and the controller's leader."""

import asyncio

from cluster.interfaces import PeerError
from tests.simulation.network import SimTransport


def controller_followers(cluster):
    """Returns the ids of the nodes that send their commands over the network."""
    leader = cluster.nodes[1].broker.controller.leader_node
    return [node_id for node_id in cluster.nodes if node_id != leader]


class DelayedCommand:
    """Stops the next command of a kind until `resume` is set. With `loses_reply`, the command is
    applied first, and its sender then gets a timeout and repeats it."""

    def __init__(self, monkeypatch, kind, *, loses_reply=False):
        self.stopped = asyncio.Event()
        self.resume = asyncio.Event()
        call = SimTransport.call

        async def delayed_call(transport, node_id, method, request, **options):
            is_meant = method == "controller.propose" and kind.__name__.encode() in request
            if not is_meant or self.stopped.is_set():
                return await call(transport, node_id, method, request, **options)
            if loses_reply:
                await call(transport, node_id, method, request, **options)
            self.stopped.set()
            await self.resume.wait()
            if loses_reply:
                raise PeerError("TIMEOUT", "the reply was lost")
            return await call(transport, node_id, method, request, **options)

        monkeypatch.setattr(SimTransport, "call", delayed_call)
