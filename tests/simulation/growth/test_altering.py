"""Tests AlterTopic with a higher number of partitions."""

import asyncio
from collections import Counter

import pytest

from cluster.controller.commands import Done
from node.store.metadata.topics.commands import AllocateProducerIds, FinishGrowth
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import security_pb2 as security
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.secured import refused
from tests.simulation.growth.harness import (
    KEYS,
    begin_growth,
    create,
    grow,
    produce,
    read_all,
    round_of,
    subscribe,
    topic_of,
)
from tests.tiers import tiered


@with_api
async def test_partitions_are_added_once_and_spread_over_the_nodes(cluster):
    await create(cluster, 3)
    await produce(cluster, round_of(0))
    assert (await grow(cluster, 6, validate_only=True)).config.partitions == 6
    assert topic_of(cluster).partitions == 3
    for _ in range(2):
        info = await grow(cluster, 6, node_id=2)
        assert (info.config.partitions, info.partition_epoch) == (6, 2)
    request = admin.GetMetadataRequest(topics=["jobs"])
    (told,) = (await api_of(cluster, 2).admin.get_metadata(request, ANYONE)).topics
    assert Counter(told.slot_map) == dict.fromkeys(range(6), told.hash_slots // 6)
    assert Counter(one.leader.node_id for one in told.partitions) == {1: 2, 2: 2, 3: 2}
    assert [(one.partition_count, sum(one.boundary_offsets)) for one in told.growths] == [(6, KEYS)]
    with refused("BAD_CONFIG", "may only rise"):
        await grow(cluster, 5)
    with refused("BAD_CONFIG"):
        await grow(cluster, 1_001)
    for partitions in (3, 6):
        assert (await create(cluster, partitions)).topic.config.partitions == 6
    with refused("ALREADY_EXISTS"):
        await create(cluster, 4)


@pytest.mark.longer
@with_api
async def test_concurrent_requests_end_at_the_highest_count(cluster):
    await create(cluster, 1)
    await asyncio.gather(grow(cluster, 2, 1), grow(cluster, 5, 2), grow(cluster, 3, 3))
    assert (topic_of(cluster, 2).partitions, len(topic_of(cluster, 2).group_ids)) == (5, 5)


@with_api
async def test_the_quota_applies_and_a_growth_that_no_longer_fits_is_cancelled(cluster):
    await create(cluster)
    quota = security.SetQuotaRequest(quota={"namespace": "default", "partitions_max": 4})
    await api_of(cluster).security.set_quota(quota, ANYONE)
    for validate_only in (True, False):
        with refused("QUOTA", "its quota is 4"):
            await grow(cluster, 5, validate_only=validate_only)
    await begin_growth(cluster, 4)
    await cluster.create_topic("default/other", partitions=1)
    await cluster.until(lambda: topic_of(cluster).partition_epoch == 2, "the cancellation")
    assert topic_of(cluster).partitions == 2
    await produce(cluster, round_of(0))
    late = FinishGrowth(
        topic_id=topic_of(cluster).topic_id, partition_epoch=2, boundary_offsets=(), assignment=()
    )
    assert isinstance(await cluster.nodes[1].broker.controller.propose(late), Done)
    assert (await grow(cluster, 3)).partition_epoch == 3
    await produce(cluster, round_of(1))
    (await read_all(cluster)).assert_rounds([0, 1])


@pytest.mark.longer
@with_api
async def test_nothing_begins_while_a_partition_has_no_leader(cluster):
    await create(cluster, 3, replication_factor=1)
    await cluster.nodes[3].crash()
    with refused("NO_LEADER", "of default/jobs"):
        await grow(cluster, 4)
    assert topic_of(cluster).pending_partitions == 0


@pytest.mark.longer
@pytest.mark.parametrize("delay_s", tiered([0.003, 0, 0.008]))
@with_api
async def test_a_growth_finishes_by_itself_after_all_nodes_lose_power(cluster, *, delay_s):
    await create(cluster)
    await produce(cluster, round_of(0))
    await begin_growth(cluster, 5)
    await asyncio.sleep(delay_s)
    await asyncio.gather(*(node.crash() for node in cluster.nodes.values()))
    for node in cluster.nodes.values():
        node.start()
    await cluster.until(lambda: getattr(topic_of(cluster), "partitions", 0) == 5, "the growth")
    await produce(cluster, round_of(1))
    history = await read_all(cluster)
    history.assert_rounds([0, 1])
    assert history.partitions == set(range(5))


@pytest.mark.longer
@with_api
async def test_one_request_can_also_change_the_replication_factor(cluster):
    await create(cluster, 2, replication_factor=1)
    config = {"partitions": 4, "replication_factor": 3}
    request = admin.AlterTopicRequest(name="jobs", config=config)
    response = await api_of(cluster).admin.alter_topic(request, ANYONE)
    assert response.operation_id
    catalog = cluster.nodes[1].broker.catalog
    await cluster.until(lambda: not catalog.running_operations(), "the end of the operation")
    assert [len(catalog.group(n).observed.voters) for n in topic_of(cluster).group_ids] == [3] * 4


@pytest.mark.longer
@with_api
async def test_a_node_that_missed_a_growth_does_not_leave_out_partitions(cluster):
    await create(cluster)
    await asyncio.sleep(1)
    for number, partitions in enumerate((3, 4)):
        for _ in range(cluster.options.host.checkpoint_entries_max):
            await cluster.nodes[1].broker.controller.propose(AllocateProducerIds(count=1))
        await asyncio.sleep(1)  # The node restarts from a checkpoint that has the topic.
        await cluster.nodes[3].crash()
        await grow(cluster, partitions)
        await produce(cluster, round_of(number))
        cluster.nodes[3].start()
        await cluster.until(lambda: topic_of(cluster, 3), "the old catalog")
        assert topic_of(cluster, 3).partitions < partitions
        if number:
            (await read_all(cluster, 3)).assert_rounds([0, 1])
        else:
            request = admin.GetMetadataRequest(topics=["jobs"])
            (told,) = (await api_of(cluster, 3).admin.get_metadata(request, ANYONE)).topics
            assert told.partition_count == partitions


@with_api
async def test_calls_reach_a_partition_that_is_added_after_their_lookup(cluster):
    await create(cluster)
    await subscribe(cluster, "reader", "STREAM")
    api, router = api_of(cluster).admin, cluster.nodes[1].broker.router
    with_partition, added = router.with_partition, []

    async def grow_first(topic, partition, deadline):
        if partition >= topic_of(cluster).partitions:
            added.append(partition)
            await grow(cluster, partition + 1)
        return await with_partition(topic, partition, deadline)

    router.with_partition = grow_first
    deletion = admin.DeleteRecordsRequest(topic="jobs", before=[{"partition": 2}])
    assert [one.partition for one in (await api.delete_records(deletion, ANYONE)).earliest] == [2]
    seek = admin.SeekRequest(
        topic="jobs", subscription="reader", start={"earliest": {}}, partitions=[{"partition": 3}]
    )
    assert [one.partition for one in (await api.seek(seek, ANYONE)).positions] == [3]
    assert added == [2, 3]
