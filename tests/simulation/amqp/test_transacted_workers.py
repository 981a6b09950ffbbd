"""Tests how the commits of fast transacted workers share leases and coordinators."""

import asyncio
from unittest.mock import patch

import pytest

from node.partition.coordinator.table import BUCKETS
from node.protocols.amqp import methods as m
from tests.simulation.amqp.consumers import fill, qos
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.message_cost.clients import Amqp
from tests.simulation.message_cost.meter import cost_of
from tests.simulation.message_cost.shapes import with_fixed_delays

_QUORUM = {"x-queue-type": "quorum"}


async def _worker(cluster, node_id):
    channel = await cluster.channel(node_id)
    await qos(channel, 1)
    await channel.call(m.TxSelect())
    await channel.consume("jobs")
    return channel


async def _commit_jobs(channel, count):
    bodies = []
    for _ in range(count):
        (message,) = await channel.take()
        assert not message.redelivered
        bodies.append(message.body)
        channel.ack(message.delivery_tag)
        await channel.call(m.TxCommit())
    return bodies


@pytest.mark.exhaustive
@with_fixed_delays
async def test_a_stalled_worker_keeps_only_its_prefetch(cluster):
    jobs = Amqp(cluster, "jobs")
    await jobs.create()
    leader_id = await jobs.leader_id()
    channel = await cluster.channel(leader_id)
    await fill(channel, "jobs", 200, arguments=_QUORUM, durable=True)
    stalled = await _worker(cluster, leader_id)
    first = await _commit_jobs(stalled, 150)
    (held,) = await stalled.take()
    rest = await _commit_jobs(await _worker(cluster, leader_id % 3 + 1), 49)
    assert len({*first, held.body, *rest}) == 200
    assert not stalled.pending()


@pytest.mark.exhaustive
@with_fixed_delays
async def test_the_leader_plans_no_update_for_most_commits_of_a_fast_worker(cluster):
    jobs = Amqp(cluster, "jobs")
    await jobs.create()
    leader_id = await jobs.leader_id()
    await fill(await cluster.channel(leader_id), "jobs", 400, arguments=_QUORUM, durable=True)
    worker = await _worker(cluster, leader_id)
    await _commit_jobs(worker, 150)
    cost = await cost_of(cluster, _commit_jobs(worker, 100), messages=100)
    plans = cost.functions["node/delivery/queue/leader/queue_leader.py", "QueueLeader.build_update"]
    assert 0 < plans < 0.3


def _coordinators_with_rows(cluster):
    broker = cluster.brokers()[0]
    return [
        group_id
        for group_id in broker.catalog.transactions_topic().group_ids
        if any(
            list(broker.router.local(group_id).store.machine.coordinator.rows_in(bucket))
            for bucket in range(BUCKETS)
        )
    ]


@pytest.mark.longer
@pytest.mark.parametrize("is_crowded", [False, True])
@with_amqp(nodes=1)
async def test_commits_share_a_coordinator_unless_they_are_many(cluster, *, is_crowded):
    channels = [await cluster.channel() for _ in range(16)]
    await channels[0].declare("stored")
    for number, channel in enumerate(channels):
        await channel.declare(f"own{number}", exclusive=True)  # It needs a coordinator.
        await channel.call(m.TxSelect())

    async def commit(number):
        for queue in ("stored", f"own{number}"):
            channels[number].publish(queue, b"result")
        await channels[number].call(m.TxCommit())

    await commit(0)  # This creates the coordinators.
    await asyncio.sleep(5)
    before = set(_coordinators_with_rows(cluster))
    limit = 2 if is_crowded else len(channels)
    with patch("node.messaging.transactions.buffered._OWN_COORDINATOR_COMMITS_MAX", limit):
        await asyncio.gather(*map(commit, range(len(channels))))
    added = set(_coordinators_with_rows(cluster)) - before
    assert (len(added) > 1) == is_crowded
    assert await channels[0].count("stored") == len(channels) + 1
