"""Tests that isolating suspects leaves no consumer idle while records wait."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.isolation_harness import lose_jobs, store_jobs
from tests.simulation.consume.pull_harness import offsets, pull
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import with_topic

_SOON_AFTER_LOSS_S = 6.5  # the lost session lasts five seconds


@pytest.mark.longer
@with_topic
async def test_a_suspect_wakes_a_long_poll_beside_a_busy_consumer(cluster: SimCluster) -> None:
    await create_queue(cluster, failed_attempts_max=3)
    await lose_jobs(cluster, 1)
    async with SimConsumer(cluster, 2, window_records=1) as busy:
        await store_jobs(cluster, 1)
        await busy.until(1)
        answer = await pull(cluster, "waits", wait_ms=int(_SOON_AFTER_LOSS_S * 1000))
        assert offsets(answer) == [(0, 0)]


@pytest.mark.longer
@pytest.mark.parametrize("window", [0, 1])
@with_topic(partitions=2)
async def test_a_suspect_goes_to_an_idle_consumer_if_the_preferred_one_has_no_room(
    cluster, *, window
):
    await create_queue(cluster, failed_attempts_max=3)
    await lose_jobs(cluster, 1)
    async with SimConsumer(cluster, 2, window_records=window, priority=5) as preferred:
        if window:
            await store_jobs(cluster, 1, partition=1)
            await preferred.until(1, partition=1)
        async with SimConsumer(cluster, 3, window_records=10) as idle:
            await asyncio.sleep(_SOON_AFTER_LOSS_S)
            assert idle.offsets() == [0]


@pytest.mark.longer
@with_topic
async def test_every_idle_consumer_receives_a_suspect(cluster: SimCluster) -> None:
    await create_queue(cluster, failed_attempts_max=3)
    await lose_jobs(cluster, 5)
    consumers = [SimConsumer(cluster, node_id, window_records=10) for node_id in (1, 2, 2)]
    async with consumers[0], consumers[1], consumers[2]:
        await asyncio.sleep(_SOON_AFTER_LOSS_S)
        assert sorted(one.offsets() for one in consumers) == [[0], [1], [2]]


@pytest.mark.longer
@with_topic(partitions=2)
async def test_suspects_that_cannot_be_leased_keep_no_credit_from_other_partitions(cluster):
    await create_queue(cluster, failed_attempts_max=3, leased_records_max=2)
    await lose_jobs(cluster, 2)
    await asyncio.sleep(_SOON_AFTER_LOSS_S)
    # The pull takes one suspect. Lowering the limit then holds back the other.
    assert offsets(await pull(cluster, "holds")) == [(0, 0)]
    alter = admin.AlterSubscriptionRequest(topic="t", name="q")
    alter.config.leased_records_max = 1
    alter.update_mask.paths.append("leased_records_max")
    await ask(cluster, 1, methods.ALTER_SUBSCRIPTION, alter)
    async with SimConsumer(cluster, 2, window_records=10) as consumer:
        await asyncio.sleep(0.5)
        await store_jobs(cluster, 1, partition=1)
        await cluster.until(lambda: consumer.offsets(1), "record", within_s=0.5)
