"""The client's consumers of a queue subscription while connections break and nodes die: each record
is done, and what was settled never comes again."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

import quorumq
from quorumq.errors import LeaseLost
from tests.conformance.delivery_backends import ClusterBackend, DeliveryBackend, with_backend
from tests.simulation.harness import simulated

RECORDS = 300
PARTITIONS = 3


class Ledger:
    """What consumers were told. `holders`: who has a record now."""

    def __init__(self) -> None:
        self.settled: dict[tuple[int, int], None] = {}
        self.holders: dict[tuple[int, int], str] = {}
        self.redelivered = 0
        self.all_settled = asyncio.Event()

    def got(self, record: quorumq.ConsumedRecord, name: str) -> None:
        place = record.partition, record.offset
        assert place not in self.settled, f"{place} was settled, and {name} gets it"
        assert place not in self.holders, f"{self.holders.get(place)} has {place}, so does {name}"
        self.holders[place] = name
        self.redelivered += record.delivery_count > 1

    def done(self, record: quorumq.ConsumedRecord) -> None:
        self.settled[record.partition, record.offset] = None
        if len(self.settled) == RECORDS:
            self.all_settled.set()


async def work(client: quorumq.Client, name: str, ledger: Ledger, random: Random) -> None:
    """With changing consumers, until all is done."""

    async def handle(record: quorumq.ConsumedRecord) -> None:
        ledger.got(record, name)
        place = record.partition, record.offset
        await asyncio.sleep(random.choice([0, 0.001, 0.02]))
        del ledger.holders[place]  # before others may hear of it
        choice = random.random()
        if choice < 0.1:
            record.retry(delay_ms=random.choice([0, 100]))
        elif choice < 0.2:
            record.release()
        else:
            record.ack()
            try:
                await record.settled()
            except LeaseLost:
                raise AssertionError(f"{name} lost {place} though it was never silent") from None
            ledger.done(record)

    while not ledger.all_settled.is_set():
        window = random.choice([1, 10, 200])
        async with client.consumer("t", "q", window_records=window) as consumer:
            running = asyncio.ensure_future(consumer.run(handle, concurrency=20))
            finished = asyncio.ensure_future(ledger.all_settled.wait())
            await asyncio.wait(
                [running, finished], timeout=random.uniform(0.5, 5), return_when="FIRST_COMPLETED"
            )
            finished.cancel()
            consumer.stop()
            await running


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(2))
@simulated(nodes=3, until_s=900)
async def test_every_record_is_done_once_through_all_of_it(cluster, *, seed: int):
    random = cluster.random
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client, await backend.connect() as other:
        await client.admin.create_topic("t", partitions=PARTITIONS)
        await client.admin.create_subscription("t", "q", kind="queue")
        ledger = Ledger()
        troubling = asyncio.ensure_future(backend.trouble(random))
        working = [
            asyncio.ensure_future(work(client, "one", ledger, random)),
            asyncio.ensure_future(work(other, "two", ledger, random)),
        ]
        async with client.producer("t") as producer:
            for number in range(RECORDS):
                producer.send(b"%d" % number, partition=number % PARTITIONS)
                if number % 20 == 0:
                    await asyncio.sleep(0.1)
        async with asyncio.timeout(200):
            await asyncio.gather(*working)
        troubling.cancel()
        await asyncio.wait([troubling])


@pytest.mark.exhaustive
@with_backend
async def test_a_partition_without_a_leader_holds_up_no_settlement_of_the_others(backend):
    """Leases that end by time would be lost otherwise, though their consumer is at it."""
    assert isinstance(backend, ClusterBackend)
    nodes = backend.cluster.nodes
    async with await backend.connect() as client:
        await client.admin.create_topic("t", partitions=2, replication_factor=1)
        await client.admin.create_subscription("t", "q", kind="queue", lease_ms=2_000)
        (topic,) = (await client.admin.metadata("t")).topics
        leaders = {one.partition: one.leader.node_id for one in topic.partitions}
        assert leaders[0] != leaders[1]
        async with client.producer("t") as producer:
            for number in range(2_000):
                producer.send(b"", partition=number % 2)
        took_s: list[float] = []
        async with client.consumer("t", "q", window_records=200) as consumer:
            loop = asyncio.get_running_loop()
            async for record in consumer:
                if record.partition == 0:
                    record.ack()
                    continue
                if len(took_s) == 100:
                    await nodes[leaders[0]].crash()
                assert record.delivery_count == 1
                began = loop.time()
                await asyncio.sleep(0.01)
                record.ack()
                await record.settled()
                took_s.append(loop.time() - began)
                if len(took_s) == 900:
                    break
        assert max(took_s) < 6.0  # what was told together with the other partition
        assert sum(took > 1.0 for took in took_s) < 5
        nodes[leaders[0]].start()


@pytest.mark.parametrize("is_deleted", [False, True])
@with_backend(nodes=1)
async def test_who_waits_for_an_outcome_hears_that_the_consumer_has_ended(backend, *, is_deleted):
    async with await backend.connect() as client:
        await client.admin.create_topic("t")
        await client.admin.create_subscription("t", "q", kind="queue")
        await client.send("t", b"")
        consumer = client.consumer("t", "q")
        record = await anext(consumer)
        if is_deleted:
            await client.admin.delete_subscription("t", "q")
        record.ack()
        waiting = asyncio.ensure_future(record.settled())
        if not is_deleted:
            await consumer.close(timeout_ms=0)
        with pytest.raises(LeaseLost) as lost:
            await waiting
        assert not lost.value.outcome_known
        await consumer.close()


@pytest.mark.longer
@with_backend
async def test_who_stops_while_no_node_answers_does_not_wait_for_one(backend: DeliveryBackend):
    assert isinstance(backend, ClusterBackend)
    nodes = backend.cluster.nodes.values()
    async with await backend.connect() as client:
        await client.admin.create_topic("t")
        await client.admin.create_subscription("t", "q", kind="queue")
        for node in nodes:
            await node.crash()
        consumer = client.consumer("t", "q")
        loop = asyncio.get_running_loop()
        loop.call_later(2.0, consumer.stop)
        began = loop.time()
        assert [record async for record in consumer] == []
        assert loop.time() - began < 3.0
        await consumer.close(timeout_ms=0)
        for node in nodes:
            node.start()


@pytest.mark.longer
@pytest.mark.parametrize(
    ("config", "options"),
    [({"leased_records_max": 1}, {}), ({"ordered_by_key": True}, {}), ({}, {"window_bytes": 1})],
)
@with_backend
async def test_a_settlement_that_the_next_record_waits_for_is_told_soon(
    backend, *, config, options
):
    async with await backend.connect() as client:
        await client.admin.create_topic("t")
        await client.admin.create_subscription("t", "q", kind="queue", **config)
        async with client.producer("t") as producer:
            for _ in range(101):
                producer.send(b"", key=b"one")
        async with client.consumer("t", "q", **options) as consumer:
            (await anext(consumer)).ack()
            loop = asyncio.get_running_loop()
            began = loop.time()
            for _ in range(100):
                (await anext(consumer)).ack()
            assert loop.time() - began < 100 * 0.03
