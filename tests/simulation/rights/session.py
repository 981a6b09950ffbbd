"""Holds the user's connections, and records every byte that it receives."""

import asyncio
from contextlib import asynccontextmanager, suppress

from tests.simulation.rights.world import USER

_ANSWER_S = 5.0


class Session:
    """Has one connection of each protocol that it has used, all to the same node."""

    def __init__(self, world, node_id):
        self.world, self.node = world, world.cluster.nodes[node_id]
        self.token = world.tokens[USER].secret
        self.clients = {}
        self.output = bytearray()
        self._on_close = []

    def new_peer(self):
        return self.world.cluster.new_peer()

    def adopt(self, protocol, client, close):
        """Records what a client receives from now on, which leaves out the greeting."""
        incoming = client.incoming

        def recorded(data):
            self.output += data
            incoming(data)

        client.incoming, self.clients[protocol] = recorded, client
        self._on_close.append(close)

    def note(self, outcome):
        """Records the outcome of a call that has no connection."""
        self.output += outcome if isinstance(outcome, bytes) else str(outcome).encode()

    def in_background(self, work):
        self._on_close.append(asyncio.create_task(work).cancel)

    def take_output(self):
        output, self.output = bytes(self.output), bytearray()
        return output

    def close(self):
        while self._on_close:
            self._on_close.pop()()


@asynccontextmanager
async def attempt(*refusals):
    """Ignores a refusal, which is part of the output, and does not wait long for an answer."""
    with suppress(TimeoutError, *refusals):
        async with asyncio.timeout(_ANSWER_S):
            yield
