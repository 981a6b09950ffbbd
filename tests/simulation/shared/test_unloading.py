"""Checks that a replica keeps few of the instances that nothing uses."""

import pytest

from node.store.metadata.shared import apply
from node.store.replica import instance, shared_store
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
        loaded_max = 2 * shared_store.SPARE_INSTANCES + shared_store.LOADS_PER_CHECKPOINT
        assert shared_replicas(cluster)[0].store.loaded_count <= loaded_max

    with_redis.run(scenario, nodes=1)
