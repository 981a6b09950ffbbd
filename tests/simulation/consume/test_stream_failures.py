"""Failing records of a stream while nodes die, targets are missing, and everything fails."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from node.partition.accounts.account import Cause
from node.partition.accounts.balance import balance_of
from node.partition.stream_failures import FAILING_MAX
from quorumq.v1 import messaging_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend, with_client
from tests.conformance.failing_streams import (
    LETTERS,
    Worker,
    fill,
    letters,
    positions,
    set_up,
    until,
    until_positions,
)
from tests.conformance.stream_readers import STREAM, TOPIC
from tests.simulation.consume.failures_harness import leader_of, letter_places
from tests.simulation.reading_harness import store_values, with_topic
from tests.simulation.stream_harness import StreamConsumer, create_stream


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 8))]
)
@with_client(nodes=3, until_s=900)
async def test_each_bad_record_becomes_one_letter_while_nodes_die(cluster, client, *, seed):
    random = cluster.random
    await set_up(client, 2, failed_attempts_max=3, dead_letter_topic=LETTERS, retry_delay_ms=100)
    bad = [sorted(random.sample(range(60), 15)) for _ in range(2)]
    for partition in range(2):
        await fill(client, partition, 60, bad[partition])
    troubling = asyncio.ensure_future(ClusterBackend(cluster).trouble(random))
    handled = Counter()
    while await positions(client) != [60, 60]:
        options = {"window_records": 8, "is_transactional": random.random() < 0.3}
        async with Worker(client, **options) as worker:
            await asyncio.sleep(random.uniform(1, 5))
        handled += worker.handled
    troubling.cancel()
    await asyncio.wait([troubling])
    lettered = [(partition, offset) for partition in range(2) for offset in bad[partition]]
    assert await letter_places(client) == lettered
    assert len(handled) == 90
    for partition in range(2):
        await cluster.until(lambda p=partition: leader_of(cluster, p)[0], "a leader")
        local, subscription_id = leader_of(cluster, partition)
        balance = balance_of(local.store.machine, subscription_id)
        assert (balance.acknowledged, balance.unaccounted) == (45, 0)
        assert balance.totals[Cause.DELIVERY_LIMIT, True][0] == 15


@with_client(nodes=3, until_s=600)
async def test_the_count_survives_the_leader_and_the_consumer(cluster, client):
    await set_up(client, failed_attempts_max=4, dead_letter_topic=LETTERS)
    await fill(client, 0, 2, bad=[0])
    async with Worker(client) as first:
        await until(lambda: first.failures[0, 0] == 2)
    for node in cluster.nodes.values():
        await node.crash()
    for node in cluster.nodes.values():
        node.start()
    async with Worker(client) as second:
        await until_positions(client, [2])
    assert second.failed_attempts == [2, 3]


@with_client(nodes=1, until_s=600)
async def test_a_letter_waits_for_its_topic_and_holds_the_position(cluster, client):
    await set_up(client, 2, failed_attempts_max=1, dead_letter_topic=LETTERS)
    await client.admin.delete_topic(LETTERS)
    await fill(client, 0, 30, bad=[1, 2])
    async with Worker(client, window_records=10) as first:
        await until(lambda: len(first.failures) == 2)
        await fill(client, 1, 30)
        await until_positions(client, [1, 30])
    local, subscription_id = leader_of(cluster)
    failures = local.store.machine.failures.of(subscription_id)
    assert failures.wait_reason == "the dead-letter topic does not exist"
    async with Worker(client) as second:
        await asyncio.sleep(3)
        index = local.group.applied_index
        await asyncio.sleep(20)
        assert local.group.applied_index == index
        assert await positions(client) == [1, 30]
        await client.admin.create_topic(LETTERS, partitions=1)
        await until_positions(client, [30, 30])
    assert await letter_places(client) == [(0, 1), (0, 2)]
    assert (first.failures.total(), second.failures.total()) == (2, 0)


@with_client(nodes=1, until_s=600)
async def test_a_record_is_retried_when_its_dead_letter_topic_is_unset(_cluster, client):
    await set_up(client, dead_letter_topic="missing")
    await fill(client, 0, 1)
    async with client.consumer(TOPIC, STREAM) as consumer:
        (await anext(consumer)).dead_letter()
        assert not await consumer.getmany(timeout_ms=5_000)
        await client.admin.alter_subscription(TOPIC, STREAM, dead_letter_topic="")
        (await anext(consumer)).ack()
    assert await positions(client) == [1]


@with_client(nodes=1, until_s=600)
async def test_a_record_that_was_deleted_needs_no_letter(_cluster, client):
    await set_up(client, dead_letter_topic=LETTERS)
    await fill(client, 0, 3)
    async with client.consumer(TOPIC, STREAM) as consumer:
        records = [await anext(consumer) for _ in range(3)]
        await client.admin.delete_records(TOPIC, {0: 1})
        for record in records:
            record.dead_letter()
        await until_positions(client, [3])
    assert await letter_places(client) == [(0, 1), (0, 2)]


@with_client(nodes=1, until_s=600)
async def test_an_outage_writes_little_to_the_log(cluster, client):
    await set_up(client)
    await fill(client, 0, 150, bad=range(150))
    local, subscription_id = leader_of(cluster)
    index = local.group.applied_index
    async with Worker(client) as worker:
        await until(lambda: worker.failures[0, 149] == 20)
        assert local.group.applied_index - index < 25
        failing = local.store.machine.failures.of(subscription_id).failing
        assert list(failing) == list(range(FAILING_MAX))
        worker.is_repaired = True
        await until_positions(client, [150])
    assert not local.store.machine.failures.of(subscription_id).failing


@with_client(nodes=1, until_s=600)
async def test_more_records_than_have_rows_get_exactly_their_attempts(_cluster, client):
    await set_up(client, failed_attempts_max=2, dead_letter_topic=LETTERS)
    await fill(client, 0, 150, bad=range(150))
    async with Worker(client) as worker:
        await until_positions(client, [150])
    assert set(worker.failures.values()) == {2}
    assert len(await letters(client)) == 150


@with_client(nodes=1, until_s=600)
async def test_a_reconnection_neither_counts_nor_delays_a_retry_again(cluster, client):
    now = asyncio.get_running_loop().time
    await set_up(client, failed_attempts_max=2, dead_letter_topic=LETTERS, retry_delay_ms=20_000)
    await fill(client, 0, 1, bad=[0])
    async with Worker(client) as worker:
        await until(lambda: worker.failures)
        failed_at = now()
        await asyncio.sleep(19)
        ClusterBackend(cluster).disconnect()
        await until(lambda: worker.failures[0, 0] == 2)
        assert 19 < now() - failed_at < 20.5


@with_topic(partitions=3, nodes=1)
async def test_a_consumer_that_reports_nothing_is_not_stopped_either(cluster):
    """So behave the libraries of release 0.9.0, and a handler that hangs."""
    await create_stream(cluster)
    async with StreamConsumer(cluster, 1, window_records=1_000) as consumer:
        await store_values(cluster, 1_100)
        await consumer.until(1_000)
        await store_values(cluster, 600, partition=1)
        await consumer.until(1, partition=1)
        await asyncio.sleep(20)
        assert len(consumer.offsets(1)) == 1, "a consumer that commits nothing gets no more"
        await store_values(cluster, 1_100, partition=2)
        largest = position = 0
        while position < 1_100:
            await consumer.until(position + 1, partition=2)
            await asyncio.sleep(0.2)
            received = len(consumer.offsets(2))
            largest, position = max(largest, received - position), received
            await consumer.commit(2, position)
        assert (len(consumer.offsets(0)), largest) == (1_000, 333)


@with_topic(partitions=2, nodes=1)
async def test_a_small_window_is_exact_unless_a_failure_is_reported(cluster):
    await create_stream(cluster)
    async with StreamConsumer(cluster, 1, window_records=10) as consumer:
        await store_values(cluster, 20)
        await consumer.until(10)
        await store_values(cluster, 20, partition=1)
        await asyncio.sleep(30)
        assert not consumer.offsets(1)


@pytest.mark.parametrize(
    "failure",
    [
        {"failed_attempts": 0, "settlement": {"retry": {}}},
        {"failed_attempts": 1, "settlement": {"ack": {}}},
        {"failed_attempts": 1, "settlement": {"dead_letter": {"discard": True}}},
        {"failed_attempts": 1, "settlement": {"retry": {"delay_ms": -1}}},
    ],
)
@with_topic(partitions=1, nodes=1)
async def test_a_malformed_report_ends_the_stream(cluster, *, failure):
    await create_stream(cluster)
    async with StreamConsumer(cluster, 1, window_records=10) as consumer:
        await consumer.say(failures=pb.RecordFailures(failures=[failure]))
        await cluster.until(lambda: consumer.error, "an error")
        assert consumer.error.reason == "BAD_REQUEST"
