"""Pull and Ack: a work queue without a stream."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cluster.tasks import TaskGroup
from node.delivery.queue.session.settlement_plan import RANGES_MAX
from quorumq import methods
from quorumq.errors import InvalidRequest, NotFound
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import errors_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.pull_harness import LEASE_LOST, SETTLED, ack_receipts, offsets, pull
from tests.simulation.consuming_harness import create_queue, settlement
from tests.simulation.reading_harness import (
    Writer,
    batch_of,
    group_of,
    leading_node,
    record,
    store,
    store_values,
    with_topic,
)
from tests.tiers import tiered

ALREADY_SETTLED = pb.SETTLEMENT_OUTCOME_ALREADY_SETTLED


async def ack(cluster: SimCluster, answer: pb.PullResponse, **action: Any) -> list[int]:
    settlements = [settlement(delivery, **action) for delivery in answer.deliveries]
    request = pb.AckRequest(topic="t", subscription="q", settlements=settlements)
    return [result.outcome for result in (await ask(cluster, 2, methods.ACK, request)).results]


@with_topic
async def test_a_repeat_gives_the_same_leases_through_any_node(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 9)
    first = await pull(cluster, "one", session_id="s", max_records=5)
    assert offsets(first) == [(0, n) for n in range(5)]
    again = await pull(cluster, "one", node_id=2, session_id="s", max_records=5)
    assert again == first
    other = await pull(cluster, "two", node_id=3, session_id="s", max_records=100)
    assert offsets(other) == [(0, n) for n in range(5, 9)]
    assert not (await pull(cluster, "three", session_id="s")).deliveries
    for answer in (first, other):
        assert set(await ack(cluster, answer)) == {pb.SETTLEMENT_OUTCOME_SETTLED}
    local = cluster.leader(group_of(cluster))
    assert local is not None
    (queue,) = local.store.machine.queues
    assert queue.settled.floor == 9
    assert not queue.sessions, "sessions of pulls end with their leases"


@pytest.mark.longer
@with_topic(partitions=3)
async def test_a_pull_waits_for_records_and_takes_them_from_any_partition(cluster: SimCluster):
    loop = asyncio.get_running_loop()
    await create_queue(cluster)
    for number, partition in enumerate((2, 0, 1)):
        waiting = loop.create_task(pull(cluster, f"r{number}", wait_ms=20_000, max_records=9))
        await asyncio.sleep(5.0)
        assert not waiting.done()
        begun_at = loop.time()
        await store_values(cluster, 2, partition=partition)
        answer = await waiting
        assert loop.time() - begun_at < 0.5
        assert offsets(answer) == [(partition, 0), (partition, 1)]
        await ack(cluster, answer)
    begun_at = loop.time()
    assert not (await pull(cluster, "none", wait_ms=3_000)).deliveries
    assert 3.0 <= loop.time() - begun_at < 4.0


@pytest.mark.longer
@with_topic
async def test_a_subscription_that_is_moved_fails_no_pull(cluster: SimCluster) -> None:
    """Its caller has opened no session, and can do nothing about one that ended."""
    await create_queue(cluster)
    await store_values(cluster, 3)
    seek = admin.SeekRequest(topic="t", subscription="q", start=pb.StartPosition(offset=0))

    async def move() -> None:
        while True:
            await ask(cluster, 2, methods.SEEK, seek)
            await asyncio.sleep(0.003)

    async with TaskGroup("moving") as tasks:
        tasks.start(move(), name="move")
        for number in range(50):
            assert (await pull(cluster, f"r{number}", wait_ms=1_000)).deliveries
        tasks.cancel()


@pytest.mark.parametrize("what", ["subscription", "topic"])
@with_topic(partitions=2)
async def test_a_pull_ends_when_its_subscription_is_deleted(cluster: SimCluster, *, what: str):
    await create_queue(cluster)
    waiting = asyncio.ensure_future(pull(cluster, "one", node_id=2, wait_ms=60_000))
    await asyncio.sleep(1.0)
    if what == "topic":
        await ask(cluster, 1, methods.DELETE_TOPIC, admin.DeleteTopicRequest(name="t"))
    else:
        deletion = admin.DeleteSubscriptionRequest(topic="t", name="q")
        await ask(cluster, 1, methods.DELETE_SUBSCRIPTION, deletion)
    with pytest.raises(NotFound):
        await asyncio.wait_for(waiting, 5.0)


@with_topic
async def test_who_gets_nothing_of_what_came_waits_quietly_to_the_end(cluster: SimCluster) -> None:
    await create_queue(cluster)
    loop, node_id = asyncio.get_running_loop(), leading_node(cluster).node_id
    waiting = [
        loop.create_task(pull(cluster, f"{number}", node_id=node_id, wait_ms=4_000))
        for number in range(3)
    ]
    await asyncio.sleep(1.0)
    await store_values(cluster, 1)
    answers = [await task for task in waiting]
    assert sum(len(answer.deliveries) for answer in answers) == 1


@with_topic(partitions=3, copies=1)
async def test_a_partition_without_leader_keeps_the_records_of_the_others_from_nobody(cluster):
    await create_queue(cluster)
    for partition in range(3):
        await store_values(cluster, 2, partition=partition)
    await cluster.nodes[3].crash()
    request = pb.PullRequest(topic="t", subscription="q", max_records=9)
    found = list[tuple[int, int]]()
    for request.request_id in "abc":
        answer = await ask(cluster, 1, methods.PULL, request, timeout_s=3.0)
        found += offsets(answer)
    assert sorted(found) == [(0, 0), (0, 1), (1, 0), (1, 1)]


@pytest.mark.longer
@with_topic(partitions=3, copies=1)
async def test_who_waits_is_given_what_comes_while_a_partition_has_no_leader(cluster: SimCluster):
    loop = asyncio.get_running_loop()
    await create_queue(cluster)
    await cluster.nodes[3].crash()
    waiting = loop.create_task(pull(cluster, "a", wait_ms=30_000))
    await asyncio.sleep(10.0)
    assert not waiting.done()
    begun_at = loop.time()
    await store_values(cluster, 1, partition=0)
    answer = await waiting
    assert loop.time() - begun_at < 0.5
    assert offsets(answer) == [(0, 0)]
    for told in (answer, await pull(cluster, "b"), await pull(cluster, "c", wait_ms=100)):
        (status,) = told.statuses
        assert (status.partition, status.error.reason) == (2, errors_pb2.REASON_NO_LEADER)


@pytest.mark.longer
@with_topic
async def test_what_is_not_settled_in_time_comes_again_and_a_killed_leader_changes_nothing(cluster):
    await create_queue(cluster)
    await Writer(cluster, 0).write(3)
    first = await pull(cluster, "a", node_id=2, session_id="s", max_records=1, lease_ms=60_000)
    second = await pull(cluster, "b", node_id=2, max_records=9, lease_ms=5_000)
    leader = leading_node(cluster)
    await leader.crash()
    node_id = next(n for n, node in cluster.nodes.items() if node.is_up)
    again = await pull(cluster, "a", node_id=node_id, session_id="s", max_records=1)
    assert offsets(again) == offsets(first)
    assert [d.lease_id for d in again.deliveries] == [d.lease_id for d in first.deliveries]
    (receipt,) = first.deliveries[0].receipts
    assert receipt == again.deliveries[0].receipts[0], "it is good with any leader"
    assert await ack_receipts(cluster, node_id, receipt, receipt) == [SETTLED, ALREADY_SETTLED]
    third = await pull(cluster, "c", node_id=node_id, wait_ms=20_000, max_records=9)
    assert offsets(third) == offsets(second)
    assert {r.failed_attempts for d in third.deliveries for r in d.ranges} == {1}
    older = second.deliveries[0].receipts
    assert set(await ack_receipts(cluster, node_id, *older)) == {LEASE_LOST}


@pytest.mark.longer
@pytest.mark.parametrize("leader_dies", tiered([True, False]))
@with_topic(partitions=2)
async def test_who_pulls_again_and_again_keeps_what_it_holds_until_it_is_silent(
    cluster, *, leader_dies
):
    await create_queue(cluster)
    held: list[tuple[int, int]] = []
    for partition in (0, 1):
        await store_values(cluster, 2, partition=partition)
        first = await pull(
            cluster, f"{partition}", session_id="s", max_records=9, session_timeout_ms=5_000
        )
        held += offsets(first)
    assert len(held) == 4
    if leader_dies:
        await leading_node(cluster).crash()
    node_id = next(n for n, node in cluster.nodes.items() if node.is_up)
    for number in range(5):
        await asyncio.sleep(2.0)
        again = await pull(
            cluster,
            f"again {number}",
            node_id=node_id,
            session_id="s",
            session_timeout_ms=5_000,
            wait_ms=2_500,
        )
        assert not again.deliveries
        assert not (await pull(cluster, "x", node_id=node_id, session_id="other")).deliveries
    silent_at, found = asyncio.get_running_loop().time(), list[tuple[int, int]]()
    while len(found) < 4:
        other = await pull(cluster, f"{len(found)}", node_id=node_id, max_records=9, wait_ms=20_000)
        assert {r.failed_attempts for d in other.deliveries for r in d.ranges} == {1}
        found += offsets(other)
    assert sorted(found) == sorted(held)
    assert 2.0 < asyncio.get_running_loop().time() - silent_at < 7.0


@with_topic
async def test_what_a_caller_pulled_is_known_by_the_session_that_it_was_told(cluster: SimCluster):
    await create_queue(cluster)
    await store_values(cluster, 3)
    for request_id in ("r1", "r2"):
        answer = await pull(cluster, request_id, session_id="worker")
    named = {"topic": "t", "subscription": "q", "session_id": answer.session_id}
    listed = await ask(cluster, 2, methods.LIST_LEASES, admin.ListLeasesRequest(**named))
    assert [lease.lease_id for lease in listed.leases] == [1, 2]
    release = admin.ReleaseLeasesRequest(**named)
    assert (await ask(cluster, 2, methods.RELEASE_LEASES, release)).released_records == 2
    await pull(cluster, "r3", session_id="worker", max_records=3)
    kick = admin.KickSessionRequest(**named)
    assert (await ask(cluster, 2, methods.KICK_SESSION, kick)).released_records == 3
    assert offsets(await pull(cluster, "r4", max_records=3)) == [(0, 0), (0, 1), (0, 2)]


@with_topic(nodes=1)
async def test_sessions_whose_names_have_a_slash_are_not_mixed_up(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 2)
    silent = await pull(cluster, "2/1", session_id="host", max_records=9, session_timeout_ms=5_000)
    assert len(offsets(silent)) == 2
    other = await pull(cluster, "1", session_id="host/2", session_timeout_ms=5_000)
    assert not other.deliveries, "it is not a repeat"
    found: list[tuple[int, int]] = []
    for number in range(10):  # nor does it renew the other one's leases
        await asyncio.sleep(1.0)
        again = await pull(
            cluster, f"{number}", session_id="host/2", max_records=9, session_timeout_ms=5_000
        )
        found += offsets(again)
    assert found == offsets(silent)


@with_topic(nodes=1)
async def test_a_session_timeout_takes_the_place_of_a_lease_time(cluster: SimCluster) -> None:
    await create_queue(cluster)
    with pytest.raises(InvalidRequest, match="4999 is not within 5000 to 3600000"):
        await pull(cluster, "a", session_timeout_ms=4_999)
    with pytest.raises(InvalidRequest, match="lease_ms: does not go together"):
        await pull(cluster, "a", session_timeout_ms=5_000, lease_ms=5_000)


@pytest.mark.longer
@with_topic
async def test_receipts_that_were_cut_or_are_of_another_subscription_settle_nothing(cluster):
    await create_queue(cluster)
    await create_queue(cluster, name="other")
    await store_values(cluster, 300)
    answer = await pull(cluster, "a", max_records=300)
    receipts = [receipt for one in answer.deliveries for receipt in one.receipts]
    assert len(set(receipts)) == 300
    assert max(map(len, receipts)) <= 100
    for wrong in (receipts[299][:-1], receipts[299][:-10], "", "x"):
        with pytest.raises(InvalidRequest, match=r"settlements\[0\].receipts\[1\]"):
            await ack_receipts(cluster, 1, receipts[0], wrong)
    both = pb.Settlement(receipts=receipts[:1], lease_id=1, ack=pb.Acknowledge())
    own = pb.Settlement(receipts=receipts[:1], ack=pb.Acknowledge())
    for settlements, name in (([both], "q"), ([own], "other")):
        request = pb.AckRequest(topic="t", subscription=name, settlements=settlements)
        with pytest.raises(InvalidRequest, match="receipts"):
            await ask(cluster, 1, methods.ACK, request)
    assert set(await ack_receipts(cluster, 3, *receipts)) == {SETTLED}
    deleted = admin.DeleteSubscriptionRequest(topic="t", name="q")
    await ask(cluster, 1, methods.DELETE_SUBSCRIPTION, deleted)
    with pytest.raises(NotFound):
        await ack_receipts(cluster, 2, receipts[0])


@pytest.mark.parametrize("timeout_s", [0.2, 5.0])
@with_topic(partitions=3, nodes=1)
async def test_a_wait_that_the_deadline_cuts_short_blames_no_partition(cluster, *, timeout_s):
    await create_queue(cluster)
    request = pb.PullRequest(topic="t", subscription="q", request_id="a", wait_ms=5_000)
    answer = await ask(cluster, 1, methods.PULL, request, timeout_s=timeout_s)
    assert not answer.statuses


@with_topic
async def test_a_request_with_too_many_ranges_settles_nothing(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_values(cluster, 1)
    answer = await pull(cluster, "one", session_id="s")
    (delivery,) = answer.deliveries
    many = settlement(delivery, ack=pb.Acknowledge())
    many.ranges.extend([pb.OffsetRange(first=0, last=0)] * (RANGES_MAX + 1))
    request = pb.AckRequest(topic="t", subscription="q", settlements=[many])
    with pytest.raises(InvalidRequest, match=f"have {RANGES_MAX + 1} ranges"):
        await ask(cluster, 2, methods.ACK, request)
    assert await ack(cluster, answer, ack=pb.Acknowledge()) == [SETTLED]


@with_topic
async def test_an_answer_is_never_larger_than_the_caller_takes(cluster: SimCluster) -> None:
    """Though a batch comes whole when only a half of it was given."""
    await create_queue(cluster)
    for _ in range(6):
        await store(cluster, batch_of([record(b"x" * 6_000)] * 4))
    found: list[tuple[int, int]] = []
    for number in range(24):
        answer = await pull(
            cluster, str(number), max_records=10_000, max_message_bytes=65_536, wait_ms=1_000
        )
        assert answer.ByteSize() <= 65_536
        found += offsets(answer)
        if len(found) == 24:
            break
    assert found == [(0, n) for n in range(24)]
