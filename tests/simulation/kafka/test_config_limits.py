"""Tests the topic configs that limit timestamps, decompressed records and the compaction lag."""

import asyncio
import gzip

import pytest

from node.base.records.kafka_codecs import KafkaCodec
from node.protocols.kafka.batches.batch_format import KafkaBatchHeader, framed
from tests.fuzz.kafka import plain_records
from tests.simulation.kafka.admin import SET, alter
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import (
    TOPIC,
    batch_of,
    fetch,
    produce,
    values_in,
)


@with_kafka(nodes=1).extend
async def with_topic(cluster):
    await cluster.create_topic(f"default/{TOPIC}", partitions=1, replication_factor=1)
    yield cluster, cluster.connect(1)


def compressed(records):
    times_ms = [one[0] for one in records]
    count = len(records)
    header = KafkaBatchHeader(
        KafkaCodec.GZIP, count - 1, times_ms[0], max(times_ms), record_count=count
    )
    return framed(0, header, gzip.compress(plain_records(records)))


@with_topic
async def test_a_batch_beyond_a_limit_is_refused(cluster, client):
    async def send(shift_ms, value=b"v"):
        now_ms = cluster.nodes[1].clock.wall_ms()
        return await produce(
            client, compressed([(now_ms, None, b"v", []), (now_ms + shift_ms, None, value, [])])
        )

    assert await send(10**9) == 0
    await alter(client, ("message.timestamp.difference.max.ms", SET, "60000"))
    await alter(client, ("message.timestamp.after.max.ms", SET, "5000"))
    await alter(client, ("max.decompressed.message.bytes", SET, "1000"))
    assert await send(-61_000) == await send(6_000) == "INVALID_TIMESTAMP"
    assert await send(0, bytes(1_001)) == "INVALID_RECORD"
    assert [await send(-59_000), await send(4_000, bytes(900))] == [2, 4]
    await alter(client, ("message.timestamp.type", SET, "LogAppendTime"))
    assert await send(10**9) == 6


@pytest.mark.longer
@with_topic
async def test_the_maximum_lag_ends_the_pause_between_compactions(cluster, client):
    count = 40_000  # Compaction pauses for a millisecond per record.
    await alter(client, ("cleanup.policy", SET, "compact"))
    for first in range(0, count, 5_000):
        await produce(client, compressed([(1, b"%d" % (first + n), b"", []) for n in range(5_000)]))
    await asyncio.sleep(10)
    await produce(client, batch_of(b"old", b"new", key=b"k"))
    await asyncio.sleep(10)
    assert values_in((await fetch(client, count))[0]) == {count: b"old", count + 1: b"new"}
    await alter(client, ("max.compaction.lag.ms", SET, "1000"))
    await asyncio.sleep(10)
    assert values_in((await fetch(client, count))[0]) == {count + 1: b"new"}
