"""AdminService: consumers of queue subscriptions, what they hold, and moving a subscription while
it is consumed."""

from __future__ import annotations

import asyncio

import pytest

from cluster.tasks import TaskGroup
from node.partition.commands import AssignPartition
from node.store.metadata.partition_router import propose
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2
from quorumq.v1 import messaging_pb2 as messaging
from tests.simulation.admin_harness import ask, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import group_of, leading_node, store_values, with_topic

LOST = messaging.SETTLEMENT_OUTCOME_LEASE_LOST


async def leases(cluster: SimCluster, node_id: int, **fields: object) -> list[pb.LeaseInfo]:
    """All, a page of two after the other."""
    found: list[pb.LeaseInfo] = []
    token = ""
    while True:
        request = pb.ListLeasesRequest(
            topic="t",
            subscription="q",
            page_size=2,
            page_token=token,
            **fields,  # type: ignore[arg-type]
        )
        page = await ask(cluster, node_id, methods.LIST_LEASES, request)
        assert len(page.leases) <= 2
        found += page.leases
        token = page.next_page_token
        if not token:
            return found


def offsets(found: list[pb.LeaseInfo], partition: int) -> list[int]:
    return [
        offset
        for lease in found
        if lease.partition == partition
        for held in lease.ranges
        for offset in range(held.first, held.last + 1)
    ]


@pytest.mark.longer
@with_topic(partitions=3)
async def test_who_holds_what_is_told_by_any_node(cluster: SimCluster) -> None:
    await create_queue(cluster)
    for partition in range(3):
        for _ in range(3):
            await store_values(cluster, 2, partition=partition)
    timed = SimConsumer(cluster, 1, window_records=9, lease_ms=60_000, consumer_name="b")
    async with timed, SimConsumer(cluster, 2, window_records=9) as other:
        await cluster.until(lambda: len(timed.received) + len(other.received) >= 9, "all")
        assert timed.opened is not None
        assert other.opened is not None
        first = timed.received[0]
        await timed.settle([settlement(first, [(first.ranges[0].first,) * 2])])
        settled = first.ranges[0].first
        for node_id in cluster.nodes:
            found = await leases(cluster, node_id)
            places = [(lease.partition, lease.lease_id) for lease in found]
            assert places == sorted(set(places))
            for partition in range(3):
                held = timed.offsets(partition) + other.offsets(partition)
                if partition == first.partition:
                    held.remove(settled)
                assert sorted(offsets(found, partition)) == sorted(held)
            mine = await leases(cluster, node_id, session_id=timed.opened.session_id)
            assert {lease.session_id for lease in mine} == {timed.opened.session_id}
            assert all(50_000 < lease.remaining_ms <= 60_000 for lease in mine)
            theirs = await leases(cluster, node_id, session_id=other.opened.session_id)
            assert not any(lease.HasField("remaining_ms") for lease in theirs)
            assert len(mine) + len(theirs) == len(found)
            one = await leases(cluster, node_id, partition=1)
            ids = [lease.lease_id for lease in found if lease.partition == 1]
            assert [lease.lease_id for lease in one] == ids
        request = pb.ListSessionsRequest(topic="t", subscription="q", page_size=1)
        page = await ask(cluster, 3, methods.LIST_SESSIONS, request)
        request.page_token = page.next_page_token
        last = await ask(cluster, 3, methods.LIST_SESSIONS, request)
        assert not last.next_page_token
        sessions = {row.session_id: row for row in (*page.sessions, *last.sessions)}
        row = sessions[timed.opened.session_id]
        assert (row.consumer_name, row.node_id) == ("b", 1)
        assert sorted(row.partitions) == [0, 1, 2]
        assert row.leased_records == sum(len(offsets(mine, partition)) for partition in range(3))
        assert row.session_timeout_ms == 30_000
        assert row.silent_ms <= 4_000
        assert len(sessions) == 2


@pytest.mark.longer
@with_topic(partitions=3)
async def test_a_kicked_consumer_is_told_and_what_it_held_goes_to_others(cluster: SimCluster):
    await create_queue(cluster)
    for partition in range(3):
        await store_values(cluster, 4, partition=partition)
    async with SimConsumer(cluster, 1, window_records=30) as kicked:
        for partition in range(3):
            await kicked.until(4, partition)
        assert kicked.opened is not None
        request = pb.KickSessionRequest(
            topic="t", subscription="q", session_id=kicked.opened.session_id
        )
        answer = await ask(cluster, 2, methods.KICK_SESSION, request)
        assert answer.released_records == 12
        await cluster.until(lambda: kicked.error is not None, "the consumer's end")
        assert kicked.error is not None
        assert kicked.error.reason == "SESSION_EXPIRED"
        assert "an operator at" in kicked.error.message
        error = await refused(cluster, 3, methods.KICK_SESSION, request)
        assert error.reason == "SESSION_NOT_FOUND"
    async with SimConsumer(cluster, 3, window_records=30) as other:
        for partition in range(3):
            await other.until(4, partition)
        failures = {r.failed_attempts for d in other.received for r in d.ranges}
        assert failures == {0}, "to be kicked is no failed attempt"


@pytest.mark.longer
@with_topic
async def test_a_session_is_kicked_though_the_answers_of_its_leader_get_lost(cluster: SimCluster):
    await create_queue(cluster)
    await store_values(cluster, 4)
    follower = 1 + leading_node(cluster).node_id % 3
    for _ in range(6):
        async with SimConsumer(cluster, 1, window_records=30) as kicked:
            await kicked.until(4)
            assert kicked.opened is not None
            request = pb.KickSessionRequest(
                topic="t", subscription="q", session_id=kicked.opened.session_id
            )
            cluster.network.faults.call_loss = 0.3
            answer = await ask(cluster, follower, methods.KICK_SESSION, request)
            cluster.network.faults.call_loss = 0.0
            assert answer.released_records == 4
            error = await refused(cluster, follower, methods.KICK_SESSION, request)
            assert error.reason == "SESSION_NOT_FOUND"


@pytest.mark.longer
@with_topic(partitions=2)
async def test_what_was_done_nowhere_is_not_in_doubt(cluster: SimCluster) -> None:
    await create_queue(cluster)
    for node_id in (1, 2):
        await cluster.nodes[node_id].crash()
    kick = pb.KickSessionRequest(topic="t", subscription="q", session_id="s")
    purge = pb.PurgeRequest(topic="t", subscription="q")
    for error in (
        await refused(cluster, 3, methods.KICK_SESSION, kick),
        await refused(cluster, 3, methods.PURGE, purge),
    ):
        assert (error.reason, error.outcome_known) == ("NO_LEADER", True)


@pytest.mark.longer
@with_topic(partitions=3)
async def test_released_leases_go_to_others_and_their_consumer_learns_it_when_it_settles(cluster):
    await create_queue(cluster)
    for partition in range(3):
        await store_values(cluster, 4, partition=partition)
    async with SimConsumer(cluster, 1, window_records=12) as slow:
        for partition in range(3):
            await slow.until(4, partition)
        assert slow.opened is not None
        async with SimConsumer(cluster, 3, window_records=12) as other:
            await cluster.until(lambda: other.opened, "another consumer")
            held = next(one for one in slow.received if one.partition == 2)
            count = held.ranges[0].last - held.ranges[0].first + 1
            request = pb.ReleaseLeasesRequest(
                topic="t",
                subscription="q",
                leases=[pb.LeaseToRelease(partition=2, lease_id=held.lease_id)] * 2,
            )
            answer = await ask(cluster, 2, methods.RELEASE_LEASES, request)
            assert answer.released_records == count
            answer = await ask(cluster, 3, methods.RELEASE_LEASES, request)
            assert answer.released_records == 0
            await cluster.until(
                lambda: len(slow.offsets(2)) + len(other.offsets(2)) == 4 + count, "again"
            )
            assert await slow.ack(held) == [LOST]
            request = pb.ReleaseLeasesRequest(
                topic="t", subscription="q", session_id=slow.opened.session_id
            )
            answer = await ask(cluster, 2, methods.RELEASE_LEASES, request)
            assert answer.released_records >= 12 - count
            again = [*slow.received, *other.received]
            assert {r.failed_attempts for one in again for r in one.ranges} == {0}
        nothing = pb.ReleaseLeasesRequest(topic="t", subscription="q")
        error = await refused(cluster, 1, methods.RELEASE_LEASES, nothing)
        assert error.reason == "BAD_REQUEST"


async def seek(
    cluster: SimCluster, node_id: int, start: messaging.StartPosition | None, *, name: str = "q"
) -> list[int]:
    """Where each partition is then."""
    request = pb.SeekRequest(topic="t", subscription=name, start=start, allow_data_loss=True)
    answer = await ask(cluster, node_id, methods.SEEK, request)
    assert [row.partition for row in answer.positions] == list(range(len(answer.positions)))
    return [row.position for row in answer.positions]


@pytest.mark.longer
@with_topic
async def test_a_queue_goes_on_from_where_it_was_sent(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 5)
    await asyncio.sleep(1.0)
    between = messaging.StartPosition(time_ms=cluster.clock.wall_ms())
    await asyncio.sleep(1.0)
    await store_values(cluster, 5)
    for start, position in (
        (messaging.StartPosition(offset=3), 3),
        (messaging.StartPosition(earliest={}), 0),
        (between, 5),
    ):
        async with SimConsumer(cluster, 1, window_records=20) as consumer:
            await consumer.until(1)
            held = consumer.received[0]
            assert await seek(cluster, 2, start) == [position]
            await cluster.until(lambda: consumer.error is not None, "the end")
            assert consumer.error is not None
            assert consumer.error.reason == "SESSION_EXPIRED"
        ack = messaging.AckRequest(topic="t", subscription="q", settlements=[settlement(held)])
        answer = await ask(cluster, 3, methods.ACK, ack)
        assert [result.outcome for result in answer.results] == [LOST]
        async with SimConsumer(cluster, 3, window_records=20) as consumer:
            await consumer.until(10 - position)
            assert consumer.offsets() == list(range(position, 10))
            await consumer.close()
    request = pb.PurgeRequest(topic="t", subscription="q")
    assert (await ask(cluster, 1, methods.PURGE, request)).purged_records == 5
    async with SimConsumer(cluster, 1, window_records=20) as consumer:
        await store_values(cluster, 1)
        await consumer.until(1)
        assert consumer.offsets() == [10]


@pytest.mark.parametrize("seed", range(5))
@with_topic
async def test_a_consumer_learns_of_a_seek_though_the_leader_dies_meanwhile(cluster, *, seed):
    await create_queue(cluster)
    await store_values(cluster, 5)
    leader = leading_node(cluster)
    other = next(n for n in cluster.nodes if n != leader.node_id)
    async with SimConsumer(cluster, other, window_records=20) as consumer:
        await consumer.until(5)
        async with TaskGroup("seek") as tasks:
            start = messaging.StartPosition(earliest={})
            sought = tasks.start(seek(cluster, other, start), name="seek")
            await asyncio.sleep(cluster.random.uniform(0.0, 0.02))
            await leader.crash()
            assert await sought == [0]
        await cluster.until(lambda: consumer.error is not None, "the consumer's end")
        assert consumer.error is not None
        assert consumer.error.reason == "SESSION_EXPIRED"
    async with SimConsumer(cluster, other, window_records=20) as consumer:
        await consumer.until(5)
        assert consumer.offsets() == list(range(5))


@pytest.mark.longer
@with_topic(partitions=3)
async def test_a_stream_subscription_moves_too(cluster: SimCluster) -> None:
    config = pb.SubscriptionConfig(kind=pb.SUBSCRIPTION_KIND_STREAM)
    create = pb.CreateSubscriptionRequest(topic="t", name="s", config=config)
    await ask(cluster, 1, methods.CREATE_SUBSCRIPTION, create)
    for partition in range(3):
        await store_values(cluster, 4 + partition, partition=partition)
    assert await seek(cluster, 2, messaging.StartPosition(latest={}), name="s") == [4, 5, 6]
    assert await seek(cluster, 2, messaging.StartPosition(offset=3), name="s") == [3, 3, 3]
    request = pb.PurgeRequest(topic="t", subscription="s", partitions=[0, 2])
    assert (await ask(cluster, 3, methods.PURGE, request)).purged_records == 1 + 3
    get = messaging.GetPositionsRequest(topic="t", subscription="s")
    found = (await ask(cluster, 1, methods.GET_POSITIONS, get)).positions
    assert [row.position for row in found] == [4, 3, 6]
    leases = pb.ListLeasesRequest(topic="t", subscription="s")
    error = await refused(cluster, 1, methods.LIST_LEASES, leases)
    assert error.reason == "BAD_REQUEST"


@pytest.mark.longer
@with_topic
async def test_who_had_a_partition_of_a_stream_can_not_undo_a_seek(cluster: SimCluster) -> None:
    config = pb.SubscriptionConfig(kind=pb.SUBSCRIPTION_KIND_STREAM)
    create = pb.CreateSubscriptionRequest(topic="t", name="s", config=config)
    made = (await ask(cluster, 1, methods.CREATE_SUBSCRIPTION, create)).subscription
    await store_values(cluster, 4)
    local = cluster.leader(group_of(cluster))
    assert local is not None
    # Version 2 of the machine knows owners; a queue subscription raises it.
    await create_queue(cluster)
    stamp, subscription_id = local.store.stamp(), made.subscription_id
    await propose(local, AssignPartition(stamp, subscription_id, 0, 0, "a", 30_000))
    assert await seek(cluster, 2, messaging.StartPosition(offset=2), name="s") == [2]
    assert not local.store.machine.positions.owners
    commit = messaging.CommitRequest(
        topic="t",
        subscription="s",
        positions=[messaging.CommitPosition(partition=0, position=4, generation=1)],
    )
    (result,) = (await ask(cluster, 3, methods.COMMIT, commit)).results
    assert result.error.reason == errors_pb2.REASON_STALE_GENERATION


@pytest.mark.longer
@with_topic(partitions=3)
async def test_what_a_seek_is_refused_for_moves_nothing(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 4, partition=1)

    async def why(*partitions: pb.SeekPartition, **fields: object) -> str:
        wanted = {"topic": "t", "subscription": "q", "partitions": partitions, **fields}
        request = pb.SeekRequest(**wanted)  # type: ignore[arg-type]
        return (await refused(cluster, 2, methods.SEEK, request)).reason

    at = messaging.StartPosition
    assert await why(start=at(offset=3)) == "OFFSET_OUT_OF_RANGE", "the first one has none"
    assert await why() == "BAD_REQUEST"
    assert await why(start=at()) == "BAD_REQUEST"
    assert await why(pb.SeekPartition(partition=3), start=at(latest={})) == "PARTITION_NOT_FOUND"
    twice = [pb.SeekPartition(partition=1)] * 2
    assert await why(*twice, start=at(latest={})) == "BAD_REQUEST"
    assert await why(subscription="u", start=at(latest={})) == "SUBSCRIPTION_NOT_FOUND"
    assert await why(subscription_id="u", start=at(latest={})) == "TOPIC_REPLACED"
    described = pb.DescribeSubscriptionRequest(topic="t", name="q")
    answer = await ask(cluster, 1, methods.DESCRIBE_SUBSCRIPTION, described)
    assert [row.backlog_records for row in answer.partitions] == [0, 4, 0]
    request = pb.SeekRequest(
        topic="t",
        subscription="q",
        partitions=[pb.SeekPartition(partition=1, start=at(offset=3))],
        allow_data_loss=True,
    )
    moved = await ask(cluster, 1, methods.SEEK, request)
    assert [(row.partition, row.position, row.end_offset) for row in moved.positions] == [(1, 3, 4)]
