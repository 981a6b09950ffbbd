"""Tests that a request without a timeout of its own gets more time while the disks are slow."""

import pytest

from node.base.rpc.call import HOLD_S
from tests.simulation.sqs.harness import timed, with_sqs

pytestmark = pytest.mark.longer


@with_sqs
async def test_a_deletion_outlasts_slow_flushes_and_a_backups_hold(sqs):
    node = sqs.cluster.nodes[1]
    await sqs.create("jobs")
    node.engine.slower_s = 2.0
    for _ in range(5):
        await sqs.send("jobs", "job")
    (message,) = await sqs.receive("jobs", 1, WaitTimeSeconds=20)

    node.broker.router.settlement_holds.hold(1, HOLD_S - 1, [])
    _, taken_s = await timed(sqs.delete("jobs", message))
    assert taken_s > HOLD_S
    assert await sqs.counts("jobs") == (4, 0, 0)
