"""The producer: what becomes a batch, when it is sent, and what a program is told."""

from __future__ import annotations

import asyncio
from zlib import crc32

import pytest

import quorumq
from quorumq import errors
from quorumq.partitioner import full_slot_map, partition_of
from quorumq.v1 import records_pb2
from tests.client_harness.backends import Harness, Run, both_backends, in_process
from tests.client_harness.model import Partition, Topic


def _sizes(partition: Partition) -> list[int]:
    return [stored.batch.record_count for stored in partition.batches]


async def _started(
    harness: Harness, partitions: int = 1, **options: object
) -> tuple[Topic, quorumq.Producer]:
    topic = harness.cluster.create("t", partitions)
    client = await harness.client()
    return topic, await client.producer("t", **options).start()  # type: ignore[arg-type]


@both_backends
def test_what_is_sent_is_stored_where_its_metadata_says(run: Run) -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, partitions=3)
        async with producer:
            metadata = await producer.send_and_wait(b"value", key=b"key")
        assert metadata == quorumq.RecordMetadata(
            "t", metadata.partition, 0, harness.cluster.now_ms, duplicate=False
        )
        [(offset, record)] = topic.partitions[metadata.partition].records()
        assert (offset, record.key, record.value) == (0, b"key", b"value")

    run(scenario)


@pytest.mark.parametrize("compression", [None, "zstd"])
def test_batches_have_the_hashes_of_their_keys(compression: str | None) -> None:
    """Nodes need not look into the records then. One without key makes a batch that has none."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, compression=compression)
        async with producer:
            for keys in ((b"a", b"b", b"a"), (b"a", None)):
                for key in keys:
                    producer.send(b"x" * 100, key=key)
                producer.send(b"x" * 100, key=b"c", headers=[("n", 1)])
                await producer.flush()
        hashes = [list(stored.batch.key_hashes) for stored in topic.partitions[0].batches]
        assert hashes == [[crc32(key) for key in (b"a", b"b", b"a", b"c")], []]

    in_process(scenario)


@both_backends
def test_many_records_through_many_batches(run: Run) -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, partitions=3, batch_bytes_max=2000)
        async with producer:
            futures = [producer.send(b"%d" % n, key=b"%d" % (n % 7)) for n in range(5000)]
        stored = {
            (partition.number, offset): record.value
            for partition in topic.partitions
            for offset, record in partition.records()
        }
        assert len(stored) == 5000
        for number, future in enumerate(futures):
            metadata = future.result()
            assert stored[metadata.partition, metadata.offset] == b"%d" % number

    run(scenario)


# ------------------------------------------------------------------------------------ batching


def test_records_wait_for_others_as_long_as_the_linger() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, linger_ms=20)
        producer.send(b"first")
        await asyncio.sleep(0.010)
        producer.send(b"second")
        await asyncio.sleep(0.009)
        assert harness.cluster.faults.produced == 0
        await asyncio.sleep(0.002)
        assert _sizes(topic.partitions[0]) == [2]
        producer.send(b"third")
        await asyncio.sleep(0.021)
        assert _sizes(topic.partitions[0]) == [2, 1]

    in_process(scenario)


@pytest.mark.parametrize(
    ("latency_ms", "expected"),
    [
        (1, [1, 4]),  # the answer comes after 2 ms
        (50, [1, 3, 1]),  # it is not waited for longer than 5 ms
    ],
)
def test_records_wait_for_the_answer_to_those_before(latency_ms: int, expected: list[int]) -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, linger_ms=0)
        await producer.send_and_wait(b"connected")
        producer.send(b"first")
        for _ in range(3):
            await asyncio.sleep(0.0005)
            producer.send(b"during the first")
        if latency_ms > 5:
            await asyncio.sleep(0.005)
        producer.send(b"last")
        await producer.flush()
        assert _sizes(topic.partitions[0])[1:] == expected

    in_process(scenario, latency_s=lambda _rng: latency_ms / 1000)


def test_a_full_batch_goes_at_once() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, linger_ms=60_000, batch_bytes_max=1000)
        for _ in range(100):
            producer.send(bytes(100))  # 104 bytes in the batch
        await asyncio.sleep(0.001)
        assert _sizes(topic.partitions[0]) == [9] * 11
        assert (
            max(len(s.batch.records.SerializeToString()) for s in topic.partitions[0].batches)
            <= 1000
        )
        await producer.flush()
        assert _sizes(topic.partitions[0]) == [9] * 11 + [1]

    in_process(scenario)


@pytest.mark.longer
def test_a_batch_has_at_most_100_000_records() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, batch_bytes_max=400_000)
        for _ in range(60_000):
            producer.send(None)  # 2 bytes each
        for _ in range(50_000):
            producer.send(b"")  # 4 bytes each
        await producer.flush()
        assert _sizes(topic.partitions[0]) == [100_000, 10_000]
        with pytest.raises(ValueError, match="400000"):
            (await harness.client()).producer("t", batch_bytes_max=400_001)

    in_process(scenario)


def test_a_batch_with_dedup_ids_has_at_most_1_000_records() -> None:
    """Older nodes refuse larger ones."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness)
        sent = [producer.send(b"", dedup_id=str(number)) for number in range(2_500)]
        await producer.flush()
        assert harness.cluster.faults.produced == 3
        assert [future.result().offset for future in sent] == list(range(2_500))
        assert topic.partitions[0].next_offset == 2_500

    in_process(scenario)


def test_a_record_above_the_batch_size_makes_a_batch_of_its_own() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, batch_bytes_max=100)
        for size in (10, 500, 10, 10):
            producer.send(bytes(size))
        await producer.flush()
        assert _sizes(topic.partitions[0]) == [1, 1, 2]

    in_process(scenario)


def test_a_record_above_the_topics_limit_is_refused_alone() -> None:
    async def scenario(harness: Harness) -> None:
        topic = harness.cluster.create("t", 1, record_bytes_max=1000)
        client = await harness.client()
        async with client.producer("t") as producer:
            before = producer.send(b"before")
            with pytest.raises(errors.RecordTooLarge, match="allows 1000"):
                producer.send(bytes(1000))  # 3 bytes more as a record
            with pytest.raises(errors.RecordTooLarge):
                producer.send(bytes(1000), headers=[("name", "value")])
            await producer.send_and_wait(bytes(997))
            assert before.done()
        assert [len(value) for value in topic.partitions[0].values()] == [6, 997]

    in_process(scenario)


def test_batches_are_pipelined_within_the_window() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, batch_bytes_max=20, in_flight_max=8, linger_ms=0)
        await producer.send_and_wait(b"connects")
        for number in range(20):
            producer.send(b"%015d" % number)
        arrived: list[int] = []
        for _ in range(3):  # round trips of 0.2 s
            await asyncio.sleep(0.15)
            arrived.append(harness.cluster.faults.produced)
            await asyncio.sleep(0.05)
        assert arrived == [9, 17, 21]
        await producer.flush()
        assert topic.partitions[0].values()[1:] == [b"%015d" % number for number in range(20)]

    in_process(scenario, latency_s=lambda _rng: 0.1)


# -------------------------------------------------------------------------------- partitioning


def test_keys_decide_the_partition_as_every_client_does() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, partitions=5)
        slot_map = full_slot_map([], hash_slots=5 * 64, partitions=5)
        async with producer:
            for number in range(100):
                producer.send(b"", key=b"%d" % number)
                producer.send(b"", key=b"%d" % number, headers=[("name", 1)])
        for partition in topic.partitions:
            for _, record in partition.records():
                assert partition_of(record.key, slot_map) == partition.number

    in_process(scenario)


def test_a_partition_given_wins() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, partitions=3)
        async with producer:
            for number in range(3):
                producer.send(b"plain", partition=number)
                producer.send(b"keyed", key=b"key", partition=number)
                producer.send(b"full", partition=number, timestamp_ms=1)
            with pytest.raises(errors.PartitionNotFound):
                producer.send(b"", partition=3)
        for partition in topic.partitions:
            assert partition.values() == [b"plain", b"keyed", b"full"]

    in_process(scenario)


def test_records_without_key_fill_batches_of_one_partition_after_the_other() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, partitions=3, batch_bytes_max=1000)
        async with producer:
            for _ in range(90):
                producer.send(bytes(100))
        assert [_sizes(partition) for partition in topic.partitions].count([9, 9, 9]) >= 2
        assert min(sum(_sizes(partition)) for partition in topic.partitions) >= 27

    in_process(scenario)


def test_a_record_without_key_joins_no_batch_that_lacks_room_for_it() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, partitions=2, batch_bytes_max=1000)
        async with producer:
            producer.send(b"")
            for partition in range(2):
                producer.send(bytes(900), partition=partition)
            producer.send(bytes(900))
        assert sorted(_sizes(topic.partitions[0]) + _sizes(topic.partitions[1])) == [1, 1, 2]

    in_process(scenario)


# -------------------------------------------------------------------- what a record can hold


def test_null_and_empty_differ_and_headers_and_times_survive() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness)
        client = await harness.client()
        headers = [("text", "x"), ("number", -1), ("flag", True), ("raw", b"\0"), ("null", None)]
        async with producer:
            producer.send(None, key=b"tombstone")
            producer.send(b"", key=b"")
            producer.send(None)
            producer.send(b"all", headers=headers, timestamp_ms=42)
            producer.send(bytearray(b"copied"), key=memoryview(b"key"))
        read = [record async for record in client.reader("t", follow=False)]
        assert [(record.key, record.value) for record in read] == [
            (b"tombstone", None),
            (b"", b""),
            (None, None),
            (None, b"all"),
            (b"key", b"copied"),
        ]
        assert [(h.name, h.value) for h in read[3].headers] == headers
        assert read[3].timestamp_ms == 42
        assert read[0].timestamp_ms == read[0].append_time_ms == harness.cluster.now_ms
        assert topic.partitions[0].next_offset == 5

    in_process(scenario)


def test_what_cannot_be_a_record_is_refused_at_once() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness)
        with pytest.raises(TypeError):
            producer.send(object())
        with pytest.raises(TypeError):
            producer.send(b"", key="text")  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="reserved"):
            producer.send(b"", headers=[("quorumq-dead-letter-reason", b"")])
        with pytest.raises(TypeError):
            producer.send(b"", headers={"name": object()})  # type: ignore[arg-type]
        never: list[dict[str, object]] = [
            {"dedup_id": "x" * 201},
            {"timestamp_ms": -1},
            {"timestamp_ms": 1 << 60},
            {"headers": [("name", b"")] * 1001},
            {"headers": [("name", 1 << 63)]},
            {"headers": [quorumq.Header("name", b"", 99)]},
        ]
        for arguments in never:
            with pytest.raises(ValueError):  # noqa: PT011
                producer.send(b"", **arguments)  # type: ignore[arg-type]
        await producer.close()
        assert topic.partitions[0].next_offset == 0

    in_process(scenario)


def test_zstd_on_request_where_it_is_worth_it() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, compression="zstd")
        client = await harness.client()
        noise = harness.rng.randbytes(1000)
        for value in (b"same " * 1000, noise):
            await producer.send_and_wait(value)
        squeezed, plain = (stored.batch for stored in topic.partitions[0].batches)
        assert squeezed.codec == records_pb2.CODEC_ZSTD
        assert squeezed.features == 1 << records_pb2.FEATURE_COMPRESSION
        assert len(squeezed.compressed) < 200 < 5000 < squeezed.uncompressed_bytes
        assert plain.WhichOneof("body") == "records"
        read = [record.value async for record in client.reader("t", follow=False)]
        assert read == [b"same " * 1000, noise]

    in_process(scenario)


def test_a_dedup_id_is_stored_once_whoever_sends_it() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness)
        client = await harness.client()
        first = producer.send(b"a", dedup_id="id 1")
        other = producer.send(b"b", dedup_id="id 2")
        again = producer.send(b"a", dedup_id="id 1")
        await producer.flush()
        assert first.result().offset == again.result().offset == 0
        assert (first.result().duplicate, again.result().duplicate) == (False, True)
        assert other.result().offset == 1
        harness.cluster.faults.lose_answers = 1
        async with client.producer("t") as second:
            repeated = await second.send_and_wait(b"b", dedup_id="id 2")
        assert (repeated.offset, repeated.duplicate) == (1, True)
        assert topic.partitions[0].values() == [b"a", b"b"]

    in_process(scenario)


def test_records_with_dedup_ids_are_sent_until_all_are_stored() -> None:
    """The leader may lose its followers between two of a batch."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness)
        harness.cluster.faults.unfinished = 2
        sent = [producer.send(value, dedup_id=value.decode()) for value in (b"a", b"b")]
        await producer.flush()
        assert [future.result().offset for future in sent] == [0, 1]
        assert topic.partitions[0].values() == [b"a", b"b"]

    in_process(scenario)


def test_options_that_make_no_sense() -> None:
    async def scenario(harness: Harness) -> None:
        client = await harness.client()
        for options in (
            {"compression": "gzip"},
            {"in_flight_max": 0},
            {"in_flight_max": 65},
            {"name": "n", "idempotent": False},
            {"batch_bytes_max": 0},
            {"batch_bytes_max": 2000, "buffer_bytes_max": 1000},
        ):
            with pytest.raises(ValueError):  # noqa: PT011
                client.producer("t", **options)  # type: ignore[arg-type]

    in_process(scenario)
