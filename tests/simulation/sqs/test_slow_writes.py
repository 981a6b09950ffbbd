"""Tests that the broker's own timeouts allow for slow disks."""

import asyncio

import pytest

from node.base.rpc.call import HOLD_S
from tests.simulation.sqs.harness import timed, with_sqs

pytestmark = pytest.mark.longer


@with_sqs.extend
async def with_slow_disk(sqs):
    await sqs.create("jobs")
    sqs.cluster.nodes[1].engine.slower_s = 2.0
    for _ in range(5):
        await sqs.send("jobs", "job")
    yield sqs


@with_slow_disk
async def test_a_receive_waits_for_the_previous_command_of_its_queue(sqs):
    await asyncio.sleep(10)
    (first,) = await sqs.receive("jobs", 1)
    deleting = asyncio.ensure_future(sqs.delete("jobs", first))
    await asyncio.sleep(0.1)
    assert len(await sqs.receive("jobs")) == 4
    await deleting


@with_slow_disk
async def test_a_deletion_outlasts_a_backups_hold(sqs):
    (message,) = await sqs.receive("jobs", 1, WaitTimeSeconds=20)
    sqs.cluster.nodes[1].broker.router.settlement_holds.hold(1, HOLD_S - 1, [])
    _, taken_s = await timed(sqs.delete("jobs", message))
    assert taken_s > HOLD_S
    assert await sqs.counts("jobs") == (4, 0, 0)
