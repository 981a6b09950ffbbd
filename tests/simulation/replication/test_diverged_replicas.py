"""All nodes are restored from snapshots. Node 3 has the newest, and starts after the others."""

import asyncio
from random import Random

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.raft.messages import AppendEntries, Heartbeat, InstallSnapshot
from quorumq import connect
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.disk_copies import restore, snapshot_of
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import group_of, transfer_leadership

pytestmark = pytest.mark.longer

PLACEMENTS = pytest.mark.parametrize("placement", ["dedicated", "shared"])
LOST = 12
BEYOND_THE_LOG = 250  # The leader then sends a checkpoint.


async def send(cluster, value, count):
    """Always uses node 1. Another would take producer ids, and the catalog would diverge too."""
    server, rng = cluster.nodes[1].client_endpoint, Random(cluster.random.random())
    async with await connect([server], channels=cluster.clients.channel, rng=rng) as client:
        for _ in range(count):
            await client.send("t", value)


async def create_topics(cluster, placement):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("t", partitions=1, placement=placement)
        await client.admin.create_topic("untouched", partitions=1, placement="dedicated")
    await send(cluster, b"old", 3)
    await asyncio.sleep(2)


async def restore_without_the_newest(cluster, between):
    """`between` runs after the snapshots of nodes 1 and 2. Node 3 stays down."""
    snapshots = {node_id: snapshot_of(cluster.nodes[node_id]) for node_id in (1, 2)}
    await between()
    await asyncio.sleep(2)
    snapshots[3] = snapshot_of(cluster.nodes[3])
    for node in cluster.nodes.values():
        await node.crash()
    for node_id, node in cluster.nodes.items():
        await restore(node, snapshots[node_id])
    cluster.nodes[1].start()
    cluster.nodes[2].start()
    await asyncio.sleep(5)


async def start_the_newest(cluster):
    cluster.nodes[3].start()
    await asyncio.sleep(40)  # A node that rejoins empty must first count as dead.


async def check_rebuilt(cluster, values):
    """Node 3 must make a majority, and then serve the same records as the others."""
    assert not any(group.is_salvaged for one in cluster.brokers() for group in one.cluster.groups())
    await cluster.nodes[2].crash()
    async with asyncio.timeout(30):
        await send(cluster, b"last", 1)
    await cluster.nodes[1].crash()
    cluster.nodes[2].start()  # It lacks the last record, so node 3 leads.
    await asyncio.sleep(5)
    async with (
        await ClusterBackend(cluster).connect() as client,
        client.reader("t", follow=False) as reader,
    ):
        assert [record.value async for record in reader] == [*values, b"last"]


async def reports(cluster, **filters):
    async with await ClusterBackend(cluster).connect() as client:
        return await client.admin.list_events(operation="DivergedReplica", **filters)


def replica_ids(cluster):
    catalog = cluster.brokers()[0].catalog
    return {row.group_id: set(row.desired) for row in catalog.groups()}


@pytest.mark.exhaustive
@PLACEMENTS
@pytest.mark.parametrize("written", [0, 5, 3 * LOST])
@pytest.mark.parametrize("seed", range(1, 4))
@simulated
async def test_only_the_diverged_replica_is_reported_and_rebuilt(
    cluster, *, seed, placement, written
):
    await create_topics(cluster, placement)
    before = replica_ids(cluster)
    await restore_without_the_newest(cluster, lambda: send(cluster, b"lost", LOST))
    await send(cluster, b"new", written)
    await start_the_newest(cluster)
    (event,) = await reports(cluster, topic="t")
    assert event.messages == LOST
    assert "node 3 had" in event.detail
    assert sum(ids != before[group_id] for group_id, ids in replica_ids(cluster).items()) == 1
    await check_rebuilt(cluster, [b"old"] * 3 + [b"new"] * written)


@pytest.mark.exhaustive
@PLACEMENTS
@simulated
async def test_a_catch_up_by_checkpoint_keeps_no_diverged_records(cluster, *, placement):
    await create_topics(cluster, placement)
    await restore_without_the_newest(cluster, lambda: send(cluster, b"lost", LOST))
    await send(cluster, b"new", BEYOND_THE_LOG)
    await start_the_newest(cluster)
    assert await reports(cluster)
    await check_rebuilt(cluster, [b"old"] * 3 + [b"new"] * BEYOND_THE_LOG)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("elections", "written"), [(1, 0), (1, 5), (4, 0), (4, 5)])
@pytest.mark.parametrize("seed", range(1, 4))
@simulated
async def test_the_majority_prevails_over_an_equal_or_higher_term(
    cluster, *, seed, elections, written
):
    async def elect_and_send():
        # Without this record, both histories begin with the same entry of a new leader.
        await send(cluster, b"lost", int(elections > 1))
        for _ in range(elections):
            await transfer_leadership(cluster)
            await asyncio.sleep(0.5)
        await send(cluster, b"lost", LOST)

    await create_topics(cluster, "dedicated")
    await restore_without_the_newest(cluster, elect_and_send)
    await send(cluster, b"new", written)
    await start_the_newest(cluster)
    (event,) = await reports(cluster, topic="t")
    assert "node 3 had" in event.detail
    await check_rebuilt(cluster, [b"old"] * 3 + [b"new"] * written)


@pytest.mark.exhaustive
@pytest.mark.parametrize("elections", [0, 4])
@pytest.mark.parametrize("seed", range(1, 4))
@simulated
async def test_a_node_with_a_diverged_catalog_rejoins_empty(cluster, *, seed, elections):
    async def create_and_send():
        async with await ClusterBackend(cluster).connect() as client:
            await client.admin.create_topic("forgotten", partitions=1, placement="dedicated")
            await client.send("forgotten", b"lost")
        for _ in range(elections):
            groups = (one.cluster.host.groups[CONTROLLER_GROUP_ID] for one in cluster.brokers())
            leader = next(group for group in groups if group.is_leader)
            leader.transfer_leadership(leader.replica_id % 3 + 1)
            await asyncio.sleep(1)
        await send(cluster, b"lost", LOST)

    await create_topics(cluster, "dedicated")
    await restore_without_the_newest(cluster, create_and_send)
    await cluster.create_topic("default/same-ids", partitions=1)
    await start_the_newest(cluster)
    assert [node.wipes for node in cluster.nodes.values()] == [0, 0, 1]
    assert any("the catalog: node 3 had" in event.detail for event in await reports(cluster))
    assert [event.messages for event in await reports(cluster, topic="t")] == [LOST]
    await check_rebuilt(cluster, [b"old"] * 3)


@pytest.mark.parametrize("seed", range(1, 4))
@simulated
async def test_late_and_repeated_messages_show_no_conflict(cluster, *, seed, monkeypatch):
    await create_topics(cluster, "dedicated")
    host = cluster.nodes[3].broker.cluster.host
    received, receive = [], host.receive

    def record(peer, envelope):
        received.append((peer, envelope))
        receive(peer, envelope)

    monkeypatch.setattr(host, "receive", record)
    before = replica_ids(cluster)
    for _ in range(3):
        await send(cluster, b"new", 60)
        group = host.groups[group_of(cluster)]
        messages = [
            message
            for _, envelope in received
            for group_id, message in envelope.messages
            if group_id == group.group_id
            and isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)
        ]
        assert not any(host.divergences.rejects(group, message) for message in messages)
        await transfer_leadership(cluster)
    assert len(messages) > 100
    assert group.log.first_index > 50, "no message was older than the log"
    await asyncio.sleep(5)
    assert replica_ids(cluster) == before
    assert not await reports(cluster)
