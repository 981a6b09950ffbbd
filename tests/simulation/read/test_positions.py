"""Commit and GetPositions through any node of a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import SubscriptionKind
from quorumq import methods
from quorumq.v1 import errors_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.reading_harness import leading_node, store_values, with_topic


async def subscribe(
    cluster: SimCluster, name: str = "s", kind: SubscriptionKind = SubscriptionKind.STREAM
) -> None:
    controller = cluster.brokers()[0].controller
    topic = controller.catalog.topic_by_name("default/t")
    assert topic is not None
    reply = await controller.propose(
        t.CreateSubscription(topic_id=topic.topic_id, name=name, kind=kind, settings=b"")
    )
    assert isinstance(reply, t.SubscriptionCreated), f"{reply}"


def commits(*positions: tuple[int, int], **fields: object) -> pb.CommitRequest:
    return pb.CommitRequest(
        topic="t",
        subscription="s",
        positions=[
            pb.CommitPosition(partition=partition, position=position, **fields)  # type: ignore[arg-type]
            for partition, position in positions
        ],
    )


async def commit(cluster: SimCluster, node_id: int, request: pb.CommitRequest) -> pb.CommitResponse:
    return await ask(cluster, node_id, methods.COMMIT, request)


async def positions(
    cluster: SimCluster, node_id: int, *partitions: int
) -> list[pb.PartitionPosition]:
    request = pb.GetPositionsRequest(topic="t", subscription="s", partitions=partitions)
    return list((await ask(cluster, node_id, methods.GET_POSITIONS, request)).positions)


def reasons(results: list[pb.CommitResult]) -> list[str]:
    return [errors_pb2.Reason.Name(r.error.reason).removeprefix("REASON_") for r in results]


@pytest.mark.longer
@with_topic(nodes=4, partitions=3)
async def test_what_one_node_stored_every_node_tells(cluster: SimCluster) -> None:
    await subscribe(cluster)
    for partition in range(3):
        await store_values(cluster, 6, partition=partition)
    for number, node_id in enumerate(cluster.nodes):
        request = commits((2, number), (0, number + 1), metadata=f"by {node_id}")
        answer = await commit(cluster, node_id, request)
        assert [(r.partition, r.position) for r in answer.results] == [
            (2, number),
            (0, number + 1),
        ]
        for other in cluster.nodes:
            told = await positions(cluster, other)
            assert [p.partition for p in told] == [0, 1, 2]
            assert [p.end_offset for p in told] == [6, 6, 6]
            assert [p.HasField("position") for p in told] == [True, False, True]
            assert [p.position for p in told] == [number + 1, 0, number]
            assert told[0].metadata == f"by {node_id}"
    assert [p.partition for p in await positions(cluster, 1, 2, 0)] == [0, 2]


@pytest.mark.longer
@with_topic(partitions=2)
async def test_a_position_may_go_back_but_not_beyond_the_end(cluster: SimCluster) -> None:
    await subscribe(cluster)
    for partition in range(2):
        await store_values(cluster, 6, partition=partition)
    for position in (6, 2):
        answer = await commit(cluster, 2, commits((0, position)))
        assert answer.results[0].position == position
    answer = await commit(cluster, 2, commits((0, 7), (9, 1), (1, 3)))
    assert [r.partition for r in answer.results] == [0, 9, 1]
    assert reasons(list(answer.results)) == [
        "OFFSET_OUT_OF_RANGE",
        "PARTITION_NOT_FOUND",
        "UNSPECIFIED",
    ]
    assert answer.results[0].error.latest_offset == 6
    assert [p.position for p in await positions(cluster, 3)] == [2, 3]
    told = await positions(cluster, 3, 1, 8)
    assert (told[0].position, told[1].error.reason) == (
        3,
        errors_pb2.REASON_PARTITION_NOT_FOUND,
    )


@with_topic
async def test_a_generation_is_checked_when_it_is_given(cluster: SimCluster) -> None:
    await subscribe(cluster)
    await store_values(cluster, 6)
    answer = await commit(cluster, 1, commits((0, 1), generation=3))
    assert reasons(list(answer.results)) == ["STALE_GENERATION"]
    answer = await commit(cluster, 1, commits((0, 1), generation=0))
    assert reasons(list(answer.results)) == ["UNSPECIFIED"]


@pytest.mark.longer
@with_topic
async def test_positions_outlive_their_leaders(cluster: SimCluster) -> None:
    await subscribe(cluster)
    await store_values(cluster, 60)
    for position in range(0, 60, 10):
        node = leading_node(cluster)
        other = next(n for n in cluster.nodes if n != node.node_id)
        committing = asyncio.ensure_future(commit(cluster, other, commits((0, position))))
        await asyncio.sleep(cluster.random.uniform(0.0, 0.004))
        await node.crash()
        assert (await committing).results[0].position == position
        [told] = await positions(cluster, other)
        assert (told.position, told.end_offset) == (position, 60)
        node.start()
        await asyncio.sleep(2.0)


@pytest.mark.exhaustive
@with_topic(partitions=120, copies=1)
async def test_many_partitions_without_a_leader_hold_up_none_of_the_others(cluster: SimCluster):
    """More than are asked at a time."""
    await subscribe(cluster)
    await cluster.nodes[1].crash()
    await asyncio.sleep(5.0)
    lost = list(range(0, 120, 3))
    told = await positions(cluster, 2)
    assert [p.partition for p in told if p.HasField("error")] == lost
    answer = await commit(cluster, 2, commits(*((partition, 0) for partition in range(120))))
    assert [r.partition for r in answer.results if r.HasField("error")] == lost


@pytest.mark.longer
@with_topic
async def test_refused_as_a_whole(cluster: SimCluster) -> None:
    await subscribe(cluster)
    await subscribe(cluster, "q", SubscriptionKind.QUEUE)

    async def reason(request: pb.CommitRequest) -> tuple[str, list[str]]:
        error = await refused(cluster, 2, methods.COMMIT, request)
        return error.reason, [field for field, _ in error.violations]

    assert await reason(commits()) == ("BAD_REQUEST", ["positions"])
    assert await reason(commits((0, 0), (0, 0))) == ("BAD_REQUEST", ["positions[1]"])
    too_long = commits((0, 0), metadata="x" * 4097)
    assert await reason(too_long) == ("BAD_REQUEST", ["positions[0].metadata"])
    assert await reason(commits((0, 2**53))) == ("BAD_REQUEST", ["positions[0].position"])
    for name, expected in (
        ("q", "BAD_REQUEST"),
        ("nobody", "SUBSCRIPTION_NOT_FOUND"),
        ("?", "BAD_NAME"),
    ):
        request = commits((0, 0))
        request.subscription = name
        assert (await reason(request))[0] == expected
        asked = pb.GetPositionsRequest(topic="t", subscription=name)
        assert (await refused(cluster, 2, methods.GET_POSITIONS, asked)).reason == expected
    for identity in ("topic_id", "subscription_id"):
        replaced = commits((0, 0))
        setattr(replaced, identity, "another")
        assert (await reason(replaced))[0] == "TOPIC_REPLACED"
    others = pb.GetPositionsRequest(topic="t", subscription="s", subscription_id="another")
    assert (await refused(cluster, 2, methods.GET_POSITIONS, others)).reason == "TOPIC_REPLACED"
    twice = pb.GetPositionsRequest(topic="t", subscription="s", partitions=[0, 0])
    assert (await refused(cluster, 2, methods.GET_POSITIONS, twice)).reason == "BAD_REQUEST"
