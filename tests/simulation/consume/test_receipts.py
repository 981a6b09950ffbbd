"""The options by which pulls and receipts behave like those of a hosted queue service."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from node.api.context import RequestContext
from node.delivery.queue.receipts import receipts_of
from node.v1 import wire_pb2 as wire
from quorumq import methods
from quorumq.errors import InvalidRequest, QuorumqError
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import records_pb2
from tests.simulation.admin_harness import create
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.receipt_harness import (
    ALREADY_SETTLED,
    LEASE_LOST,
    SETTLED,
    ReceiptQueue,
    Received,
    offsets,
)
from tests.simulation.consuming_harness import SimConsumer
from tests.simulation.reading_harness import (
    group_of,
    leading_node,
    record,
    transfer_leadership,
    with_topic,
)


def plain(count: int, **fields: object) -> list[records_pb2.Record]:
    return [record(b"%d" % n, **fields) for n in range(count)]


@with_topic(nodes=1)
async def test_each_record_has_its_own_deadline_which_may_be_now(cluster: SimCluster) -> None:
    queue = await ReceiptQueue(cluster).create(lease_total_ms_max=60_000)
    await queue.send(*plain(3))
    first, second, third = await queue.receive(lease_ms=10_000)
    assert await queue.extend(first, 0) == SETTLED
    assert await queue.extend(first, 5_000) == LEASE_LOST
    (again,) = await queue.receive(lease_ms=0)
    assert (again.offset, again.delivery_count) == (0, 2)
    assert again.first_delivered_at_ms == first.first_delivered_at_ms > 0
    assert await queue.settle(again) == [LEASE_LOST]
    (again,) = await queue.receive()
    assert await queue.settle(again) == [SETTLED]
    await asyncio.sleep(5.0)
    assert await queue.extend(second, 56_000) == pb.SETTLEMENT_OUTCOME_LEASE_TOO_LONG
    assert await queue.extend(second, 50_000) == SETTLED
    assert await queue.extend(third, 1_000) == SETTLED
    await asyncio.sleep(1.0)
    assert offsets(await queue.receive()) == [2], "an expired record has no backoff"
    with pytest.raises(InvalidRequest, match="lease_ms"):
        await queue.extend(second, 999)


@pytest.mark.longer
@with_topic
async def test_a_late_ack_settles_only_records_that_were_delivered(cluster: SimCluster) -> None:
    await create(cluster, 1, "jobs", replication_factor=3)
    queue = await ReceiptQueue(cluster, "jobs").create(accept_late_acks=True)
    await queue.send(*plain(4), record(b"later", delay_ms=3_600_000))
    old = await queue.receive(lease_ms=0)
    (new,) = await queue.receive(1, lease_ms=2_000)
    assert await queue.extend(old[0], 0) == LEASE_LOST
    assert await queue.extend(old[0], 60_000) == SETTLED
    await asyncio.sleep(3.0)
    assert await queue.counts() == (3, 1, 1)
    assert await queue.settle(old[0], old[1], old[1]) == [SETTLED, SETTLED, ALREADY_SETTLED]
    assert await queue.settle(new) == [ALREADY_SETTLED]
    for node in cluster.nodes.values():
        await node.crash()
    for node in cluster.nodes.values():
        node.start()
    await asyncio.sleep(5.0)
    assert await queue.settle(old[2]) == [SETTLED]
    await queue.send(record(b"new"))
    subscription_id = new.receipt.partition(".")[0]
    ranges = [wire.DeliveryRange(first=4, last=6)]
    for lease_id in range(12):
        for receipt in receipts_of(
            subscription_id, wire.Delivery(lease_id=lease_id, ranges=ranges)
        ):
            assert await queue.settle(new._replace(receipt=receipt)) != [SETTLED]
    assert await queue.counts() == (2, 0, 1)
    left = await queue.receive()
    assert offsets(left) == [3, 5]
    assert left[0].first_delivered_at_ms == old[3].first_delivered_at_ms
    with pytest.raises(InvalidRequest, match="ordered_by_key"):
        await queue.create(accept_late_acks=True, ordered_by_key=True)


@pytest.mark.longer
@with_topic
async def test_every_delivery_counts_and_a_dead_letter_is_no_duplicate(cluster: SimCluster) -> None:
    await create(cluster, 1, "dead", replication_factor=3)
    dead = await ReceiptQueue(cluster, "dead").create(ordered_by_key=True)
    queue = await ReceiptQueue(cluster).create(
        count_every_delivery=True, failed_attempts_max=3, dead_letter_topic="dead"
    )
    await dead.send(record(b"direct", dedup_id="id"))
    await queue.send(record(b"x", dedup_id="id", protocol_data=b"opaque"))
    await queue.settle(*await queue.receive(), release=pb.Release(undelivered=True))
    await queue.settle(*await queue.receive(), release=pb.Release())
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        await consumer.close()
    (last,) = await queue.receive(lease_ms=0)
    assert last.delivery_count == 3
    assert not await queue.receive(wait_ms=1_000)
    _, letter = await dead.receive()
    assert (letter.record.value, letter.record.protocol_data) == (b"x", b"opaque")


@pytest.mark.longer
@with_topic
async def test_a_purge_may_keep_sessions_and_counts_are_current(cluster: SimCluster) -> None:
    await create(cluster, 1, "jobs", replication_factor=3)
    queue = await ReceiptQueue(cluster, "jobs").create(ordered_by_key=True)
    await queue.send(*plain(4))
    held = await queue.receive(1, lease_ms=60_000)
    await queue.send(record(b"soon", delay_ms=2_000), record(b"later", delay_ms=900_000))
    assert await queue.counts() == (3, 1, 2)
    await asyncio.sleep(2.3)
    assert await queue.counts() == (4, 1, 1)
    async with SimConsumer(cluster, 2, topic="jobs", window_records=2) as consumer:
        await consumer.until(2)
        purge = admin.PurgeRequest(**queue.names, keep_sessions=True)
        assert (await queue.ask(methods.PURGE, purge)).purged_records == 6
        assert await queue.counts() == (0, 0, 0)
        assert await queue.settle(*held) == [ALREADY_SETTLED]
        await queue.send(*plain(2))
        await consumer.until(4)
        assert (consumer.offsets(), consumer.error) == ([1, 2, 6, 7], None)


@pytest.mark.exhaustive
@with_topic
async def test_retention_and_the_dedup_window_go_by_time_alone(cluster: SimCluster) -> None:
    window = {"dedup_window_ms": 30_000, "dedup_window_count": 2, "dedup_overflow": 2}
    await create(cluster, 1, "f", replication_factor=3, retention_ms=600_000, **window)
    queue = await ReceiptQueue(cluster, "f").create()
    await queue.send(record(b"a", dedup_id="a"))
    await queue.receive(lease_ms=600_000)
    await asyncio.sleep(12.0)
    await queue.send(record(b"b", dedup_id="b"))
    config = admin.TopicConfig(retention_ms=10_000)
    alter = admin.AlterTopicRequest(name="f", config=config, allow_data_loss=True)
    alter.update_mask.paths.append("retention_ms")
    await queue.ask(methods.ALTER_TOPIC, alter)
    await asyncio.sleep(6.0)
    assert await queue.counts() == (1, 0, 0)
    repeat = await queue.send(record(b"a", dedup_id="a"))
    assert (repeat.duplicate, repeat.base_offset) == (True, 0)
    with pytest.raises(QuorumqError) as full:
        await queue.send(record(b"c", dedup_id="c"))
    assert full.value.reason == "DEDUP_FULL"
    await asyncio.sleep(13.0)
    assert (await queue.send(record(b"a", dedup_id="a"))).base_offset == 2


@pytest.mark.longer
@with_topic
async def test_a_run_blocks_later_records_until_all_of_it_is_settled_or_expired(cluster):
    queue = await ReceiptQueue(cluster).create(ordered_by_key=True)
    for keys in (b"aba", b"a", b"baa"):
        await queue.send(*(record(b"x", key=bytes([key])) for key in keys))
    attempt = {"session_id": "s", "restart_leases": True, "lease_ms": 10_000, "key_runs": True}
    run = await queue.receive(4, **attempt)
    assert offsets(run) == [0, 2, 3, 5]
    assert offsets(await queue.receive(key_runs=True, lease_ms=60_000)) == [1, 4]
    await transfer_leadership(cluster)
    await asyncio.sleep(7.0)
    assert await queue.receive(4, **attempt) == run
    await asyncio.sleep(7.0)
    assert await queue.settle(run[1]) == [SETTLED]
    assert await queue.extend(run[0], 0) == SETTLED
    (again,) = await queue.receive(key_runs=True)
    assert (again.offset, await queue.settle(again)) == (0, [SETTLED])
    assert not await queue.receive(key_runs=True)
    assert offsets(await queue.receive(key_runs=True, wait_ms=20_000)) == [3, 5, 6]
    assert await queue.settle(run[2]) == [LEASE_LOST]


@pytest.mark.longer
@with_topic
async def test_a_run_includes_the_newest_records_while_other_keys_are_busy(cluster: SimCluster):
    queue = await ReceiptQueue(cluster).create(ordered_by_key=True)
    await queue.send(record(b"x", key=b"a"), record(b"x", key=b"b"))
    await queue.receive(1)
    for _ in range(3):
        await queue.send(record(b"x", key=b"b"))
    assert offsets(await queue.receive(key_runs=True)) == [1, 2, 3, 4]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(4))
@with_topic
async def test_runs_keep_key_order_whatever_workers_and_leaders_do(cluster, *, seed):
    random, done = Random(seed), {key: list[int]() for key in (b"a", b"b", b"c")}
    queue = await ReceiptQueue(cluster).create(ordered_by_key=True, retry_delay_ms=50)
    keys = random.choices(list(done), k=90)
    actions = [{"extend": pb.Extend()}, {"retry": pb.Retry()}, {"release": pb.Release()}]

    async def work(received: list[Received]) -> None:
        skipped = set()
        for one in received:
            key = one.record.key
            if key in skipped or random.random() < 0.15:
                skipped.add(key)
                if random.random() < 0.9:
                    await queue.settle(one, **random.choice(actions))
            else:
                done[key].append(one.offset)
                assert await queue.settle(one) != [LEASE_LOST]

    async def worker() -> None:
        while sum(map(len, done.values())) < len(keys):
            count, key_runs = random.randint(1, 10), random.random() < 0.8
            await work(await queue.receive(count, key_runs=key_runs, lease_ms=5000, wait_ms=500))

    async def produce() -> None:
        for at in range(0, len(keys), 5):
            await queue.send(*(record(b"x", key=key) for key in keys[at : at + 5]))
        await transfer_leadership(cluster)

    async with asyncio.timeout(600):
        await asyncio.gather(produce(), worker(), worker(), worker())
    assert done == {key: [n for n, its in enumerate(keys) if its == key] for key in done}


@pytest.mark.longer
@with_topic(nodes=1)
async def test_pulls_serve_a_small_tenant_behind_a_large_backlog(cluster: SimCluster) -> None:
    queue = await ReceiptQueue(cluster).create(tenant_header="tenant")
    for tenant, count in ((b"large", 1_000), (b"", 500), (b"small", 3), (b"", 1)):
        headers = [records_pb2.Header(name="tenant", value=tenant)] if tenant else []
        await queue.send(*plain(count, headers=headers))
    received = [offset for _ in range(22) for offset in offsets(await queue.receive())]
    assert {0, 1_000, 1_500, 1_501, 1_502} <= set(received)


@pytest.mark.exhaustive
@pytest.mark.parametrize("partitions", [2, 1])
def test_a_cancelled_pull_swallows_no_record(partitions: int) -> None:
    """The call is cancelled at each stage from the append to the answer, through each node."""

    async def scenario(cluster: SimCluster) -> None:
        queue = await ReceiptQueue(cluster).create(count_every_delivery=True)
        group_id, leased_when_cancelled = group_of(cluster), 0
        for step in range(45):
            api = cluster.nodes[1 + step % 3].services.api
            request = pb.PullRequest(**queue.names, request_id="r", wait_ms=20_000)
            waiting = asyncio.create_task(api.receive(request, RequestContext()))
            await asyncio.sleep(0.2)
            sending = asyncio.create_task(queue.send(record(b"x")))
            state = next(iter(cluster.leader(group_id).store.machine.queues))
            for _ in range(step * 2):
                if state.leases:
                    break
                await asyncio.sleep(0.0002)
            if not waiting.cancel():
                (receipt,) = waiting.result().deliveries[0].receipts
                await queue.settle(Received(0, receipt, record(b"x"), 1, 0))
                await sending
                continue
            leased_when_cancelled += bool(state.leases)
            await sending
            (one,) = await queue.receive(wait_ms=2_000)
            assert one.delivery_count == 1
            await queue.settle(one)
        assert leased_when_cancelled
        await asyncio.sleep(1.0)
        assert not state.sessions

    with_topic.run(scenario, partitions=partitions)


@pytest.mark.longer
@with_topic
async def test_concurrent_pulls_and_acks_share_log_entries(cluster: SimCluster) -> None:
    queue = await ReceiptQueue(cluster).create()
    await queue.send(*plain(700))
    machine = cluster.leader(group_of(cluster)).store.machine
    before = machine.applied_index
    pulled = await asyncio.gather(*(queue.receive() for _ in range(60)))
    assert await queue.counts() == (100, 600, 0), "no record is leased ahead of demand"
    await asyncio.gather(*(queue.settle(*received) for received in pulled))
    assert machine.applied_index - before <= 12


@pytest.mark.exhaustive
@with_topic
async def test_idle_long_polls_leave_the_leader_alone_but_miss_nothing(cluster: SimCluster) -> None:
    queue, received = await ReceiptQueue(cluster).create(), list[int]()

    async def poll(first_wait_ms: int) -> None:
        found = await queue.receive(1, wait_ms=first_wait_ms)
        while not found:
            found = await queue.receive(1, wait_ms=20_000)
        received.extend(offsets(found))

    polls = [asyncio.create_task(poll(5_000 + 10 * n)) for n in range(90)]
    await asyncio.sleep(10.0)
    registry = leading_node(cluster).services._consuming.dispatchers
    (state,) = cluster.leader(group_of(cluster)).store.machine.queues
    leader = registry.queue_leader(group_of(cluster), state.subscription_id)
    before = leader.lifetime.pull_count
    await asyncio.sleep(20.0)
    assert leader.lifetime.pull_count - before <= 6
    await transfer_leadership(cluster)
    await queue.send(*plain(80))
    await asyncio.sleep(1.0)
    assert sorted(received) == list(range(80))
    delete = admin.DeleteSubscriptionRequest(topic="t", name="q")
    await queue.ask(methods.DELETE_SUBSCRIPTION, delete)
    async with asyncio.timeout(3.0):
        ended = await asyncio.gather(*polls, return_exceptions=True)
    assert [error.reason for error in ended if error] == ["SUBSCRIPTION_NOT_FOUND"] * 10
