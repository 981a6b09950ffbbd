"""Tests Kafka's fetches and Redis's commands on offloaded records."""

import asyncio

import pytest

from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.offsets import offset_at
from tests.simulation.kafka.records import fetch, values_in
from tests.simulation.redis.harness import ErrorReply, RedisCluster
from tests.simulation.remote_store import StoreFaults
from tests.simulation.tiering.history import now, offload, restart, send, value, with_history

pytestmark = pytest.mark.longer


@with_history(kind=KafkaCluster)
async def test_a_fetch_reads_many_offloaded_partitions(cluster, client):
    await client.admin.create_topic("orders", partitions=6)
    for partition in range(6):
        stamp = {"timestamp_ms": lambda n: 5_000 - abs(n - 7)}
        await send(client, range(15), "orders", partition=partition, **stamp)
        await offload(cluster, "orders", partition)
    kafka, received = cluster.connect(), [[] for _ in range(6)]
    async with asyncio.timeout(5):
        while sum(map(len, received)) < 6 * 15:
            answers = await fetch(kafka, *map(len, received))
            for own, answer in zip(received, answers, strict=True):
                own += map(int, values_in(answer).values())
    assert received == [list(range(15))] * 6
    assert await offset_at(kafka, -3) == (7, 5_000)
    assert await offset_at(kafka, 4_998) == (5, 4_998)


@with_history(kind=KafkaCluster)
async def test_a_slow_store_does_not_delay_the_live_partitions_of_a_fetch(cluster, client):
    await client.admin.create_topic("orders", partitions=2)
    await send(client, range(15), "orders", partition=0)
    await offload(cluster, "orders")
    kafka, cluster.remote.faults = cluster.connect(), StoreFaults(delay_s=(1, 1))
    waiting = asyncio.create_task(fetch(kafka, 0, 0, max_wait_ms=30_000))
    await asyncio.sleep(0.1)
    began = now()
    await send(client, [1], "orders", partition=1)
    for answers in (await waiting, await fetch(kafka, 0, 0)):
        assert list(map(values_in, answers)) == [{}, {0: value(1)}]
    assert now() - began < 0.1
    history, _ = await fetch(kafka, 0, 1, max_wait_ms=30_000)
    assert values_in(history)[0] == value(0)
    cluster.remote.is_down, cluster.remote.faults = True, StoreFaults()
    assert list(map(values_in, await fetch(kafka, 10, 1))) == ["KAFKA_STORAGE_ERROR", {}]
    assert (await offset_at(kafka, -2))[0] == 0


async def stream(cluster, client):
    await client.admin.create_topic("t")
    redis = cluster.connect()
    for number in range(1, 61):
        await redis.call("XADD", "t", f"{number}-0", "v", value(number))
    await offload(cluster)
    await restart(cluster)
    return cluster.connect()


def ids(entries):
    assert all(int(fields[1]) == int(entry_id[:-2]) for entry_id, fields in entries)
    return [int(entry_id[:-2]) for entry_id, _ in entries]


@pytest.mark.exhaustive
@with_history(kind=RedisCluster)
async def test_redis_commands_reach_offloaded_entries(cluster, client):
    call, kept = (await stream(cluster, client)).call, [n for n in range(5, 61) if n % 20]
    assert await call("XDEL", "t", "20-0", "40-0", "60-0") == 3
    assert await call("XTRIM", "t", "MINID", 5) == 4
    assert ids(await call("XRANGE", "t", "-", "+")) == kept
    assert ids(await call("XREVRANGE", "t", "+", "-")) == kept[::-1]
    assert ids(await call("XRANGE", "t", 18, 50, "COUNT", 4)) == [18, 19, 21, 22]
    assert ids((await call("XREAD", "STREAMS", "t", 9))[0][1]) == kept[5:]
    info = await call("XINFO", "STREAM", "t")
    assert ids([info[info.index(b"first-entry") + 1]]) == [5]
    await call("XGROUP", "CREATE", "t", "g", 9)
    reading = "XREADGROUP", "GROUP", "g", "a", "COUNT", 100, "STREAMS", "t"
    assert ids((await call(*reading, ">"))[0][1]) == kept[5:]
    assert ids((await call(*reading, 0))[0][1]) == kept[5:]
    assert ids(await call("XCLAIM", "t", "g", "b", 0, "12-0", "50-0")) == [12, 50]
    assert ids(await call("XCLAIM", "t", "g", "b", 0, "6-0", "FORCE")) == [6]
    assert ids((await call("XAUTOCLAIM", "t", "g", "c", 0, 30))[1]) == kept[24:]
    assert len(await call("XINFO", "GROUPS", "t")) == 1
    assert await call("XTRIM", "t", "MAXLEN", 30) == len(kept) - 30
    assert ids(await call("XRANGE", "t", "-", "+")) == kept[-30:]


@with_history(kind=RedisCluster)
async def test_redis_serves_recent_entries_during_an_outage_and_loses_no_old_one(cluster, client):
    call = (await stream(cluster, client)).call
    await call("XGROUP", "CREATE", "t", "old", 0)
    await call("XGROUP", "CREATE", "t", "new", "$")
    await restart(cluster)
    call, cluster.remote.is_down = cluster.connect().call, True
    for number in range(61, 71):
        await call("XADD", "t", "MINID", "~", 30, f"{number}-0", "v", value(number))
    assert await call("XLEN", "t") == 70
    assert ids((await call("XREAD", "STREAMS", "t", 61))[0][1]) == list(range(62, 71))
    reading = "a", "COUNT", 100, "NOACK", "STREAMS", "t", ">"
    assert ids((await call("XREADGROUP", "GROUP", "new", *reading))[0][1])[0] == 61
    for command in (("XRANGE", "t", "-", "+"), ("XREADGROUP", "GROUP", "old", *reading)):
        with pytest.raises(ErrorReply, match="remote store"):
            await call(*command)
    cluster.remote.heal()
    assert ids((await call("XREADGROUP", "GROUP", "old", *reading))[0][1]) == list(range(1, 71))
