"""Checks that consumers get equal shares of a queue, whichever node serves them."""

import asyncio

import pytest

from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.declared import declared, numbers


@pytest.mark.longer
@with_amqp
async def test_a_node_receives_in_proportion_to_its_consumers(cluster):
    queue = await declared(cluster)
    channels = [await cluster.channel(node_id) for node_id in (1, 1, 1, 2)]
    for channel in channels:
        await channel.consume("q")
    await asyncio.sleep(0.5)
    for burst in (*[1] * 8, 16):
        await queue.publish(*numbers(burst))
    await asyncio.sleep(0.5)
    assert [len(channel.pending()) for channel in channels] == [6] * 4
