"""Tests that a node is ready only when its partitions can do without any other node."""

import asyncio
import contextlib

import pytest

from cluster.interfaces import StorageError
from node.server.observability.health import Health
from tests.simulation.replication.test_transfer_limit import (
    LIMIT,
    create,
    fill,
    is_whole,
    with_transfers,
)


@contextlib.asynccontextmanager
async def health_of(cluster, node_id):
    await cluster.until(lambda: cluster.nodes[node_id].is_up, "a running node")
    health = Health()
    following = asyncio.create_task(health.follow(cluster.nodes[node_id].broker.cluster))
    try:
        yield health
    finally:
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following


async def until_ready(cluster, health, within_s=60.0):
    await cluster.until(
        lambda: health.is_ready and not health.awaited, "readiness", within_s=within_s
    )


async def until_awaiting_the_topic(cluster, health):
    await cluster.until(lambda: health.is_ready and "default/t" in health.awaited, "a catch-up")


@pytest.mark.parametrize("wipe", [True, pytest.param(False, marks=pytest.mark.longer)])
@with_transfers(setting=LIMIT)
async def test_a_returning_node_waits_for_its_replicas(cluster, *, wipe):
    group_ids = await create(cluster, partitions=2)
    await cluster.nodes[3].crash(wipe=wipe)
    await asyncio.sleep(3)  # Its partitions elect other leaders.
    await fill(cluster, group_ids, 8)
    cluster.nodes[3].start()
    async with health_of(cluster, 3) as health:
        await until_ready(cluster, health)
    assert all(is_whole(cluster, one) for one in group_ids)


@pytest.mark.longer
@with_transfers(way="replay")
async def test_a_node_that_was_cut_off_waits_for_what_it_missed(cluster):
    (group_id,) = await create(cluster)
    async with health_of(cluster, 3) as health:
        await until_ready(cluster, health)
        cluster.network.isolate(3, cluster.nodes)
        await asyncio.sleep(10)
        await fill(cluster, [group_id], 2)
        intake = cluster.nodes[3].broker.cluster.host._intake
        with pytest.MonkeyPatch.context() as patch:  # as with a slow disk
            patch.setattr(
                intake, "takes", lambda group, sent: group.group_id != group_id or not sent.entries
            )
            cluster.network.heal()
            await until_awaiting_the_topic(cluster, health)
            await asyncio.sleep(15)
            assert health.awaited
        await until_ready(cluster, health)
    assert is_whole(cluster, group_id)


@pytest.mark.exhaustive
@with_transfers(setting=LIMIT)
async def test_a_partition_is_awaited_only_while_it_has_a_majority(cluster):
    (group_id,) = await create(cluster)
    await fill(cluster, [group_id], 20)
    await cluster.nodes[3].crash(wipe=True)
    cluster.nodes[3].start()
    async with health_of(cluster, 3) as health:
        await until_awaiting_the_topic(cluster, health)
        await cluster.until(lambda: "controller" not in health.awaited, "a third voter")
        await cluster.nodes[2].crash()
        await until_ready(cluster, health, within_s=8)
        cluster.nodes[2].start()
        await until_awaiting_the_topic(cluster, health)
        await until_ready(cluster, health)
    assert is_whole(cluster, group_id)


@pytest.mark.longer
@pytest.mark.parametrize("started", [(1, 2, 3), (1, 2)])
@with_transfers
async def test_nodes_become_ready_after_a_cold_start(cluster, *, started):
    await create(cluster)
    await cluster.create_topic("default/pairs", partitions=3, replication_factor=2)
    for node in cluster.nodes.values():
        await node.crash()
    for node_id in started:
        cluster.nodes[node_id].start()
    for node_id in started:
        async with health_of(cluster, node_id) as health:
            await until_ready(cluster, health, within_s=8)


@pytest.mark.longer
@with_transfers
async def test_a_partition_whose_replicas_have_all_stopped_is_not_awaited(cluster):
    (group_id,) = await create(cluster)
    for broker in cluster.brokers():
        host = broker.cluster.host
        host._stop_group(host.groups[group_id], StorageError("a damaged entry"))
    async with health_of(cluster, 3) as health:
        await until_ready(cluster, health, within_s=15)
