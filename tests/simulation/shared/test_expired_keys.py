"""Checks that the listings of Redis omit a key whose topic is still being deleted."""

import asyncio

import pytest

from tests.simulation.redis.harness import with_redis


@pytest.mark.parametrize("ttl_ms", [200, pytest.param(10_000, marks=pytest.mark.longer)])
@with_redis(sync_delay_s=lambda: 0.02)
async def test_no_node_lists_a_key_after_its_deadline(cluster, *, ttl_ms):
    """The longer time lets the stream be parked."""
    client = cluster.connect()
    for key in "kept", "gone":
        await client.call("XADD", key, 1, "f", "v")
    await asyncio.gather(client.call("PEXPIRE", "gone", ttl_ms), asyncio.sleep(ttl_ms / 1000))
    await asyncio.sleep(0.005)  # The deadline counts from the command's arrival.
    commands = ["KEYS", "*"], ["SCAN", 0], ["DBSIZE"]
    replies = [cluster.connect(n).send(*one) for n in cluster.nodes for one in commands]
    assert await asyncio.gather(*replies) == [[b"kept"], [b"0", [b"kept"]], 1] * 3
