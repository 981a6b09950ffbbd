"""Checks that every replica frees and accounts for the space of its instances."""

import asyncio

import pytest

from tests.simulation.damage import instance_keys, instance_of
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import restart_all, shared_replicas, stored_pages, until_parked

VALUE = "v" * 2_000


def command_bytes(node, key):
    return sum(len(node.engine.get(one)) for one in instance_keys(node, key, b"e"))


@pytest.mark.longer
@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.longer)])
@with_redis
async def test_deleted_entries_are_swept_although_their_stream_is_parked(cluster, *, restarts):
    client = cluster.connect()
    for number in range(1, 5):
        await client.call("XADD", "s", number, "f", VALUE)
    await client.multi(*(["XADD", "s", number, "f", VALUE] for number in range(5, 9)))
    await client.call("XADD", "s", 9, "f", VALUE)
    assert await client.call("XDEL", "s", 2, 3, 5, 6, 7) == 5
    if restarts:
        await restart_all(cluster)
    await until_parked(cluster)
    await cluster.until(
        lambda: all(command_bytes(n, "s") < 5 * len(VALUE) for n in cluster.nodes.values()),
        "a sweep",
    )
    await asyncio.sleep(1)
    for broker in cluster.brokers():
        names = await stored_pages(broker, instance_of(broker, "s")[0].group)
        assert not any(name.startswith(b"x") for name in names)
    await restart_all(cluster)
    entries = await cluster.connect().call("XRANGE", "s", "-", "+")
    assert entries == [[b"%d-0" % n, [b"f", VALUE.encode()]] for n in (1, 4, 8, 9)]


@with_redis(nodes=1)
async def test_the_size_of_the_instances_follows_appends_trims_restarts_and_deletions(cluster):
    def records():
        size = sum(one.group.snapshots.usage.live_bytes() for one in shared_replicas(cluster))
        return size / len(VALUE)

    async def save():
        for local in shared_replicas(cluster):
            await stored_pages(cluster.brokers()[0], local.group)

    client, keys = cluster.connect(), [f"s{n}" for n in range(6)]
    for key in keys:
        for number in range(1, 11):
            await client.call("XADD", key, number, "f", VALUE)
    assert 60 <= records() < 70
    await until_parked(cluster)
    await save()
    await restart_all(cluster)
    await asyncio.sleep(1)
    assert 60 <= records() < 70
    client = cluster.connect()
    for key in keys:
        await client.call("XTRIM", key, "MAXLEN", 5)
    assert 30 <= records() < 40
    await client.call("DEL", *keys)
    await cluster.until(lambda: not records(), "deleted instances")
    await save()
    assert not records()
