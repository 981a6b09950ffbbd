"""The old release has cut an expiration to a year, and a new one is kept whole."""

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from tests.compatibility.amqp_channels import amqp_channel
from tests.simulation.amqp.publishers import confirmed

QUEUE = "long-lived"
YEAR_MS = 31_536_000_000
TEN_YEARS = join_properties({BasicProperty.EXPIRATION: b"%d" % (10 * YEAR_MS)})


async def _publish(node):
    async with amqp_channel(node) as channel:
        await channel.call(m.ConfirmSelect())
        # The declaration also brings the node's catalog up to date.
        await channel.declare(QUEUE, durable=True)
        channel.publish(QUEUE, b"", properties=TEN_YEARS)
        assert await confirmed(channel, 1) == [True]


async def check(cluster, client):
    await _publish(cluster.nodes[1])
    yield

    await _publish(cluster.nodes[1])
    records = [record async for record in client.reader(QUEUE, follow=False)]
    years = [(record.expires_at_ms - record.append_time_ms) / YEAR_MS for record in records]
    assert years == [1, 10]
