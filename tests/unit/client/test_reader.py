"""The reader passes over gaps and damaged batches, which the scripted server places exactly."""

from __future__ import annotations

import pytest

import quorumq
from quorumq import errors
from quorumq.records import zstd_compressed
from quorumq.v1 import records_pb2
from tests.client_harness.backends import Harness, in_process
from tests.client_harness.model import Topic


async def _filled(
    harness: Harness, counts: list[int], *, compression: str | None = None, batch: int = 10
) -> tuple[Topic, quorumq.Client]:
    """A topic with so many records by partition, `batch` in each batch."""
    topic = harness.cluster.create("t", len(counts))
    client = await harness.client()
    async with client.producer("t", compression=compression) as producer:
        for partition, count in enumerate(counts):
            for number in range(count):
                producer.send(b"%d" % number, key=b"k", partition=partition)
                if number % batch == batch - 1:
                    await producer.flush()
    return topic, client


def _values(records: list[quorumq.Record]) -> list[int]:
    return [int(record.value or b"") for record in records]


async def _read(client: quorumq.Client, **options: object) -> list[quorumq.Record]:
    reader = client.reader("t", follow=False, **options)  # type: ignore[arg-type]
    async with reader:
        return [record async for record in reader]


async def _read_into(read: list[tuple[int, int]], reader: quorumq.Reader) -> None:
    async for record in reader:
        read.append((record.partition, record.offset))


def test_offsets_have_gaps_where_records_are_gone() -> None:
    async def scenario(harness: Harness) -> None:
        topic, client = await _filled(harness, [40], compression="zstd")
        topic.partitions[0].trim(10, gone=[12, 13, 19, 25])
        expected = [n for n in range(10, 40) if n not in (12, 13, 19, 25)]
        read = await _read(client)
        assert [record.offset for record in read] == _values(read) == expected
        inside = await _read(client, start=12)
        assert [record.offset for record in inside] == expected[2:]
        reader = client.reader("t", max_records=2)
        assert [record.offset async for record in reader] == [10, 11]
        assert reader.position(0) == 14

    in_process(scenario)


def test_a_whole_batch_that_is_gone_is_passed_over() -> None:
    async def scenario(harness: Harness) -> None:
        topic, client = await _filled(harness, [30])
        topic.partitions[0].trim(0, gone=range(10, 20))
        reader = client.reader("t", follow=False)
        assert [r.offset async for r in reader] == [*range(10), *range(20, 30)]
        assert reader.position(0) == 30

    in_process(scenario)


@pytest.mark.parametrize(
    "bent_bytes", [b"no zstd", zstd_compressed(b"\x0a" * 99)], ids=["frame", "list"]
)
def test_a_bent_batch_is_told_and_passed_over(bent_bytes: bytes) -> None:
    async def scenario(harness: Harness) -> None:
        topic, client = await _filled(harness, [30, 30], compression="zstd")
        bent = topic.partitions[0].batches[1].batch
        bent.CopyFrom(
            records_pb2.RecordBatch(
                record_count=10,
                codec=records_pb2.CODEC_ZSTD,
                compressed=bent_bytes,
                uncompressed_bytes=99,
            )
        )
        for start in (0, 15):  # the second one begins inside it
            reader = client.reader("t", start={0: start}, follow=False)
            read: list[tuple[int, int]] = []
            with pytest.raises(
                errors.Corrupt, match=f"partition 0, offsets {max(start, 10)} to 19"
            ):
                await _read_into(read, reader)
            await _read_into(read, reader)
            expected = [(0, n) for n in range(start, 30) if not 10 <= n < 20]
            assert sorted(read) == [*expected, *((1, n) for n in range(30))]

    in_process(scenario)
