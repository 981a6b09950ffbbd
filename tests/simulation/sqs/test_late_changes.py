"""Checks visibility changes that arrive after the timeout has ended."""

import asyncio

import pytest

from tests.simulation.sqs.harness import FIFO, bodies, fails, redrive, with_sqs
from tests.simulation.sqs.test_fifo import QUEUE, send_all


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_a_late_change_hides_the_message_again_and_its_handle_stays_valid(sqs):
    await sqs.create("jobs", VisibilityTimeout=1)
    await sqs.create(QUEUE, **FIFO, VisibilityTimeout=1)
    for name in ("jobs", QUEUE):
        for body in "abc":
            await sqs.send(name, body, MessageGroupId="g")
        a, b, c = await sqs.receive(name)
        await asyncio.sleep(1.5)
        assert await sqs.counts(name) == (3, 0, 0)
        with fails("InvalidParameterValue", "Total VisibilityTimeout"):
            await sqs.hide(name, a, 43_200)
        for message in (b, a, c):
            await sqs.hide(name, message, 60)
        assert (await sqs.receive(name), await sqs.counts(name)) == ([], (0, 3, 0))
        if name == QUEUE:
            sqs = await sqs.crash_leader(name)
        await sqs.delete(name, a)
        await sqs.hide(name, b, 0)
        await sqs.hide(name, c, 2)
        again = await sqs.drain(name) + await sqs.drain(name)
        assert bodies(again) == ["b", "c"]
        assert [one["Attributes"]["ApproximateReceiveCount"] for one in again] == ["2", "2"]


@with_sqs
async def test_a_late_change_takes_nothing_from_a_group_that_another_receiver_has(sqs):
    await sqs.create(QUEUE, **FIFO, VisibilityTimeout=1)
    await send_all(sqs, "a1", "a2")
    old = await sqs.receive(QUEUE)
    await asyncio.sleep(1.5)
    (a1,) = await sqs.receive(QUEUE, 1, VisibilityTimeout=60)
    for message in old:
        await sqs.hide(QUEUE, message, 600)
    assert await sqs.counts(QUEUE) == (1, 1, 0)
    await sqs.delete(QUEUE, a1)
    assert bodies(await sqs.receive(QUEUE)) == ["a2"]


@pytest.mark.longer
@with_sqs
async def test_a_late_change_and_a_receive_never_both_get_the_message(sqs):
    await sqs.create(QUEUE, **FIFO, VisibilityTimeout=1)
    for step in range(8):
        await send_all(sqs, f"a{step}", f"a{step}+")
        first, second = await sqs.receive(QUEUE)
        await asyncio.sleep(1.5)
        receiving = asyncio.create_task(sqs.receive(QUEUE, VisibilityTimeout=60))
        await asyncio.sleep(step * 0.0005)
        await sqs.hide(QUEUE, second, 60)
        again = await receiving
        assert bodies(again) in (bodies([first]), bodies([first, second]))
        for message in [*again, second][:2]:
            await sqs.delete(QUEUE, message)
        assert await sqs.counts(QUEUE) == (0, 0, 0)


@with_sqs
async def test_a_late_change_costs_no_receive_and_succeeds_for_a_dead_letter(sqs):
    await sqs.create("dead")
    await sqs.create("jobs", VisibilityTimeout=1, RedrivePolicy=redrive("dead", 2))
    await sqs.send("jobs", "a")
    (message,) = await sqs.receive("jobs")
    for _ in range(3):
        await asyncio.sleep(1.5)
        await sqs.hide("jobs", message, 1)
    (message,) = await sqs.receive("jobs", WaitTimeSeconds=5)
    await asyncio.sleep(2)
    await sqs.hide("jobs", message, 60)
    assert bodies(await sqs.drain("dead")) == ["a"]
