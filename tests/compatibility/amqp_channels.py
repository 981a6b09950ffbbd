"""Opens channels of the simulation's AMQP client on real nodes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

from node.local_node import LocalNode
from tests.integration.ports.wires import Wire
from tests.simulation.amqp.client import AmqpClient, ClientChannel


@asynccontextmanager
async def amqp_channel(node: LocalNode) -> AsyncIterator[ClientChannel]:
    with closing(Wire(str(node.settings["amqp_listen"]), None)) as wire:
        connection = AmqpClient(wire, ("127.0.0.1", wire.port))
        await connection.open()
        yield await connection.channel()
        await connection.close()
