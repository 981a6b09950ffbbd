"""The Python library follows a topic that gets more partitions, also while nodes fail."""

from __future__ import annotations

import asyncio
from collections import defaultdict

import pytest

from quorumq.errors import PartitionNotFound, ProducerFenced, QuorumqError
from tests.conformance.delivery_backends import with_backend

PRODUCERS = {
    "plain": {},
    "named": {"name": "importer", "compression": "zstd"},
}


@with_backend(until_s=900).extend
async def with_operator(backend):
    async with await backend.connect() as client, await backend.connect() as operator:
        await operator.admin.create_topic("t", partitions=2)
        yield client, operator.admin, backend, backend.cluster.random


def fields_of(sender: str, number: int) -> dict:
    """Mixes all the ways in which a record finds its partition."""
    key = f"{sender} {number % 40}".encode()
    if number % 10 == 0:
        return {"key": key, "partition": 1}
    if number % 10 == 1:
        return {}
    if number % 10 == 2:
        return {"key": key, "dedup_id": f"{sender} {number}"}
    return {"key": key}


def assert_key_order(records) -> None:
    by_key = defaultdict(list)
    for record in records:
        if record.key is not None and not record.dedup_id:
            by_key[record.key].append(int(record.value.split()[1]))
    assert by_key
    assert [key for key, numbers in by_key.items() if numbers != sorted(numbers)] == []


async def take(source, count: int, settle=lambda _record: None) -> list:
    records = []
    while len(records) < count:
        try:
            records.append(await anext(source))
        except QuorumqError as error:
            if not error.retriable:
                raise
        else:
            settle(records[-1])
    return records


async def grow(admin, partitions: int) -> None:
    """Repeats the request if a failure leaves its outcome unknown."""
    for _ in range(10):
        try:
            await admin.alter_topic("t", partitions=partitions)
        except QuorumqError as error:
            if error.outcome_known and not error.retriable:
                raise
        else:
            return
    pytest.fail(f"the topic did not grow to {partitions} partitions")


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(4))
@with_operator
async def test_producers_and_readers_follow_while_nodes_fail(
    client, admin, backend, random, *, seed
):
    reader = await client.reader("t").start()
    futures = {}

    async def produce(sender: str, growing: asyncio.Task) -> None:
        options = {"batch_bytes_max": 300, **PRODUCERS[sender]}
        async with client.producer("t", **options) as producer:
            number, rounds_left = 0, 10
            while rounds_left := rounds_left - growing.done():
                for _ in range(30):
                    value = f"{sender} {number}".encode()
                    futures[value] = producer.send(value, **fields_of(sender, number))
                    number += 1
                await asyncio.sleep(random.choice([0.001, 0.01, 0.3]))
                if growing.done():
                    await producer.flush()

    async def operate() -> None:
        for partitions in (3, 4, 7):
            await asyncio.sleep(random.uniform(0, 1))
            step = asyncio.ensure_future(grow(admin, partitions))
            await asyncio.sleep(random.uniform(0, 0.03))
            node = random.choice(list(backend.cluster.nodes.values()))
            await node.crash()
            await asyncio.sleep(random.uniform(0, 1))
            node.start()
            await step

    growing = asyncio.ensure_future(operate())
    await asyncio.gather(growing, *(produce(sender, growing) for sender in PRODUCERS))

    followed = await take(reader, len(futures))
    replayed = [record async for record in client.reader("t", follow=False)]
    reported = {value: future.result()[1:3] for value, future in futures.items()}
    for records in (followed, replayed):
        assert len(records) == len(futures)
        assert {one.value: (one.partition, one.offset) for one in records} == reported
        assert_key_order(records)
    numbered = [(int(one.value.split()[1]) % 10, one.partition) for one in replayed]
    assert {partition for kind, partition in numbered if kind == 0} == {1}
    assert max(partition for kind, partition in numbered if kind == 1) > 3
    ends = await admin.list_offsets("t", dict.fromkeys(range(7), "latest"))
    assert reader.positions == {partition: end.offset for partition, end in ends.items()}


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["queue", "stream"])
@with_operator
async def test_an_open_consumer_gets_each_key_in_order(client, admin, _backend, _random, *, kind):
    settings = {"ordered_by_key": True} if kind == "queue" else {}
    await admin.create_subscription("t", "s", kind=kind, **settings)
    async with client.consumer("t", "s", window_records=5) as consumer:
        async with client.producer("t", idempotent=kind == "queue") as producer:
            for number in range(200):
                if number == 100:
                    await producer.flush()
                    await admin.alter_topic("t", partitions=4)
                producer.send(b"one %d" % number, key=b"%d" % (number % 20))
        records = await take(consumer, 200, lambda record: record.ack())
    assert len({record.value for record in records}) == 200
    assert {record.partition for record in records} == {0, 1, 2, 3}
    assert_key_order(records)


@pytest.mark.longer
@with_operator
async def test_stored_dedup_ids_stay_in_their_partition_when_the_others_move(
    client, admin, _backend, _random
):
    async with client.producer("t") as producer:
        first = [producer.send(b"", dedup_id=f"id {number}") for number in range(20)]
        await producer.flush()
        await admin.alter_topic("t", partitions=4)
        again = [producer.send(b"", dedup_id=f"id {number}") for number in range(40)]
    assert [one.result()[1:3] for one in again[:20]] == [one.result()[1:3] for one in first]
    assert {one.result().partition for one in again[20:]} == {0, 1, 2, 3}
    assert len([record async for record in client.reader("t", follow=False)]) == 40


@pytest.mark.longer
@with_operator
async def test_a_reader_passes_a_boundary_whose_records_are_deleted(
    client, admin, _backend, _random
):
    await client.send("t", b"deleted", partition=0)
    await admin.alter_topic("t", partitions=3)
    await admin.delete_records("t")
    await client.send("t", b"kept", partition=2)
    async with client.reader("t") as reader, client.reader("t", partitions=[2]) as partial:
        assert (await anext(reader)).value == (await anext(partial)).value == b"kept"
        await admin.alter_topic("t", partitions=4)
        await client.send("t", b"added", partition=3)
        assert (await anext(reader)).value == b"added"
        assert (list(reader.positions), list(partial.positions)) == ([0, 1, 2, 3], [2])


@with_operator
async def test_a_replaced_named_producer_cannot_write_to_a_new_partition(
    client, admin, _backend, _random
):
    replaced = await client.producer("t", name="importer").start()
    async with client.producer("t", name="importer") as current:
        await admin.alter_topic("t", partitions=3)
        await client.reader("t").start()  # The client now knows the new partition.
        with pytest.raises(PartitionNotFound):
            replaced.send(b"", partition=2)
        with pytest.raises(ProducerFenced):
            await replaced.send(b"", partition=0)
        await current.send(b"", partition=0)
        assert (await current.send(b"", partition=2)).offset == 0
