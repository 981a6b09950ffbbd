"""Tests summaries, redrives and purges of the dead letters that stay in their queue."""

import asyncio

import pytest

from node.delivery.dead_letters import redrive_sources
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.kept import begin, reasons, redriven
from tests.simulation.api.letters import create, into, outcomes, restart
from tests.simulation.api.secured import refused, secured
from tests.simulation.consume.redrive_harness import ended

pytestmark = pytest.mark.longer

TARGETS = pytest.mark.parametrize("target", [{}, into("missing")])


async def keeping(queue, count=6):
    """Gives up the even values for one reason, and the odd ones for another."""
    await queue.publish(*(Record(key=value, value=value) for value in numbers(count)))
    delivered = await queue.get(count, wait_ms=1_000)
    await queue.settle(delivered[::2], dead_letter={"reason": "even"})
    await queue.settle(delivered[1::2], dead_letter={"reason": "odd"})
    await asyncio.sleep(1)
    return queue


@TARGETS
@with_api(nodes=1)
async def test_a_redrive_returns_the_selected_letters_once(cluster, *, target):
    queue = await keeping(await declared(cluster, **target))
    assert await reasons(queue) == {"even": 3, "odd": 3}
    assert await redriven(queue, dry_run=True) == 6
    assert await redriven(queue, reason_contains="odd", max_records=2) == 2
    assert await queue.values() == [b"1", b"3"]
    selection = {"dead_letter_topic": "q", "records": [{"offset": 1}, {"offset": 4}]}
    assert await redriven(queue, selection=selection) == 1
    assert await redriven(queue, key=b"0", discard=True) == 1
    await restart(cluster)
    assert await reasons(queue) == {"even": 1, "odd": 1}
    assert await redriven(queue) == 2
    assert await queue.values() == [b"4", b"2", b"5"]
    assert await outcomes(queue) == dict(dropped=6)
    assert await redriven(queue) == 0


@pytest.mark.parametrize("discard", [False, True])
@with_api(nodes=1)
async def test_other_subscriptions_keep_their_records(cluster, *, discard):
    await create(cluster, "q", "other")
    queue = await keeping(await declared(cluster))
    assert await redriven(queue, discard=discard) == 6
    assert await queue.values() == ([] if discard else numbers(6))
    assert await Declared(cluster, "q", "other").values() == numbers(6)


@with_api(nodes=1)
async def test_letters_can_move_to_another_queue(cluster):
    queue = await keeping(await declared(cluster))
    slow = await declared(cluster, "slow")
    assert await redriven(queue, destination_topic="slow", destination_subscription="queue") == 6
    assert await slow.values() == numbers(6)
    assert await queue.values() == []


@pytest.mark.parametrize("seed", range(4))
@with_api(nodes=3)
async def test_a_redrive_survives_the_death_of_its_leader(cluster, *, seed, monkeypatch):
    monkeypatch.setattr(redrive_sources, "_STEP_RECORDS", 2)
    queue = await keeping(await declared(cluster), 40)
    leader = queue.avoid_leader()
    operation = await begin(queue)
    await queue.settle(await queue.get(wait_ms=5_000), release={})
    await asyncio.sleep(seed * 0.001)
    await leader.stop()
    assert (await ended(cluster, operation)).steps_done == 40
    assert await queue.values() == numbers(40)
    assert await reasons(queue) == {}


@secured
async def test_kept_letters_have_the_rights_of_their_queue(world):
    await world.topic("shop/jobs", "queue", "other")
    owner = await world.user("owner", "admin shop/jobs queue", "consume shop/jobs queue")
    await world.reach_all_nodes()
    calls = world.api.admin

    async def summarize(kept_by):
        request = admin.SummarizeDeadLettersRequest(dead_letter_topic="shop/jobs", kept_by=kept_by)
        await calls.summarize_dead_letters(request, owner())

    async def redrive(kept_by):
        request = admin.RedriveRequest(dead_letter_topic="shop/jobs", kept_by=kept_by)
        return (await calls.redrive(request, owner())).operation

    await summarize("queue")
    request = admin.GetOperationRequest(operation_id=(await redrive("queue")).operation_id)
    await asyncio.sleep(2)
    operation = (await calls.get_operation(request, owner())).operation
    assert operation.state == admin.OPERATION_STATE_SUCCEEDED
    for call in summarize, redrive:
        for kept_by in "other", "":
            with refused("PERMISSION_DENIED"):
                await call(kept_by)
