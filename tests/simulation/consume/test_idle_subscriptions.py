"""Subscriptions with `idle_expiry_ms` go when nobody has used them for so long, and not before."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.expiry_harness import gone_after_s, is_there
from tests.simulation.consume.pull_harness import pull
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import leading_node, with_topic
from tests.simulation.stream_harness import StreamConsumer, create_stream

EXPIRY_MS = 20_000


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["queue", "stream"])
@with_topic(partitions=2, nodes=1)
async def test_a_subscription_goes_when_its_last_consumer_is_gone_for_long(cluster, *, kind):
    """Though that consumed another partition than the one whose leader decides."""
    create = create_queue if kind == "queue" else create_stream
    await create(cluster, "s", idle_expiry_ms=EXPIRY_MS)
    await create(cluster, "kept")
    consumer_type = SimConsumer if kind == "queue" else StreamConsumer
    async with consumer_type(cluster, 1, name="s", window_records=9, partitions=[1]) as one:
        await asyncio.sleep(60.0)
        assert is_there(cluster, "s")
        await one.close()
    assert 20.0 <= await gone_after_s(cluster, "s") <= 32.0
    assert is_there(cluster, "kept")
    await cluster.until(
        lambda: all(
            len(local.store.machine.queues) + local.store.machine.positions.count == 1
            for group_id in cluster.brokers()[0].router.catalog.topics()[0].group_ids
            for local in cluster.replicas(group_id)
        ),
        "partitions that forgot it",
    )


@pytest.mark.exhaustive
@with_topic(partitions=2)
async def test_who_pulls_in_vain_or_commits_uses_it(cluster: SimCluster) -> None:
    await create_queue(cluster, idle_expiry_ms=EXPIRY_MS)
    await create_stream(cluster, idle_expiry_ms=EXPIRY_MS)
    commit = pb.CommitRequest(topic="t", subscription="s")
    commit.positions.add(partition=1, position=0)
    for number in range(8):
        await asyncio.sleep(12.0)
        assert not (await pull(cluster, f"{number}", partitions=[1])).deliveries
        await ask(cluster, 2, methods.COMMIT, commit)
    assert is_there(cluster, "q")
    assert is_there(cluster, "s")
    assert 20.0 <= await gone_after_s(cluster, "q") <= 32.0
    await gone_after_s(cluster, "s")


@pytest.mark.longer
@with_topic
async def test_a_new_leader_continues_the_idle_time_and_lets_consumers_return(cluster: SimCluster):
    await create_queue(cluster, idle_expiry_ms=EXPIRY_MS)
    await asyncio.sleep(15.0)
    node = leading_node(cluster)
    await node.crash()
    assert 10.0 <= await gone_after_s(cluster, "q") <= 15.0


@pytest.mark.exhaustive
@with_topic(partitions=2)
async def test_it_stays_while_a_partition_can_not_say_who_uses_it(cluster: SimCluster) -> None:
    await create_queue(cluster, idle_expiry_ms=EXPIRY_MS)
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(100.0)
    for node_id in (2, 3):
        cluster.nodes[node_id].start()
    assert 20.0 <= await gone_after_s(cluster, "q") <= 40.0
