"""Tests that producers follow added partitions without loss, duplicates or reordering."""

import asyncio

import pytest

from node.api.records import encode_batch
from node.base.rpc.produce_request import ReceivedProduce
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.secured import refused
from tests.simulation.growth.harness import (
    KEYS,
    begin_growth,
    create,
    grow,
    produce,
    read_all,
    round_of,
    topic_of,
)

ROUNDS = 60


async def grow_twice(cluster):
    await asyncio.sleep(0.005)
    await grow(cluster, 3)
    await grow(cluster, 6)


def with_some_ids(number):
    """Records with dedup ids are stored one by one, so a fence can fall inside their batch."""
    records = round_of(number)
    for record in records[:: 1 + number % 2] if number % 3 else ():
        record.dedup_id = f"{record.key} {number}"
    return records


async def lagging_node(cluster):
    """Cuts a follower of the controller off from its leader, and returns the two."""
    controller = cluster.nodes[1].broker.controller.leader_node
    lagging, third = sorted({1, 2, 3} - {controller})
    for partition, group_id in enumerate(topic_of(cluster).group_ids):
        if cluster.nodes[third].broker.router.led_here(group_id) is None:
            move = admin.TransferLeaderRequest(topic="jobs", partition=partition, to_node_id=third)
            await api_of(cluster).admin.transfer_leader(move, ANYONE)
    await asyncio.sleep(1)
    # The third node would otherwise take over the controller, and bring the follower up to date.
    cluster.nodes[controller].broker.cluster._leader_reach._reached = lambda: [1, 2, 3]
    cluster.network.partition([lagging], [controller])
    return lagging, controller


@with_api
async def test_a_stale_batch_is_refused_but_a_repeat_is_answered(cluster):
    await create(cluster)

    def send(sequence, epoch, **fields):
        identity = {"producer_id": 7, "epoch": 1, "base_sequence": sequence}
        records = [Record(value=b"%d" % sequence)]
        return produce(
            cluster, records, 2, partition=0, partition_epoch=epoch, producer=identity, **fields
        )

    await send(0, 1)
    await produce(cluster, [Record(dedup_id="a")], partition=0, partition_epoch=1)
    await grow(cluster, 4)
    assert (await send(0, 1)).duplicate
    for sequence in (1, 2):
        with refused("STALE_PARTITIONS"):
            await send(sequence, 1)
    ids = [Record(dedup_id="a"), Record(dedup_id="b")]
    known, new = (await produce(cluster, ids, partition=0, partition_epoch=1)).results
    assert (known.duplicate, known.offset) == (True, 1)
    assert "STALE_PARTITIONS" in str(new.error)
    assert (await send(1, 2)).base_offset == 2
    assert (await send(2, 0)).base_offset == 3


@pytest.mark.longer
@with_api
async def test_a_pipelined_stream_without_partitions_keeps_the_order_of_keys(cluster):
    await create(cluster)
    answers = {}

    async def requests():
        for number in range(ROUNDS):
            request = wire.ProduceRequest(topic="jobs", request_id=number)
            yield ReceivedProduce(request, encode_batch(with_some_ids(number)))
            await asyncio.sleep(0.002)

    async def answered(response):
        answers[response.produced.request_id] = response.produced

    await asyncio.gather(
        api_of(cluster, 2).publish_stream(requests(), answered, ANYONE), grow_twice(cluster)
    )
    there = await stored(api_of(cluster), "jobs")
    for number in range(ROUNDS):
        told = [there[one.partition, one.offset] for one in answers[number].results]
        assert told == with_some_ids(number)
    history = await read_all(cluster)
    history.assert_rounds(range(ROUNDS))
    assert history.partitions == set(range(6))
    assert cluster.nodes[2].services.inflight_bytes == 0


@pytest.mark.exhaustive
@with_api
async def test_the_publisher_keeps_the_order_of_keys_through_any_node(cluster):
    await create(cluster)

    async def publish():
        for number in range(0, ROUNDS, 2):
            records = with_some_ids(number) + with_some_ids(number + 1)
            api = api_of(cluster, 1 + number % 3)
            outcomes = await api.publisher.publish("jobs", records, ANYONE)
            assert not any(isinstance(outcome, Exception) for outcome in outcomes)

    await asyncio.gather(publish(), grow_twice(cluster))
    history = await read_all(cluster)
    history.assert_rounds(range(ROUNDS))
    assert history.partitions == set(range(6))


@pytest.mark.longer
@with_api
async def test_a_node_with_an_old_catalog_stores_nothing_by_the_old_map(cluster):
    await create(cluster)
    await produce(cluster, round_of(0))
    lagging, controller = await lagging_node(cluster)
    await begin_growth(cluster, 4, controller)
    await cluster.until(lambda: topic_of(cluster, controller).partitions == 4, "the growth")
    with refused("NO_LEADER", "being added"):
        await produce(cluster, round_of(9), lagging)
    waiting = asyncio.gather(
        produce(cluster, round_of(1), lagging),
        produce(cluster, [Record(key=b"named", value=b"0")], lagging, partition=3),
    )
    await asyncio.sleep(1)
    assert topic_of(cluster, lagging).partitions == 2
    cluster.network.heal()
    await waiting
    history = await read_all(cluster)
    assert history.values.pop(b"named") == [0]
    history.assert_rounds([0, 1])
    assert cluster.nodes[lagging].services.inflight_bytes == 0


@with_api
async def test_a_name_that_is_opened_during_a_growth_is_fenced_in_added_partitions(cluster):
    await create(cluster)
    request = pb.OpenProducerRequest(name="billing", topics=["jobs"])
    old = await api_of(cluster).open_producer(request, ANYONE)
    await begin_growth(cluster, 3)
    new = await api_of(cluster).open_producer(request, ANYONE)
    assert len(new.partitions) == 3

    def send(opened):
        identity = {"producer_id": opened.producer_id, "epoch": opened.epoch}
        return produce(cluster, round_of(0), partition=2, partition_epoch=2, producer=identity)

    with refused("PRODUCER_FENCED"):
        await send(old)
    assert (await send(new)).record_count == KEYS
