"""Tests dead letters that leave while the log has yet to settle those before them."""

import asyncio

import pytest

from node.delivery.dead_letters.storing import LetterStore
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import AT_LEAST_ONCE, REJECT, bind, into, outcomes
from tests.simulation.message_cost.shapes import SHAPES, with_fixed_delays
from tests.tiers import tiered

REJECTED = {"dead_letter": {"reason": "rejected"}}


def answer_late(monkeypatch, delay_s):
    """Lets the next rejection overtake the answer to each batch of dead letters."""
    real_store = LetterStore.store

    async def store(*arguments):
        response = await real_store(*arguments)
        await asyncio.sleep(delay_s)
        return response

    monkeypatch.setattr(LetterStore, "store", store)


async def held_messages(source, count):
    await source.publish(*numbers(count))
    return await source.get(count)


@pytest.mark.exhaustive
@with_fixed_delays
async def test_a_late_answer_costs_no_third_entry(cluster, *, monkeypatch):
    answer_late(monkeypatch, 0.0005)
    cost = await SHAPES["dead-letter"].measure(cluster)
    assert (round(cost.entries, 1), round(cost.flushes, 1)) == (2, 2), str(cost)


@with_api(nodes=1)
async def test_a_letter_that_must_wait_is_not_settled_with_them(cluster, *, monkeypatch):
    dead = await declared(cluster, "dead", length_max=3, **REJECT)
    source = await declared(cluster, **into("dead"), **AT_LEAST_ONCE)
    messages = await held_messages(source, 6)
    answer_late(monkeypatch, 0.02)
    for message in messages:
        await source.settle([message], **REJECTED)
        await asyncio.sleep(0.015)
    assert await outcomes(source) == dict(kept=3, waiting=3)
    assert await dead.values() == numbers(3)
    assert await outcomes(source) == dict(kept=6)
    assert await dead.values() == numbers(6)[3:]


@pytest.mark.parametrize("rejected_before", tiered(range(3, 9), quick=0, longer=2))
@with_api
async def test_each_arrives_once_if_the_leader_dies(cluster, *, monkeypatch, rejected_before):
    targets = [await declared(cluster, name) for name in ("a", "b")]
    await bind(cluster, "amq.fanout", "a", "b")
    source = await declared(cluster, dead_letter_exchange="amq.fanout", **AT_LEAST_ONCE)
    leader = source.avoid_leader()
    for target in targets:
        target.via = source.via
    messages = await held_messages(source, 12)
    answer_late(monkeypatch, 0.02)
    for count, message in enumerate(messages):
        if count == rejected_before:
            await leader.crash()
        await source.settle([message], **REJECTED)
        await asyncio.sleep(cluster.random.uniform(0, 0.02))
    assert await outcomes(source) == dict(kept=12)
    for target in targets:
        assert await target.values() == numbers(12)
