"""A producer's identity: names that survive the process, fencing, and when it no longer works."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import errors
from tests.client_harness.backends import Harness, Run, both_backends, in_process
from tests.client_harness.model import Refused


@both_backends
def test_a_named_producer_goes_on_where_it_left_off(run: Run) -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 2)
        client = await harness.client()
        async with client.producer("t", name="importer") as first:
            assert first.opened == {0: (None, None), 1: (None, None)}
            for number in range(3):
                await first.send_and_wait(b"%d" % number, partition=1)
        async with client.producer("t", name="importer") as second:
            assert second.opened == {0: (None, None), 1: (2, 2)}
            await second.send_and_wait(b"3", partition=1)
        assert topic.partitions[1].values() == [b"0", b"1", b"2", b"3"]
        assert len(topic.partitions[1].producers) == 1

    run(scenario)


@pytest.mark.parametrize("failure", ["rejected", "timed out", "too large"])
def test_a_named_producer_stores_nothing_after_a_record_that_failed(failure: str) -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t", name="n", delivery_timeout_ms=1000).start()
        await producer.send_and_wait(b"before")
        if failure == "rejected":
            harness.cluster.faults.refuse.append(Refused("MALFORMED_BATCH"))
        elif failure == "timed out":
            harness.cluster.faults.refuse += [Refused("THROTTLED", retriable=True)] * 1000
        else:
            topic.record_bytes_max = 50
        failed, behind = producer.send(bytes(100)), producer.send(b"behind")
        with pytest.raises(errors.QuorumqError):
            await failed
        harness.cluster.faults.refuse.clear()
        with pytest.raises(errors.ProducerFailed) as caught:
            await producer.send_and_wait(b"later")
        assert caught.value.outcome_known
        assert behind.exception() is not None
        assert topic.partitions[0].values() == [b"before"]
        async with client.producer("t", name="n") as resumed:
            assert resumed.opened[0].last_sequence == 0

    in_process(scenario)


def test_a_named_producer_continues_after_failures_that_take_no_sequence() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        async with client.producer("t", name="n") as producer:
            harness.cluster.faults.refuse.append(Refused("MALFORMED_BATCH"))
            with pytest.raises(errors.InvalidRequest):
                await producer.send_and_wait(b"with an id", dedup_id="id")
            topic.batch_bytes_max = 150  # The batch is split, and no record fails.
            for _ in range(3):
                producer.send(bytes(100))
        assert topic.partitions[0].values() == [bytes(100)] * 3

    in_process(scenario)


def test_producers_without_name_have_nothing_to_do_with_each_other() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        async with client.producer("t") as first, client.producer("t") as second:
            await first.send_and_wait(b"1")
            await second.send_and_wait(b"2")
        assert len(topic.partitions[0].producers) == 2

    in_process(scenario)


def test_the_older_process_of_a_name_is_fenced() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        older = await client.producer("t", name="n").start()
        await older.send_and_wait(b"older")
        newer = await client.producer("t", name="n").start()
        with pytest.raises(errors.ProducerFenced):
            await older.send_and_wait(b"too late")
        for again in (older.send_and_wait(b""), older.ready()):
            with pytest.raises(errors.ProducerFenced):
                await again
        assert older.closed
        await older.close()
        await newer.send_and_wait(b"newer")
        assert topic.partitions[0].values() == [b"older", b"newer"]

    in_process(scenario)


def test_what_the_older_process_has_in_flight_is_counted_or_refused() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        older = await client.producer("t", name="n").start()
        harness.cluster.faults.hang.append(harness.backend.endpoint(0))
        in_flight = older.send(b"older")
        await asyncio.sleep(0.1)
        newer = await client.producer("t", name="n").start()
        assert newer.opened[0].last_sequence is None
        harness.cluster.faults.hang.clear()
        harness.cluster.changed()
        with pytest.raises(errors.ProducerFenced):
            await in_flight
        await newer.send_and_wait(b"newer")
        assert topic.partitions[0].values() == [b"newer"]

    in_process(scenario)


def test_a_nameless_producer_that_partitions_forgot_goes_on_as_another_one() -> None:
    """A partition forgets who has not written to it for a while, however busy he is elsewhere."""

    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 3)
        client = await harness.client()
        producer = await client.producer("t", batch_bytes_max=20).start()
        for partition in range(3):
            await producer.send_and_wait(b"before", partition=partition)
        for partition in (0, 1):
            topic.partitions[partition].producers.clear()
        for number in range(60):
            producer.send(b"%015d" % number, partition=number % 3)
        await producer.flush()
        for partition in range(3):
            numbers = [b"%015d" % number for number in range(partition, 60, 3)]
            assert topic.partitions[partition].values() == [b"before", *numbers]
        assert [len(partition.producers) for partition in topic.partitions] == [1, 1, 2]
        topic.partitions[2].producers.clear()  # it takes what the others have
        await producer.send_and_wait(b"after", partition=2)
        assert len(harness.cluster.names) == 0
        assert len(topic.partitions[0].producers) == 2

    in_process(scenario, latency_s=lambda _rng: 0.01)


def test_a_producer_that_was_forgotten_with_something_in_doubt_stops() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        doubt = Refused("OUTCOME_UNKNOWN", retriable=True, outcome_known=False)
        harness.cluster.faults.refuse.append(doubt)
        topic.partitions[0].producers.clear()
        with pytest.raises(errors.OutcomeUnknown):
            await producer.send_and_wait(b"in doubt")
        with pytest.raises(errors.ProducerExpired):
            producer.send(b"")

    in_process(scenario)


def test_a_named_producer_the_partition_forgot_stops() -> None:
    """To open the name again might take it from a newer process."""

    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t", name="n", batch_bytes_max=20).start()
        await producer.send_and_wait(b"before")
        topic.partitions[0].producers.clear()
        lost, behind = producer.send(bytes(15)), producer.send(bytes(15))
        with pytest.raises(errors.ProducerExpired) as caught:
            await lost
        assert caught.value.outcome_known
        assert isinstance(behind.exception(), errors.OutcomeUnknown | errors.NotSent)
        with pytest.raises(errors.ProducerExpired):
            producer.send(b"")
        async with client.producer("t") as another:
            await another.send_and_wait(b"after")
        assert topic.partitions[0].values() == [b"before", b"after"]

    in_process(scenario)


@pytest.mark.parametrize(
    "shift", [-1, 1], ids=["lost what it acknowledged", "has what is not ours"]
)
def test_a_partition_that_disagrees_about_the_sequence_stops_the_producer(shift: int) -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        for _ in range(3):
            await producer.send_and_wait(b"")
        [known] = topic.partitions[0].producers.values()
        known.next_sequence += shift
        with pytest.raises(errors.SequenceGap) as caught:
            await producer.send_and_wait(b"")
        assert caught.value.expected_sequence == 3 + shift
        with pytest.raises(errors.SequenceGap):
            producer.send(b"")
        assert topic.partitions[0].next_offset == 3

    in_process(scenario)


def test_a_topic_that_was_replaced_stops_its_producers_and_new_ones_work() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        await producer.send_and_wait(b"to the old one")
        del harness.cluster.topics["t"]
        replacement = harness.cluster.create("t", 4)
        with pytest.raises(errors.TopicReplaced):
            await producer.send_and_wait(b"to whom?")
        with pytest.raises(errors.ProducerFailed, match="TOPIC_REPLACED"):
            producer.send(b"")
        async with client.producer("t") as another:
            await another.send_and_wait(b"to the new one", partition=3)
        assert replacement.partitions[3].values() == [b"to the new one"]

    in_process(scenario)


@pytest.mark.parametrize("dedup_id", [None, "id"])
def test_a_client_sends_to_a_topic_that_was_replaced(dedup_id: str | None) -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        await client.send("t", b"to the old one", dedup_id=dedup_id)
        del harness.cluster.topics["t"]
        replacement = harness.cluster.create("t", 1)
        await client.send("t", b"to the new one", dedup_id=dedup_id)
        assert replacement.partitions[0].values() == [b"to the new one"]

    in_process(scenario)


def test_a_topic_that_was_deleted() -> None:
    async def scenario(harness: Harness) -> None:
        harness.cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        del harness.cluster.topics["t"]
        with pytest.raises(errors.TopicNotFound):
            await producer.send_and_wait(b"")
        with pytest.raises(errors.TopicNotFound):
            await client.producer("t").start()

    in_process(scenario)
