"""Checks that every reader sees committed records only, and wakes when a transaction ends."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from node.base.rpc.errors import RequestRefused
from node.log.read.fetch import FetchedPartition, FetchService
from node.store.replica import codec
from node.v1 import wire_pb2 as wire
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.admin_harness import ask, refused
from tests.simulation.compaction.harness import delivered, merged
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import at, batch_of, group_of, next_of, open_read
from tests.simulation.stream_harness import create_stream
from tests.simulation.transactional_records.harness import Transactor, texts, with_transactor

QUEUES = {
    "plain": {},
    "ordered": {"ordered_by_key": True},
    "tenants": {"tenant_header": "h"},
    "filtered": {"filter": 'key != "none"'},
}


class NoDeadline:
    restricted_user = ""

    def time_remaining(self) -> None:
        return None


async def backlog(writer: Transactor, name: str) -> int:
    request = admin.DescribeSubscriptionRequest(topic="t", name=name)
    described = await ask(writer.cluster, 1, methods.DESCRIBE_SUBSCRIPTION, request)
    return described.partitions[0].backlog_records


async def end_offsets(writer: Transactor, **start: object) -> list[int]:
    """Returns the result for committed records, and that for all."""
    request = admin.ListOffsetsRequest(topic="t")
    for includes in (False, True):
        place = pb.StartPosition(**start) if start else None
        request.queries.add(start=place, include_uncommitted=includes)
    results = (await ask(writer.cluster, 1, methods.LIST_OFFSETS, request)).results
    return [result.offset for result in results]


@pytest.mark.longer
@with_transactor(nodes=4, replication_factor=3)
async def test_reads_and_views_stop_at_the_oldest_open_transaction(writer: Transactor) -> None:
    """One of the four nodes has no replica, and relays."""
    cluster = writer.cluster
    await create_queue(cluster)
    await create_stream(cluster)
    await writer.write("before")
    held = await writer.begin("held")
    await writer.run("aborted", commit=False)
    await writer.write("after")
    await writer.run("tail", commit=False)
    followers = [
        open_read(cluster, node_id, partitions=[at(0, latest=pb.Latest())], follow=True)
        for node_id in cluster.nodes
    ]
    await asyncio.sleep(1)
    for node_id in cluster.nodes:
        assert await writer.read(node_id) == ["before"]
        assert await writer.read(node_id, include_uncommitted=True) == [
            "before",
            "held",
            "after",
        ]
    assert await end_offsets(writer) == await end_offsets(writer, time_ms=1 << 50) == [1, 5]
    assert [await backlog(writer, name) for name in "qs"] == [1, 1]
    browse = admin.BrowseRecordsRequest(topic="t", subscription="q")
    assert len((await ask(cluster, 1, methods.BROWSE_RECORDS, browse)).records) == 1
    for offset, text in ((1, "waits"), (2, "aborted"), (3, "waits")):
        get = admin.GetRecordRequest(topic="t", offset=offset)
        assert text in (await refused(cluster, 1, methods.GET_RECORD, get)).message

    await writer.end(held, commit=True)
    for node_id, follower in zip(cluster.nodes, followers, strict=True):
        for text in ("held", "after"):
            assert texts(delivered(await next_of(follower, "delivery", within_s=0.5))) == [text]
        follower.cancel()
        assert await writer.read(node_id) == ["before", "held", "after"]
    assert [await backlog(writer, name) for name in "qs"] == [3, 3]
    assert len((await ask(cluster, 1, methods.BROWSE_RECORDS, browse)).records) == 3


@pytest.mark.longer
@with_transactor(nodes=4, replication_factor=3)
async def test_a_waiting_fetch_wakes_on_a_commit_and_not_on_hidden_records(writer: Transactor):
    async def fetch(writer: Transactor, node_id: int, offset: int, **options: bool) -> tuple:
        node, call = writer.cluster.nodes[node_id], NoDeadline()
        service = FetchService(node.broker.router, node.services._offsets, node.services._reading)
        one = FetchedPartition("t", 0, offset, group_id=group_of(writer.cluster), **options)
        one.topic = node.broker.catalog.topic_by_name("default/t")
        await service.wait([one], call, min_bytes=5, wait_s=30, woken=asyncio.Event())
        assert one.refused is None
        batches = await service.read(one, call, 1 << 20)
        return [delivery.base_offset for delivery in batches][:1], one.stable_offset

    nodes, loop = writer.cluster.nodes, asyncio.get_running_loop()
    await asyncio.sleep(1)
    waiting = [loop.create_task(fetch(writer, node_id, 0)) for node_id in nodes]
    first = await writer.begin("aborted")
    second = await writer.begin("committed")
    inside = [loop.create_task(fetch(writer, node_id, 1)) for node_id in nodes]
    await asyncio.sleep(1)
    for node_id in nodes:
        assert await fetch(writer, node_id, 0, committed_only=False) == ([0], 0)
    assert not any(task.done() for task in waiting + inside)
    await writer.end(second, commit=True)
    await writer.end(first, commit=False)
    async with asyncio.timeout(0.5):
        assert await asyncio.gather(*waiting, *inside) == [([1], 2)] * 8


@with_transactor(nodes=1)
async def test_a_record_with_a_dedup_id_is_refused(writer: Transactor) -> None:
    with pytest.raises(RequestRefused, match=r"BAD_REQUEST.*dedup_id"):
        await writer.begin(Record(dedup_id="x"))


@with_transactor(nodes=1)
async def test_a_client_cannot_put_its_batch_into_a_transaction(writer: Transactor) -> None:
    ref = await writer.begin("own")
    opened = await ask(
        writer.cluster, 1, methods.OPEN_PRODUCER, pb.OpenProducerRequest(topics=["t"])
    )
    identity = wire.ProducerIdentity(
        producer_id=opened.producer_id,
        epoch=opened.epoch,
        sequence_rules=3,
        transaction=codec.encode_transaction(ref),
        commits_transaction=True,
    )
    request = pb.ProduceRequest(topic="t", partition=0, batch=batch_of([Record(value=b"plain")]))
    request.producer.MergeFromString(identity.SerializeToString())
    await ask(writer.cluster, 1, methods.PRODUCE, request)
    await writer.end(ref, commit=False)
    assert await writer.read() == ["plain"]


async def write_randomly(writer: Transactor, random: Random, steps: int) -> dict[int, str]:
    """Interleaves transactions and plain batches. Returns the values that are committed."""
    opened: dict[object, dict[int, str]] = {}
    committed: dict[int, str] = {}
    for step in range(steps):
        values = [f"{step}.{n}" for n in range(random.choice([1, 1, 5]))]
        options = random.choice([{}, {}, {}, {"priority": 3}, {"delay_ms": 200}])
        batch = [
            Record(value=value.encode(), key=b"%d" % (step % 3), **options) for value in values
        ]
        choice, base = random.random(), writer.machine.next_offset
        if choice < 0.15:
            await writer.write(*batch)
            committed |= enumerate(values, base)
        elif choice < 0.45 or not opened:
            opened[await writer.begin(*batch)] = dict(enumerate(values, base))
        elif choice < 0.6:
            ref = random.choice(list(opened))
            opened[ref] |= enumerate(values, await writer.send(ref, *batch))
        while opened and (random.random() < 0.3 or step == steps - 1):
            ref, commit = random.choice(list(opened)), random.random() < 0.5
            await writer.end(ref, commit=commit)
            committed |= opened[ref] if commit else {}
            del opened[ref]
        await asyncio.sleep(random.choice([0, 0, 0.05]))
    return dict(sorted(committed.items()))


async def consume(writer: Transactor, name: str, received: list[pb.Delivery], window: int) -> None:
    async with SimConsumer(writer.cluster, 2, name=name, window_records=window) as consumer:
        while True:
            await writer.cluster.until(lambda: consumer.received, "a lease", within_s=600)
            leases, consumer.received = consumer.received, []
            received += leases
            await consumer.ack(*leases)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(16))
@with_transactor
async def test_every_kind_of_subscription_receives_exactly_the_committed_records(writer, *, seed):
    cluster, random = writer.cluster, writer.cluster.random
    received: dict[str, list[pb.Delivery]] = {name: [] for name in QUEUES}
    for name, config in QUEUES.items():
        await create_queue(cluster, name, **config)
    await create_stream(cluster)
    consumers = [
        asyncio.create_task(consume(writer, name, leases, random.choice([1, 7, 500])))
        for name, leases in received.items()
    ]
    async with SimConsumer(cluster, 3, name="s", window_records=1_000) as stream:
        committed = await write_randomly(writer, random, 40)
        for name, leases in (received | {"s": stream.received}).items():
            await cluster.until(
                lambda leases=leases: len(merged(leases)) >= len(committed), name, within_s=10
            )
        await asyncio.sleep(1)
        for name, leases in (received | {"s": stream.received}).items():
            found = {n: record.value.decode() for n, record in merged(leases).items()}
            assert found == committed, name
    for consumer in consumers:
        consumer.cancel()
    await asyncio.wait(consumers)
    assert {queue.settled.floor for queue in writer.machine.queues} == {writer.machine.next_offset}
