"""Read where something goes away: nodes, replicas, topics, records; and what is refused at once."""

from __future__ import annotations

import asyncio

import pytest

from node.store.metadata.topics import commands as t
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.errors import from_status
from quorumq.v1 import admin_pb2, errors_pb2
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.damage import all_stored, damage_entry, entry_of
from tests.simulation.reading_harness import (
    Follower,
    Writer,
    all_came,
    at,
    batch_of,
    ends,
    errors_told,
    following,
    group_of,
    leading_node,
    next_of,
    open_read,
    read,
    record,
    records_of,
    store,
    store_values,
    values,
    with_topic,
)


@pytest.mark.exhaustive
@with_topic(nodes=4)
async def test_a_silent_stream_has_a_heartbeat_every_15_s(cluster: SimCluster) -> None:
    loop = asyncio.get_running_loop()
    for node_id in (1, 4):
        stream = open_read(cluster, node_id, follow=True)
        begun_at = loop.time()
        for number in (1, 2):
            heartbeat = await next_of(stream, "heartbeat")
            assert loop.time() - begun_at == pytest.approx(15 * number, abs=0.1)
            assert heartbeat.sent_at_ms == pytest.approx(cluster.clock.wall_ms(), abs=100)
        stream.cancel()


@pytest.mark.longer
@with_topic
async def test_a_node_that_drains_ends_its_streams_and_takes_no_more(cluster: SimCluster) -> None:
    """Not with OK: who does not follow would take it for the end of the partition."""
    streams = [
        open_read(cluster, 1, follow=True),
        open_read(cluster, 1, partitions=[at(0)], follow=True),
    ]
    coming = [asyncio.ensure_future(anext(stream)) for stream in streams]
    await asyncio.sleep(1.0)
    cluster.nodes[1].services.start_draining()
    for response in await asyncio.gather(*coming):
        assert response.WhichOneof("event") == "go_away"
    for stream in (*streams, open_read(cluster, 1)):
        with pytest.raises(CallFailed) as caught:
            await anext(stream)
        error = from_status(caught.value.code, caught.value.details, caught.value.trailers)
        assert (error.reason, error.retriable) == ("NODE_DRAINING", True)


@pytest.mark.longer
@with_topic(nodes=4)
async def test_a_relay_goes_on_elsewhere_when_its_node_stops(cluster: SimCluster) -> None:
    follower, writer = Follower(cluster, 4, 1), Writer(cluster, 0)
    async with following(follower):
        for node_id in (1, 2, 3):
            await writer.write(10)
            await cluster.nodes[node_id].stop()
            await writer.write(10)
            cluster.nodes[node_id].start()
        await all_came(follower, writer)
    assert follower.streams == 1


@pytest.mark.longer
@with_topic(nodes=4)
async def test_a_replica_that_moves_away_takes_no_reader_with_it(cluster: SimCluster) -> None:
    follower, writer = Follower(cluster, 2, 1), Writer(cluster, 0)
    async with following(follower):
        await writer.write(20)
        move = admin_pb2.MoveReplicaRequest(topic="t", partition=0, from_node_id=2, to_node_id=4)
        await ask(cluster, 1, methods.MOVE_REPLICA, move)
        await writer.write(40)
        moved = cluster.nodes[2].broker
        assert moved is not None
        await cluster.until(lambda: moved.replicas.get(group_of(cluster)) is None, "a move")
        await writer.write(20)
        await all_came(follower, writer)
    assert follower.streams == 1


@pytest.mark.longer
@pytest.mark.parametrize("again", [False, True])
@with_topic(nodes=4, partitions=2)
async def test_a_topic_that_is_deleted_ends_its_readers(cluster: SimCluster, *, again: bool):
    for partition in range(2):
        await store_values(cluster, 3, partition=partition)
    reading = [asyncio.ensure_future(read(cluster, n, follow=True)) for n in cluster.nodes]
    await asyncio.sleep(2.0)
    controller = cluster.brokers()[0].controller
    topic = controller.catalog.topic_by_name("default/t")
    assert topic is not None
    await controller.propose(t.DeleteTopic(topic_id=topic.topic_id))
    if again:
        await cluster.create_topic("default/t", partitions=1)
    for responses in await asyncio.gather(*reading):
        assert ends(responses) == {0: 3, 1: 3}
        # Whoever looks between the two sees that there is none.
        allowed = {"TOPIC_NOT_FOUND", "TOPIC_REPLACED"} if again else {"TOPIC_NOT_FOUND"}
        assert {reason for _, reason in errors_told(responses, "end_of_partition")} <= allowed
        assert len(values(responses)) == 3


@pytest.mark.longer
@with_topic(partitions=2)
async def test_a_record_damaged_everywhere_ends_its_partition_behind_all_that_is_good(cluster):
    writer = Writer(cluster, 0)
    await writer.write(200)  # what is damaged lies below the log's tail, so it is found late
    await store_values(cluster, 3, partition=1)
    group_id = group_of(cluster)
    for node in cluster.nodes.values():
        await all_stored(cluster, node, 200)
        await damage_entry(node, group_id, entry_of(node, group_id, 20))
        await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "its replica")
    responses = await read(cluster, 2, partitions=[at(0, until_offset=100), at(1)])
    assert values(responses) == writer.stored[:20]
    assert errors_told(responses, "end_of_partition") == [(0, "CORRUPT")]
    assert ends(responses) == {0: 20, 1: 3}
    assert len(values(responses, 1)) == 3


@pytest.mark.longer
@with_topic
async def test_an_isolated_node_tells_its_readers_and_goes_on_when_it_is_back(cluster: SimCluster):
    """Clients reach it, its peers do not: it can not know what others store."""
    await store_values(cluster, 30)
    stream = open_read(cluster, 3, follow=True)
    got: list[bytes] = []
    while len(got) < 30:
        got += records_of(await next_of(stream, "delivery"))
    cluster.network.isolate(3, list(cluster.nodes))
    await asyncio.sleep(2.0)
    await store(cluster, batch_of([record(b"30")]))
    status = await next_of(stream, "status")
    assert (status.error.reason, status.error.retriable) == (errors_pb2.REASON_NO_LEADER, True)
    cluster.network.heal()
    assert records_of(await next_of(stream, "delivery")) == [b"30"]
    stream.cancel()


@pytest.mark.longer
@with_topic
async def test_a_replica_whose_disk_takes_nothing_more_is_left(cluster: SimCluster) -> None:
    """It knows its leader, and would say nothing for ever."""
    writer = Writer(cluster, 0)
    await writer.write(3)
    leader = leading_node(cluster)
    full = next(node for node in cluster.nodes.values() if node is not leader)
    follower = Follower(cluster, full.node_id, 1)
    async with following(follower):
        await all_came(follower, writer)
        full.engine.pressure = 1.0
        await writer.write(3)
        await all_came(follower, writer)
        full.engine.pressure = 0.0
        await writer.write(3)
        await all_came(follower, writer)
        assert follower.streams == 1


@pytest.mark.longer
@with_topic(partitions=200, copies=1)
async def test_many_partitions_without_a_leader_hold_up_none_of_the_others(cluster: SimCluster):
    """More than are asked at a time where they end. Else `latest` would be later than it is."""
    await cluster.nodes[1].crash()
    await asyncio.sleep(5.0)
    stream = open_read(cluster, 2, start={"latest": {}}, follow=True)
    delivery = asyncio.ensure_future(next_of(stream, "delivery", within_s=5.0))
    await asyncio.sleep(2.0)
    await store(cluster, batch_of([record(b"new")]), partition=199, node_id=2)
    assert (await delivery).partition == 199


@pytest.mark.longer
@with_topic
async def test_a_replica_that_waits_for_a_checkpoint_is_left(cluster: SimCluster) -> None:
    """It was away for long, and its disk takes nothing."""
    writer = Writer(cluster, 0)
    await writer.write(3)
    leader = leading_node(cluster)
    full = next(node for node in cluster.nodes.values() if node is not leader)
    await full.crash()
    await writer.write(300)
    full.engine.pressure = 1.0
    full.start()
    await asyncio.sleep(3.0)  # it has its replica, as it was
    follower = Follower(cluster, full.node_id, 1)
    async with following(follower):
        await all_came(follower, writer)


@pytest.mark.longer
@with_topic(nodes=5)
async def test_without_a_leader_what_is_left_is_read_from_the_first_offset_through_any_node(
    cluster,
):
    await store_values(cluster, 30)
    await asyncio.sleep(1.0)
    for node_id in (1, 2):
        await cluster.nodes[node_id].crash()
    for node_id in (3, 4, 5):  # of which one has a replica
        wanted = [at(0, offset=0)]
        stream = open_read(cluster, node_id, partitions=wanted, follow=True)
        got: list[bytes] = []
        while len(got) < 30:
            got += records_of(await next_of(stream, "delivery"))
        stream.cancel()
        assert got == [b"%d" % number for number in range(30)]


@pytest.mark.longer
@with_topic(partitions=2)
async def test_an_offset_found_to_be_beyond_the_end_later_ends_that_partition_only(cluster):
    """Its leader could not be asked when the others began."""
    for partition in (0, 1):
        await store_values(cluster, 6, partition=partition)
    await asyncio.sleep(1.0)
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    stream = open_read(cluster, 1, partitions=[at(0, offset=7), at(1)], follow=True)
    got: list[bytes] = []
    while len(got) < 6:
        got += records_of(await next_of(stream, "delivery", within_s=3))
    for node_id in (2, 3):
        cluster.nodes[node_id].start()
    end = await next_of(stream, "end_of_partition")
    assert (end.partition, end.error.reason) == (0, errors_pb2.REASON_OFFSET_OUT_OF_RANGE)
    await store(cluster, batch_of([record(b"6")]), partition=1)
    assert records_of(await next_of(stream, "delivery")) == [b"6"]
    stream.cancel()


@pytest.mark.longer
@with_topic
async def test_a_reader_that_stands_still_holds_nothing_up_and_little_in_memory(cluster):
    slow = open_read(cluster, 2, follow=True)
    await store_values(cluster, 30)
    for number in range(100):
        await store(cluster, batch_of([record(b"%d" % number * 20_000)]))
    others = await read(cluster, 2)
    assert len(values(others)) == 130
    got: list[bytes] = []
    while len(got) < 130:
        got += records_of(await next_of(slow, "delivery"))
    assert got == values(others)
    slow.cancel()


@pytest.mark.longer
@with_topic(partitions=2)
async def test_partitions_take_turns(cluster: SimCluster) -> None:
    """A small partition does not wait for the end of a large one."""
    for _ in range(40):
        await store(cluster, batch_of([record(b"x" * 100_000)]), partition=0)
    await store_values(cluster, 3, partition=1)
    await asyncio.sleep(1.0)  # followers have heard that it is committed
    # Both begin at once: no leader has to be asked.
    wanted = [at(0, until_offset=40), at(1, until_offset=3)]
    responses = await read(cluster, 3, partitions=wanted, follow=True)
    order = [r.delivery.partition for r in responses if r.HasField("delivery")]
    assert order.index(1) < 5


@with_topic
async def test_refused_before_anything_is_sent(cluster: SimCluster) -> None:
    async def reason(**fields: object) -> str:
        with pytest.raises(CallFailed) as caught:
            await read(cluster, 2, **fields)
        failure = caught.value
        return from_status(failure.code, failure.details, failure.trailers).reason

    assert await reason(partitions=[at(1)]) == "PARTITION_NOT_FOUND"
    assert await reason(topic_id="t0-other") == "TOPIC_REPLACED"
    assert await reason(max_message_bytes=1) == "BAD_REQUEST"
    assert await reason(partitions=[at(0), at(0)]) == "BAD_REQUEST"
