"""Checks late visibility changes in a cluster whose machine version cannot reclaim a lease."""

import asyncio

import pytest

from cluster import features
from tests.simulation.api.adapters import with_api
from tests.simulation.sqs.harness import FIFO, Sqs, bodies
from tests.simulation.sqs.test_fifo import QUEUE


@pytest.mark.longer
def test_a_late_change_succeeds_and_the_message_stays_visible():
    def prepare(cluster):
        cluster.nodes[3].machine_version_max = features.RECLAIM - 1

    async def scenario(cluster):
        sqs = Sqs(cluster)
        await sqs.create("jobs", VisibilityTimeout=1)
        await sqs.create(QUEUE, **FIFO, VisibilityTimeout=1)
        for name in ("jobs", QUEUE):
            await sqs.send(name, "a", MessageGroupId="g")
            (message,) = await sqs.receive(name)
            await asyncio.sleep(1.5)
            await sqs.hide(name, message, 60)
            assert bodies(await sqs.drain(name)) == ["a"]

    with_api.run(scenario, prepare=prepare)
