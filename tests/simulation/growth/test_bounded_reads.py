"""Tests that a read to the end of a topic covers every partition, or fails."""

import asyncio

import pytest

import quorumq
from node.base.rpc.errors import RequestRefused
from node.partition.commands import FenceSlotMap
from node.store.metadata.partition_router import propose
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.secured import refused
from tests.simulation.growth.harness import (
    KeyHistory,
    create,
    grow,
    produce,
    read_all,
    round_of,
    subscribe,
    topic_of,
)

pytestmark = pytest.mark.longer


async def grow_without_node_3(cluster):
    await create(cluster)
    await subscribe(cluster, "workers", "QUEUE")
    await cluster.until(lambda: topic_of(cluster, 3), "the topic")
    cluster.network.isolate(3, cluster.nodes)
    await asyncio.sleep(10)
    await grow(cluster, 4)
    await produce(cluster, round_of(0))
    assert topic_of(cluster, 3).partitions == 2


async def lose_the_controller(cluster):
    """Crashes the nodes without a replica of the topic, and returns the id of the remaining one."""
    (replica,) = cluster.replicas(topic_of(cluster).group_ids[0])
    survivor = next(n for n, node in cluster.nodes.items() if replica in node.broker.router.led())
    for node_id in cluster.nodes.keys() - {survivor}:
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(10)
    return survivor


@with_api
async def test_a_read_through_a_node_that_is_cut_off_is_refused(cluster):
    await grow_without_node_3(cluster)
    asyncio.get_running_loop().call_later(3, cluster.network.heal)
    with refused("NO_LEADER"):
        await read_all(cluster, 3)
    await cluster.until(lambda: topic_of(cluster, 3).partitions == 4, "the new partitions")
    (await read_all(cluster, 3)).assert_rounds([0])


@with_api
async def test_searches_through_a_node_that_is_cut_off_are_refused(cluster):
    await grow_without_node_3(cluster)
    api = api_of(cluster, 3).admin
    for call, request in (
        (api.browse_records, admin.BrowseRecordsRequest(topic="jobs", subscription="workers")),
        (api.trace_record, admin.TraceRecordRequest(topic="jobs", key=b"k1")),
        (api.summarize_dead_letters, admin.SummarizeDeadLettersRequest(dead_letter_topic="jobs")),
    ):
        with pytest.raises(RequestRefused, match="may have more partitions"):
            await call(request, ANYONE)


@with_api
async def test_a_reader_waits_for_a_node_that_is_cut_off(cluster):
    await grow_without_node_3(cluster)
    asyncio.get_running_loop().call_later(3, cluster.network.heal)
    history = KeyHistory()
    async with (
        quorumq.connect([cluster.client_endpoint(3)], channels=cluster.clients.channel) as client,
        client.reader("jobs", follow=False) as reader,
    ):
        async for record in reader:
            history.add(record.partition, record.key, record.value)
    history.assert_rounds([0])


@with_api
async def test_a_read_needs_no_controller_if_no_growth_has_begun(cluster):
    await create(cluster, 1, replication_factor=1)
    await produce(cluster, round_of(0))
    survivor = await lose_the_controller(cluster)
    (await read_all(cluster, survivor)).assert_rounds([0])


@with_api
async def test_without_a_controller_a_growth_that_may_have_finished_refuses_a_read(cluster):
    await create(cluster, 1, replication_factor=1)
    await produce(cluster, round_of(0))
    leader = cluster.leader(topic_of(cluster).group_ids[0])
    await propose(leader, FenceSlotMap(leader.store.stamp(), 2))
    survivor = await lose_the_controller(cluster)
    with refused("NO_LEADER"):
        await read_all(cluster, survivor)
