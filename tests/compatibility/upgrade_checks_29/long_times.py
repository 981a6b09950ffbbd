"""An expiration above a year is stored through an old leader, and is kept whole afterwards."""

from contextlib import closing

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from tests.integration.ports.wires import Wire
from tests.integration.watching import in_sync
from tests.simulation.amqp.client import AmqpClient
from tests.simulation.amqp.publishers import confirmed

QUEUE = "long-lived"
YEAR_MS = 31_536_000_000
TEN_YEARS = join_properties({BasicProperty.EXPIRATION: b"%d" % (10 * YEAR_MS)})


async def _publish(node):
    with closing(Wire(str(node.settings["amqp_listen"]), None)) as wire:
        connection = AmqpClient(wire, ("127.0.0.1", wire.port))
        await connection.open()
        channel = await connection.channel()
        await channel.call(m.ConfirmSelect())
        await channel.declare(
            QUEUE, durable=True
        )  # This also brings the node's catalog up to date.
        channel.publish(QUEUE, b"", properties=TEN_YEARS)
        assert await confirmed(channel, 1) == [True]
        await connection.close()


async def check(cluster, client):
    await _publish(cluster.nodes[1])
    yield

    await in_sync(client, QUEUE)
    await client.admin.transfer_leader(QUEUE, 0, to_node_id=2)
    await _publish(cluster.nodes[1])
    yield

    await _publish(cluster.nodes[1])
    records = [record async for record in client.reader(QUEUE, follow=False)]
    years = [(record.expires_at_ms - record.append_time_ms) / YEAR_MS for record in records]
    assert years == [1, 1, 10]
