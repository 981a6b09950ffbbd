"""Tests the counts of dead letters after a redrive that leaves settled records behind."""

import asyncio

import pytest

from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import counted, into, reject
from tests.simulation.consume.redrive_harness import redrive


@pytest.mark.longer
@pytest.mark.parametrize("held", [0, 1])
@with_api(nodes=1)
async def test_redriven_letters_leave_the_counts(cluster, *, held):
    dead, source = await declared(cluster, "dead"), await declared(cluster, **into("dead"))
    await source.publish(*numbers(10))
    await reject(source, 10)
    await asyncio.sleep(1)
    delivered = await dead.get(7 + held)
    await dead.settle(delivered[held:], ack={})
    await asyncio.sleep(6)
    assert await counted(cluster) == 3
    assert (await redrive(cluster)).steps_done == 3
    await asyncio.sleep(6)
    assert await counted(cluster) == 0
