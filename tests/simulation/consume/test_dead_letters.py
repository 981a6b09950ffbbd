"""What fails too often becomes a dead letter once, whatever fails on the way (invariant 9)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from node.base.records.ingest import HEADERS_MAX, SCHEDULED
from node.delivery.dead_letters.mover import retry_after_s
from node.store.replica.rows import row_columns, row_features
from quorumq import methods
from quorumq.errors import InvalidRequest
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import records_pb2
from tests.simulation.admin_harness import ask, create, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.dead_letter_harness import dead_letters, work_is_done
from tests.simulation.consume.record_harness import create_newest, store_each, values
from tests.simulation.consuming_harness import QUEUE, SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import (
    Writer,
    batch_of,
    group_of,
    leading_node,
    record,
    store,
    transfer_leadership,
    with_topic,
)

POISON = (b"0.1", b"0.4", b"0.5")


async def work(cluster: SimCluster, consumer: SimConsumer, *, until_settled: int) -> None:
    """Acknowledge what is good and fail what is poison, until all are settled."""
    done = 0

    def queue_floor() -> int:
        local = cluster.leader(group_of(cluster))
        queues = list(local.store.machine.queues) if local is not None else []
        return queues[0].settled.floor if queues else 0

    while queue_floor() < until_settled:
        await asyncio.sleep(0.01)
        while done < len(consumer.received):
            delivery = consumer.received[done]
            done += 1
            settlements = []
            for leased in delivery.ranges:
                for offset in range(leased.first, leased.last + 1):
                    record = delivery.batch.records.records[offset - delivery.base_offset]
                    action = {"retry": pb.Retry(delay_ms=1)} if record.value in POISON else {}
                    settlements.append(settlement(delivery, [(offset, offset)], **action))
            await consumer.settle(settlements)


def headers(record: records_pb2.Record) -> dict[str, bytes]:
    return {header.name: header.value for header in record.headers}


async def kill_leaders(cluster: SimCluster) -> None:
    """Node 1 stays, the others die one at a time. For ever, until cancelled."""
    while True:
        await asyncio.sleep(cluster.random.uniform(0.0, 1.0))
        node = cluster.nodes[cluster.random.choice((2, 3))]
        if node.is_up and all(other.is_up for other in cluster.nodes.values()):
            await node.crash()
            await asyncio.sleep(cluster.random.uniform(0.0, 1.0))
            node.start()


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(5))
@with_topic
async def test_each_arrives_once_though_leaders_are_killed(cluster: SimCluster, *, seed: int):
    await create(cluster, 1, "dead", partitions=2, replication_factor=3)
    await create_queue(cluster, failed_attempts_max=3, dead_letter_topic="dead")
    await Writer(cluster, 0).write(8)
    killing = asyncio.get_running_loop().create_task(kill_leaders(cluster))
    async with SimConsumer(cluster, 1, window_records=3) as consumer:
        await work(cluster, consumer, until_settled=8)
        assert consumer.error is None
    killing.cancel()
    await asyncio.wait([killing])
    letters = await dead_letters(cluster)
    assert sorted(letter.value for letter in letters) == sorted(POISON)
    for letter in letters:
        told = headers(letter)
        assert told["quorumq-dead-letter-topic"] == b"default/t"
        assert told["quorumq-dead-letter-subscription"] == b"q"
        assert int.from_bytes(told["quorumq-dead-letter-attempts"], "big") == 3
        offset = int.from_bytes(told["quorumq-dead-letter-offset"], "big")
        assert letter.value == b"0.%d" % offset


@pytest.mark.exhaustive
@with_topic
async def test_a_missing_or_full_topic_keeps_them_and_holds_up_nothing_else(cluster: SimCluster):
    await create_queue(cluster, failed_attempts_max=1, dead_letter_topic="dead")
    await Writer(cluster, 0).write(8)
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        working = asyncio.get_running_loop().create_task(work(cluster, consumer, until_settled=8))
        await consumer.until(8)
        await asyncio.sleep(5.0)
        local = cluster.leader(group_of(cluster))
        assert local is not None
        (queue,) = local.store.machine.queues
        assert queue.dead_letter_records == 3
        assert not queue.leases
        for node in cluster.nodes.values():
            node.disk.full = True
        await create(cluster, 1, "dead", partitions=1, replication_factor=3)
        await asyncio.sleep(15.0)
        assert await dead_letters(cluster) == []
        for node in cluster.nodes.values():
            node.disk.full = False
        await working
    assert [letter.value for letter in await dead_letters(cluster)] == list(POISON)


@with_topic
async def test_a_consumer_gives_a_reason_and_headers(cluster: SimCluster) -> None:
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_queue(cluster, dead_letter_topic="dead")
    await Writer(cluster, 0).write(1)
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await consumer.until(1)
        letter = pb.DeadLetter(
            reason="no such user", headers=[records_pb2.Header(name="user", value=b"7")]
        )
        await consumer.settle([settlement(consumer.received[0], dead_letter=letter)])
        await work(cluster, consumer, until_settled=1)
    (stored,) = await dead_letters(cluster)
    told = headers(stored)
    assert (told["quorumq-dead-letter-reason"], told["user"]) == (b"no such user", b"7")


@pytest.mark.longer
@with_topic
async def test_a_dead_letter_tells_why_each_attempt_failed(cluster: SimCluster) -> None:
    """Also after a change of leader."""
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_queue(cluster, dead_letter_topic="dead", failed_attempts_max=3)
    await Writer(cluster, 0).write(1)
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        for number, reason in enumerate(("no disk", "", "no network"), 1):
            await consumer.until(number)
            retry = pb.Retry(reason=reason, delay_ms=0)
            await consumer.settle([settlement(consumer.received[-1], retry=retry)])
            if number == 1:
                await transfer_leadership(cluster)
        await work_is_done(cluster, 1)
    (stored,) = await dead_letters(cluster)
    assert headers(stored)["quorumq-dead-letter-reason"] == b"no network"
    history = [h.value for h in stored.headers if h.name == "quorumq-dead-letter-history"]
    times, reasons = zip(*(line.decode().split(" ", 1) for line in history), strict=True)
    assert reasons == ("no disk", "processing failed", "no network")
    assert list(times) == sorted(times)


@pytest.mark.longer
@with_topic
async def test_headers_of_a_letter_that_goes_round_do_not_grow_for_ever(cluster: SimCluster):
    """Two subscriptions give up to each other's topic."""
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_queue(cluster, dead_letter_topic="dead")
    back = admin.SubscriptionConfig(kind=QUEUE, dead_letter_topic="t")
    request = admin.CreateSubscriptionRequest(topic="dead", name="q", config=back)
    request.start.earliest.SetInParent()
    await ask(cluster, 1, methods.CREATE_SUBSCRIPTION, request)
    await Writer(cluster, 0).write(1)
    sizes = []
    one = SimConsumer(cluster, 2, window_records=1)
    other = SimConsumer(cluster, 2, topic="dead", window_records=1)
    async with one, other:
        for number in range(1, 9):
            for consumer in (one, other):
                await consumer.until(number)
                delivery = consumer.received[-1]
                await consumer.settle([settlement(delivery, dead_letter=pb.DeadLetter())])
                sizes.append(len(delivery.batch.records.records[0].headers))
    assert sizes[0] == 0
    assert sizes[4] == sizes[-1] == 4 * sizes[1]


@with_topic
async def test_what_is_given_up_one_by_one_is_stored_together(cluster: SimCluster) -> None:
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_queue(cluster, dead_letter_topic="dead")
    for first in (0, 10):
        await store(cluster, batch_of([record(b"%d" % n) for n in range(first, first + 10)]))
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await consumer.until(20)
        await consumer.settle(
            settlement(delivery, [(n, n)], dead_letter=pb.DeadLetter(reason=f"no {n}"))
            for delivery in consumer.received
            for n in range(delivery.base_offset, delivery.next_offset)
        )
        await work(cluster, consumer, until_settled=20)
    letters = await dead_letters(cluster)
    assert [letter.value for letter in letters] == [b"%d" % n for n in range(20)]
    reasons = [headers(letter)["quorumq-dead-letter-reason"] for letter in letters]
    assert reasons == [b"no %d" % n for n in range(20)]
    catalog = cluster.brokers()[0].router.catalog
    local = cluster.leader(catalog.topic_by_name("default/dead").group_ids[0])  # type: ignore[union-attr]
    assert local is not None
    assert len(local.store.read(0, bytes_max=1 << 30)) <= 2


@with_topic
async def test_a_record_with_all_that_it_may_have_becomes_a_dead_letter_to_be_seen(cluster):
    """With as many headers as it may have, and a time to live that was over long before."""
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_newest(cluster, dead_letter_topic="dead")
    named = [records_pb2.Header(name="n")] * HEADERS_MAX
    await store(cluster, batch_of([record(b"full", headers=named, ttl_ms=60_000)]))
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await consumer.until(1)
        letter = pb.DeadLetter()
        await consumer.settle([settlement(consumer.received[0], dead_letter=letter)])
        await work(cluster, consumer, until_settled=1)
    (stored,) = await dead_letters(cluster)
    assert len(stored.headers) == HEADERS_MAX + 9
    dead = cluster.brokers()[0].router.catalog.topic_by_name("default/dead")
    assert dead is not None
    local = cluster.leader(dead.group_ids[0])
    assert local is not None
    row = local.store.find(0)
    assert row is not None
    assert not row_features(row) & SCHEDULED
    assert not row_columns(row)


@pytest.mark.longer
@pytest.mark.parametrize("ordered_by_key", [False, True])
@with_topic
async def test_expired_records_become_dead_letters_if_the_subscription_wants_them(
    cluster, *, ordered_by_key
):
    """Whether or not somebody consumes, and whoever leads."""
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    wanted: dict[str, Any] = {"dead_letter_topic": "dead", "ordered_by_key": ordered_by_key}
    await create_newest(cluster, dead_letter_expired=True, **wanted)
    await create_queue(cluster, "other", **wanted)
    await store_each(cluster, {"ttl_ms": 3_000}, {}, {"ttl_ms": 600_000}, {"ttl_ms": 3_000})
    await leading_node(cluster).crash()
    await asyncio.sleep(5.0)
    letters = await dead_letters(cluster)
    assert [letter.value for letter in letters] == [b"0", b"3"]
    for letter in letters:
        told = headers(letter)
        assert told["quorumq-dead-letter-reason"] == b"expired"
        assert told["quorumq-dead-letter-subscription"] == b"q"
        assert not any(told["quorumq-dead-letter-attempts"])
        assert told["quorumq-dead-letter-first-at-ms"] == told["quorumq-dead-letter-last-at-ms"]
    node_id = next(n for n, node in cluster.nodes.items() if node.is_up)
    for name in ("q", "other"):
        async with SimConsumer(cluster, node_id, name=name, window_records=9) as consumer:
            await consumer.until(2)
            assert values(consumer) == [b"1", b"2"]
            await consumer.ack()
    local = cluster.leader(group_of(cluster))
    assert local is not None
    assert [queue.settled.floor for queue in local.store.machine.queues] == [4, 4]


@pytest.mark.longer
@with_topic
async def test_records_of_several_batches_that_expire_together_become_dead_letters(cluster):
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_newest(cluster, dead_letter_topic="dead", dead_letter_expired=True)
    expires_at_ms = cluster.clock.wall_ms() + 3_000
    for number in range(20):
        await store_each(cluster, {"value": b"%d" % number, "expires_at_ms": expires_at_ms})
    await work_is_done(cluster, 20)
    letters = await dead_letters(cluster)
    assert [letter.value for letter in letters] == [b"%d" % number for number in range(20)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_topic
async def test_each_expired_record_arrives_once_though_leaders_are_killed(cluster, *, seed):
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_newest(cluster, dead_letter_topic="dead", dead_letter_expired=True)
    ttl_ms = (cluster.random.randrange(1, 9_000) for _ in range(30))
    await store_each(cluster, *({"ttl_ms": ms} for ms in ttl_ms))
    killing = asyncio.get_running_loop().create_task(kill_leaders(cluster))
    await asyncio.sleep(10.0)
    killing.cancel()
    await asyncio.wait([killing])
    await work_is_done(cluster, 30)
    letters = await dead_letters(cluster)
    assert sorted(int(letter.value) for letter in letters) == list(range(30))


@with_topic
async def test_expired_dead_letters_need_a_topic_and_nodes_that_know_them(cluster: SimCluster):
    with pytest.raises(InvalidRequest, match="needs a dead_letter_topic"):
        await create_queue(cluster, dead_letter_expired=True)
    await create_queue(cluster, dead_letter_topic="dead", dead_letter_expired=True)
    config = admin.SubscriptionConfig(dead_letter_topic="")
    request = admin.AlterSubscriptionRequest(topic="t", name="q", config=config)
    error = await refused(cluster, 2, methods.ALTER_SUBSCRIPTION, request)
    assert "needs a dead_letter_topic" in error.message


@pytest.mark.longer
@pytest.mark.parametrize("name", ["no such!!/a/b", "a/b/c", "t", "default/t"])
@with_topic
async def test_a_topic_that_can_never_take_them_is_refused(cluster: SimCluster, *, name: str):
    """What is no topic's name would keep them for ever; the subscription's own topic would deliver
    them again and again."""
    with pytest.raises(InvalidRequest, match=r"config\.dead_letter_topic") as caught:
        await create_queue(cluster, dead_letter_topic=name)
    assert caught.value.reason == "BAD_CONFIG"
    await create_queue(cluster, dead_letter_topic="other/t")
    config = admin.SubscriptionConfig(dead_letter_topic=name)
    request = admin.AlterSubscriptionRequest(topic="t", name="q", config=config)
    assert (await refused(cluster, 2, methods.ALTER_SUBSCRIPTION, request)).reason == ("BAD_CONFIG")


@pytest.mark.longer
@with_topic
async def test_headers_that_could_not_be_stored_are_refused_at_once(cluster: SimCluster) -> None:
    await create_queue(cluster, dead_letter_topic="dead")
    await store(cluster, batch_of([record(b"one")]))
    for header in (
        records_pb2.Header(),
        records_pb2.Header(name="quorumq-dead-letter-reason"),
        records_pb2.Header(name="large", value=bytes(32 << 10)),
    ):
        async with SimConsumer(cluster, 2, window_records=1) as consumer:
            await consumer.until(1)
            letter = pb.DeadLetter(headers=[header])
            one = settlement(consumer.received[0], dead_letter=letter)
            await consumer.say(settle=pb.Settle(settle_id=1, settlements=[one]))
            await cluster.until(lambda c=consumer: c.error, "a refusal")  # type: ignore[misc]
            assert consumer.error is not None
            assert consumer.error.reason == "BAD_REQUEST"
            session_id = consumer.opened.session_id if consumer.opened else ""
        async with SimConsumer(cluster, 2, session_id=session_id) as consumer:
            await consumer.close()


def test_a_topic_may_be_missing_for_a_year() -> None:
    assert [retry_after_s(failures) for failures in (1, 2, 10, 10_000_000)] == [0.2, 0.4, 10, 10]


@pytest.mark.longer
@with_topic
async def test_without_a_topic_what_fails_too_often_is_dropped(cluster: SimCluster) -> None:
    await create_queue(cluster, failed_attempts_max=2)
    await Writer(cluster, 0).write(8)
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await work(cluster, consumer, until_settled=8)
    assert consumer.offsets().count(1) == 2
