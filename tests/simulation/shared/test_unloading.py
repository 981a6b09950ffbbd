"""Checks that a replica keeps few of the instances that nothing uses."""

import asyncio

import pytest

from node.store.metadata import instances
from node.store.metadata.shared import apply
from node.store.replica import instance, instance_cache
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import restart_all, shared_replicas, until_parked

KEYS = [f"s{number}" for number in range(12)]


@pytest.mark.parametrize("command", [("XLEN",), ("XADD", "*", "f", "v")])
def test_instances_with_large_segments_are_unloaded(monkeypatch, command):
    """Reads cause no checkpoint, and writes may visit any number of instances in a minute."""
    monkeypatch.setattr(instance, "_INLINE_BYTES_MAX", 0)
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)

    async def scenario(cluster):
        client = cluster.connect()
        for key in KEYS:
            await client.call("XADD", key, "*", "f", "v")
        await until_parked(cluster)
        (local,) = shared_replicas(cluster)
        await cluster.brokers()[0].cluster.checkpoint(local.group, lambda: None)
        await restart_all(cluster)
        client = cluster.connect()
        for key in KEYS:
            assert await client.call(command[0], key, *command[1:])
            await until_parked(cluster)
        loaded_max = 2 * instance_cache.SPARE_INSTANCES + instance_cache.LOADS_PER_CHECKPOINT
        assert shared_replicas(cluster)[0].store.cache.loaded_count <= loaded_max

    with_redis.run(scenario, nodes=1)


@with_redis(nodes=1, broker={"instance_cache_bytes": 60_000})
async def test_a_stream_in_regular_use_stays_loaded_through_a_flood(cluster, *, monkeypatch):
    monkeypatch.setattr(instances, "IDLE_S", 5.0)
    client = cluster.connect()
    (broker,) = cluster.brokers()
    for key in KEYS:
        await client.call("XADD", key, "*", "f", "v")
    await client.call("XLEN", KEYS[0])
    (regular,) = broker.replicas.instances.values()
    for _ in range(4):
        for key in KEYS:
            await client.call("XLEN", key)
        await asyncio.sleep(3)
        assert regular.group.failure is None
        sizes = [local.store.memory_bytes() for local in broker.replicas.instances.values()]
        assert 30_000 < sum(sizes) <= 60_000
    await until_parked(cluster)
    assert broker.instance_budget.reserved_bytes == 0


@with_redis(nodes=1)
async def test_a_replica_keeps_what_it_has_read_again_within_the_budget(cluster, *, monkeypatch):
    async def read_all():
        for number in broker.catalog.shared.numbers(0):
            host.store.cache.load(number)
        await broker.cluster.checkpoint(host.group, lambda: None)
        host.store.cache.unload_unused()
        return host.store.cache.loaded_count

    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    monkeypatch.setattr(instance_cache, "REUSE_MS", 60_000)
    monkeypatch.setattr(instance_cache, "SPARE_INSTANCES", 0)
    monkeypatch.setattr(instance_cache, "LOADS_PER_CHECKPOINT", 1_000)
    for key in KEYS:
        await cluster.connect().call("XADD", key, "*", "f", "v")
    (broker,) = cluster.brokers()
    (host,) = shared_replicas(cluster)
    assert [await read_all(), await read_all()] == [0, len(KEYS)]
    broker.instance_budget.bytes_max = host.store.cache.memory_bytes() // 2
    assert await read_all() == len(KEYS) // 2
