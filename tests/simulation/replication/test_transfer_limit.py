"""Tests the limit on catch-ups and moves, and their progress, in simulated clusters."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.transfers import TransferKind
from node.partition.commands import Append
from node.store.replica import codec
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin.test_operations import come_up, ended
from tests.simulation.admin_harness import ask, produce, refused
from tests.simulation.harness import Simulation, running_cluster
from tests.simulation.replication.writers import Writer, agreed
from tests.simulation.shared.harness import lead_on, shared_replicas
from tests.tiers import tiered

LIMIT = 64 << 10
BATCH = 16 << 10
# With many entries between checkpoints, a new replica gets everything from the leader's log.
WAYS = {"checkpoint": 10, "replay": 10_000}


@Simulation
def with_transfers(random, *, way="checkpoint", setting=0, **options):
    host = {
        "checkpoint_entries_max": WAYS[way],
        "catch_up_chunk_bytes": 2 * BATCH,
        "dead_after_ms": 1_000,
        "transfer_bytes_per_s": setting,
    }
    return running_cluster(random, host=host, **options)


def now():
    return asyncio.get_running_loop().time()


async def set_limit(cluster, bytes_per_s):
    request = pb.SetTransferLimitRequest(bytes_per_s=bytes_per_s)
    await ask(cluster, 1, methods.SET_TRANSFER_LIMIT, request)


async def status(cluster):
    return await ask(cluster, 1, methods.GET_CLUSTER, pb.GetClusterRequest())


async def append(cluster, group_id, count, *, pause_s=0.02):
    for _ in range(count):
        if local := cluster.leader(group_id):
            command = Append(local.store.stamp(), b"x" * BATCH, 1)
            with contextlib.suppress(RaftRefused, ProposalLost, ProposalOutcomeUnknown):
                await local.group.propose(codec.encode_append(command), command)
        await asyncio.sleep(pause_s)


async def create(cluster, name="default/t", *, partitions=1):
    await cluster.create_topic(name, partitions=partitions)
    group_ids = cluster.brokers()[0].catalog.topic_by_name(name).group_ids
    await cluster.until(lambda: all(map(cluster.leader, group_ids)), "leaders")
    return group_ids


async def fill(cluster, group_ids, seconds):
    """Stores as much as takes so long to copy under LIMIT."""
    count = seconds * LIMIT // BATCH // len(group_ids)
    await asyncio.gather(*(append(cluster, group_id, count) for group_id in group_ids))


async def wipe(cluster):
    """Returns when node 3 has come back empty, and its catch-up has begun."""
    await cluster.nodes[3].crash(wipe=True)
    cluster.nodes[3].start()
    await cluster.until(lambda: copied(cluster) > BATCH, "a catch-up")


def copied(cluster):
    transfers = cluster.nodes[3].broker.cluster.host.transfers
    return transfers.copied_bytes[TransferKind.CATCH_UP]


def is_whole(cluster, group_id):
    local, leader = cluster.nodes[3].broker.replicas.get(group_id), cluster.leader(group_id)
    return (
        local is not None
        and leader is not None
        and local.group.replica_id in leader.group.configuration.voters
        and local.group.last_index >= leader.group.commit_index - 1
    )


async def time_until_whole(cluster, group_ids, *, within_s=60.0):
    began = now()
    await cluster.until(
        lambda: all(is_whole(cluster, one) for one in group_ids), "a rebuild", within_s=within_s
    )
    return now() - began


@pytest.mark.longer
@pytest.mark.parametrize("way", ["checkpoint", pytest.param("replay", marks=pytest.mark.longer)])
def test_a_wiped_node_keeps_to_the_limit_and_predicts_its_end(way):
    async def scenario(cluster):
        group_ids = await create(cluster, partitions=4)
        await fill(cluster, group_ids, 10)
        await set_limit(cluster, LIMIT)
        await wipe(cluster)
        await asyncio.sleep(4.0)
        seen = await status(cluster)
        report = seen.nodes[2].transfers
        progress = report.catch_ups
        assert report.limit_bytes_per_s == seen.transfer_bytes_per_s == LIMIT
        assert progress == seen.catch_ups
        assert progress.total_bytes == pytest.approx(10 * LIMIT, rel=0.15)
        assert progress.done_bytes == pytest.approx(4.5 * LIMIT, rel=0.25)
        assert progress.bytes_per_s == pytest.approx(LIMIT, rel=0.3)
        assert {one.topic for one in report.running} - {""} == {"default/t"}
        copying = sum(not is_whole(cluster, one) for one in group_ids)
        assert seen.counts.under_replicated_partitions >= copying > 0
        took_s = await time_until_whole(cluster, group_ids)
        assert 4 < took_s < 8
        assert progress.remaining_ms / 1000 == pytest.approx(took_s, rel=0.4)
        await asyncio.sleep(1.0)
        seen = await status(cluster)
        assert not seen.HasField("catch_ups")
        assert not seen.counts.under_replicated_partitions
        assert not any(local.group.pinned for one in group_ids for local in cluster.replicas(one))

    with_transfers.run(scenario, way=way)


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", WAYS)
def test_a_catch_up_finishes_although_producers_write_faster_than_the_limit(way):
    async def scenario(cluster):
        (group_id,) = await create(cluster)
        await fill(cluster, [group_id], 8)
        await wipe(cluster)
        began = cluster.leader(group_id).group.last_index
        writing = asyncio.create_task(append(cluster, group_id, 10_000, pause_s=0.05))
        took_s = await time_until_whole(cluster, [group_id])
        writing.cancel()
        await asyncio.wait([writing])
        assert 5 < took_s < 12
        assert (cluster.leader(group_id).group.last_index - began) * BATCH > 4 * LIMIT * took_s
        await agreed(cluster, group_id)

    with_transfers.run(scenario, way=way, setting=LIMIT)


@pytest.mark.longer
@pytest.mark.parametrize("way", tiered(WAYS))
@pytest.mark.parametrize("raised", [pytest.param(0, marks=pytest.mark.exhaustive), 100 * LIMIT])
def test_a_new_limit_ends_a_long_pause(way, raised):
    async def scenario(cluster):
        (group_id,) = await create(cluster)
        local = cluster.leader(group_id)
        for _ in range(2):  # Each takes 30 s.
            command = Append(local.store.stamp(), b"x" * 30 * LIMIT, 1)
            await local.group.propose(codec.encode_append(command), command)
        await fill(cluster, [group_id], 8)
        await wipe(cluster)
        await asyncio.sleep(3.0)
        assert copied(cluster) < 31 * LIMIT
        await set_limit(cluster, raised)
        assert await time_until_whole(cluster, [group_id]) < 2.0

    with_transfers.run(scenario, way=way, setting=LIMIT)


@pytest.mark.longer
@with_transfers(setting=LIMIT)
async def test_a_replica_that_its_group_needs_passes_the_limit_and_the_queue(cluster):
    group_ids = await create(cluster, partitions=5)
    await cluster.nodes[3].crash()
    await cluster.until(lambda: all(map(cluster.leader, group_ids)), "leaders")
    await fill(cluster, group_ids, 50)
    cluster.nodes[3].start()
    await cluster.until(lambda: copied(cluster) > 2 * LIMIT, "a catch-up")
    progress = (await status(cluster)).nodes[2].transfers.catch_ups
    assert (progress.running_partitions, progress.waiting_partitions) == (2, 3)
    # Only one group loses its other follower, so that the slots stay taken on both sides.
    running = {one.group_id for one in cluster.nodes[3].broker.cluster.host.transfers.running()}
    group_id = max(set(group_ids) - running)
    (other,) = (
        local
        for node_id in (1, 2)
        if not (local := cluster.nodes[node_id].broker.replicas.get(group_id)).group.is_leader
    )
    other.group.step = lambda _message: None
    began = now()
    await Writer(cluster, group_id, 1).write(1)
    assert now() - began < 4.0
    assert copied(cluster) < 20 * LIMIT
    del other.group.step
    await cluster.nodes[2].crash()
    began = now()
    await asyncio.gather(*(Writer(cluster, one, 2).write(1) for one in group_ids))
    assert now() - began < 5.0


@pytest.mark.longer
def test_the_controller_and_a_restarted_voter_are_not_limited():
    async def scenario(cluster):
        (group_id,) = await create(cluster)
        await cluster.nodes[3].crash()
        await cluster.until(lambda: cluster.leader(group_id), "a leader")
        await fill(cluster, [group_id], 20)
        cluster.nodes[3].start()
        assert await time_until_whole(cluster, [group_id]) < 2.0

    async def of_controller(cluster):
        await cluster.nodes[3].crash()
        for number in range(40):
            await set_limit(cluster, LIMIT + number)
        cluster.nodes[3].start()
        host = cluster.nodes[3].broker.cluster.host
        host.transfers.set_limit(1)
        host.transfers.set_limit = lambda _limit: None
        await cluster.until(lambda: copied(cluster), "a checkpoint", within_s=2.0)
        await cluster.until(
            lambda: host.groups[CONTROLLER_GROUP_ID].checkpoint_index > 30, "its end", within_s=1.0
        )

    with_transfers.run(scenario, way="replay", setting=LIMIT)
    with_transfers.run(of_controller)


@pytest.mark.longer
@with_transfers(setting=LIMIT)
async def test_the_pages_of_a_shared_group_are_limited(cluster):
    config = pb.TopicConfig(placement=pb.PLACEMENT_SHARED)
    await ask(cluster, 1, methods.CREATE_TOPIC, pb.CreateTopicRequest(name="s", config=config))
    for _ in range(8 * LIMIT // BATCH):
        await produce(cluster, "s", 0, cluster.random.randbytes(BATCH))
        await asyncio.sleep(0.06)
    group_ids = {local.group_id for local in shared_replicas(cluster)}
    await wipe(cluster)
    await asyncio.sleep(2.0)
    assert 7 * LIMIT < (await status(cluster)).catch_ups.total_bytes < 14 * LIMIT
    assert 4 < await time_until_whole(cluster, group_ids) < 10


@pytest.mark.exhaustive
@with_transfers(way="replay", setting=LIMIT)
async def test_a_drain_counts_the_moves_that_have_not_begun(cluster):
    group_ids = await create(cluster, partitions=8)
    await fill(cluster, group_ids, 16)
    come_up(cluster, 4)
    await cluster.until(lambda: cluster.brokers()[0].catalog.member(4), "a fourth node")
    began = now()
    drain = await ask(cluster, 1, methods.DRAIN_NODE, pb.DrainNodeRequest(node_id=3))
    await asyncio.sleep(3.0)
    progress = (await status(cluster)).catch_ups
    assert progress.total_bytes == pytest.approx(16 * LIMIT, rel=0.15)
    assert progress.waiting_partitions >= 4
    assert progress.remaining_ms == pytest.approx(13_000, rel=0.3)
    assert (await ended(cluster, 1, drain.operation)).state == pb.OPERATION_STATE_SUCCEEDED
    assert 14 < now() - began < 20  # No move ends before its new replica has the data.


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", WAYS)
def test_a_limited_catch_up_survives_changes_of_the_leader(way):
    async def scenario(cluster):
        (group_id,) = await create(cluster)
        await fill(cluster, [group_id], 8)
        await wipe(cluster)
        for node_id in (1, 2, 1, 2):
            await lead_on(cluster, group_id, node_id)
            await append(cluster, group_id, 2, pause_s=0.4)
        assert 2 < await time_until_whole(cluster, [group_id]) < 10
        await agreed(cluster, group_id)
        await asyncio.sleep(1.0)
        assert not any(local.group.pinned for local in cluster.replicas(group_id))

    with_transfers.run(scenario, way=way, setting=LIMIT)


@pytest.mark.longer
@with_transfers(setting=2 * LIMIT, workers=2)
async def test_the_limit_is_checked_stored_and_shared_by_workers(cluster):
    async def limits(cluster):
        await asyncio.sleep(1.5)  # The objects of removed nodes are deleted meanwhile.
        return {node.transfers.limit_bytes_per_s for node in (await status(cluster)).nodes}

    assert await limits(cluster) == {2 * LIMIT}
    request = pb.SetTransferLimitRequest(bytes_per_s=LIMIT - 1)
    error = await refused(cluster, 1, methods.SET_TRANSFER_LIMIT, request)
    assert error.reason == "BAD_REQUEST"
    for given, expected in ((4 * LIMIT, 4 * LIMIT), (0, 0), (None, 2 * LIMIT)):
        await set_limit(cluster, given)
        assert await limits(cluster) == {expected}
    assert cluster.nodes[1].broker.cluster.host.transfers.limit_bytes_per_s == LIMIT
