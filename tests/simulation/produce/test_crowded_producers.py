"""Checks that a crowded partition forgets idle producers, and never stores their repeats."""

import asyncio
from dataclasses import replace

import pytest

from node.partition import producers
from node.partition.commands import (
    Append,
    Appended,
    Configure,
    ProducerSequence,
    Reason,
    SequenceRules,
)
from node.store.replica import codec, due_commands
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.api.publishing import create, reasons, send

KAFKA = 1 + 256


@pytest.fixture(autouse=True)
def small_table(monkeypatch):
    monkeypatch.setattr(producers, "PRODUCERS_MAX", 5)
    monkeypatch.setattr(due_commands, "_CROWDED_PRODUCERS", 3)


async def produce(local, producer_id, *, is_kafka=False):
    rules = SequenceRules.RESUMING if is_kafka or producer_id == KAFKA else SequenceRules.OPENED
    append = Append(local.store.stamp(), b"batch", 1)
    append.producer = ProducerSequence(producer_id, 1, 0, rules)
    return await local.group.propose(codec.encode(append), expected_term=local.group.term)


@pytest.mark.longer
def test_the_producers_that_were_idle_longest_make_room():
    async def scenario(cluster):
        (group_id,) = (await create(cluster)).group_ids
        local = cluster.leader(group_id)
        ids = [KAFKA + 256 * number for number in range(6)]  # These share a bucket.
        for producer_id in ids[:5]:
            await produce(local, producer_id)
            await asyncio.sleep(1)
        await asyncio.sleep(50)
        assert (await produce(local, ids[5])).reason is Reason.QUOTA
        await cluster.nodes[1].broker.cluster.checkpoint(local.group, lambda: None)
        await cluster.nodes[1].crash()
        cluster.nodes[1].start()
        await asyncio.sleep(80)
        local = cluster.leader(group_id)
        replies = [await produce(local, producer_id) for producer_id in ids]
        outcomes = [one.duplicate if isinstance(one, Appended) else one.reason for one in replies]
        assert outcomes == [True, *[Reason.PRODUCER_EXPIRED] * 2, True, True, False]

    with_api.run(scenario, nodes=1)


@pytest.mark.longer
def test_kafka_producers_make_room_once_their_retries_have_ended(monkeypatch):
    monkeypatch.setattr(producers, "RETRIES_END_MS", 100_000)

    async def scenario(cluster):
        local = cluster.leader((await create(cluster)).group_ids[0])
        ids = [KAFKA + 256 * number for number in range(6)]
        for producer_id in ids[:5]:
            await produce(local, producer_id, is_kafka=True)
            await asyncio.sleep(1)
        await asyncio.sleep(90)
        assert (await produce(local, ids[5], is_kafka=True)).reason is Reason.QUOTA
        assert (await produce(local, ids[0], is_kafka=True)).duplicate
        await cluster.until(lambda: local.store.machine.producers.count == 3, "an eviction")
        replies = [await produce(local, producer_id, is_kafka=True) for producer_id in ids[2:]]
        assert [one.duplicate for one in replies] == [True, True, True, False]

    with_api.run(scenario, nodes=1)


@pytest.mark.exhaustive
def test_a_node_whose_block_of_ids_is_older_than_a_forgotten_id_can_publish(monkeypatch):
    monkeypatch.setattr(due_commands, "_CROWDED_PRODUCERS", 0)

    async def scenario(cluster):
        (group_id,) = (await create(cluster)).group_ids
        apis = [api_of(cluster, node_id) for node_id in cluster.nodes]
        assert reasons([await send(api) for api in apis]) == ["OK"] * 3
        local = cluster.leader(group_id)
        await asyncio.sleep(70)
        assert local.store.machine.producers.highest_expired_id > 1_000
        assert reasons([await send(api) for api in apis]) == ["OK"] * 3

    with_api.run(scenario)


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_producer_expires_in_a_partition_that_is_otherwise_quiet(cluster):
    (group_id,) = (await create(cluster)).group_ids
    local = cluster.leader(group_id)
    settings = replace(local.store.machine.settings, producer_expiry_ms=100_000, version=99)
    command = Configure(local.store.stamp(), settings)
    await local.group.propose(codec.encode(command), expected_term=local.group.term)
    await produce(local, 1)
    await asyncio.sleep(95)
    assert local.store.machine.producers.count == 1
    await asyncio.sleep(95)
    assert local.store.machine.producers.count == 0
