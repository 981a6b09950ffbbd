"""Checks when a FIFO message returns while others of its batch are in flight."""

import asyncio

import pytest

from tests.simulation.sqs.harness import FIFO, bodies, timed, with_sqs
from tests.simulation.sqs.test_fifo import QUEUE, send_all


async def batch_in_flight(sqs):
    await sqs.create(QUEUE, **FIFO, VisibilityTimeout=60)
    await send_all(sqs, "a1", "a2", "a3", "a4")
    return await sqs.receive(QUEUE, 3)


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_the_first_message_returns_when_it_is_due_and_new_ones_wait(sqs):
    _, a2, a3 = batch = await batch_in_flight(sqs)
    await sqs.hide(QUEUE, batch[0], 1)
    (again,), waited_s = await timed(sqs.receive(QUEUE, WaitTimeSeconds=20))
    assert (again["Body"], 0.9 < waited_s < 1.5) == ("a1", True)
    await sqs.hide(QUEUE, again, 0)
    sqs = await sqs.crash_leader(QUEUE)
    (again,) = await sqs.receive(QUEUE, WaitTimeSeconds=10)
    await sqs.delete(QUEUE, again)
    await sqs.delete(QUEUE, a2)
    assert await sqs.receive(QUEUE, WaitTimeSeconds=1) == []
    await sqs.delete(QUEUE, a3)
    assert bodies(await sqs.receive(QUEUE)) == ["a4"]


@with_sqs
async def test_a_middle_message_waits_only_for_earlier_ones(sqs):
    a1, a2, _ = await batch_in_flight(sqs)
    await sqs.hide(QUEUE, a2, 0)
    assert await sqs.receive(QUEUE, WaitTimeSeconds=1) == []
    await sqs.hide(QUEUE, a1, 0)
    a1, a2 = await sqs.receive(QUEUE)
    assert bodies([a1, a2]) == ["a1", "a2"]
    await sqs.hide(QUEUE, a2, 0)
    await sqs.delete(QUEUE, a1)
    assert bodies(await sqs.receive(QUEUE)) == ["a2"]


@pytest.mark.longer
@with_sqs
async def test_a_timeout_returns_the_messages_before_one_that_was_extended(sqs):
    _, a2, _ = await batch_in_flight(sqs)
    await sqs.hide(QUEUE, a2, 600)
    await asyncio.sleep(61)
    (again,) = await sqs.receive(QUEUE)
    await sqs.delete(QUEUE, again)
    assert (again["Body"], await sqs.receive(QUEUE)) == ("a1", [])
    await sqs.delete(QUEUE, a2)
    assert bodies(await sqs.receive(QUEUE)) == ["a3", "a4"]
