"""Checks that damaged or outdated pages of a running replica never reach a client."""

import asyncio

import pytest

from node.store.replica.instance import head_name
from node.store.storage.checkpoints import CorruptCheckpoint
from tests.simulation.damage import instance_keys, instance_of, node_leading
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import stored_pages, until_parked


async def write(cluster, key="s", numbers=range(1, 6)):
    client = cluster.connect()
    for number in numbers:
        await client.call("XADD", key, number, "f", "v" * 100)


async def ids(cluster, key="s", node_id=1):
    entries = await cluster.connect(node_id).call("XRANGE", key, "-", "+")
    return [int(entry_id.split(b"-")[0]) for entry_id, _ in entries]


async def unload(cluster, key="s"):
    await until_parked(cluster)
    for broker in cluster.brokers():
        await stored_pages(broker, instance_of(broker, key)[0].group)
    for node in cluster.nodes.values():
        await node.stop()
    for node in cluster.nodes.values():
        node.start()
    await asyncio.sleep(1)
    return await node_leading(cluster, key)


def write_directly(node, rows):
    batch = node.engine.new_batch()
    for key, value in rows:
        batch.delete(key) if value is None else batch.put(key, value)
    node.engine.write(batch)


@pytest.mark.longer
@pytest.mark.parametrize(
    "fault", ["command", "row", pytest.param("missing", marks=pytest.mark.longer)]
)
@with_redis
async def test_a_damaged_record_is_repaired_from_another_replica(cluster, *, fault):
    await write(cluster)
    node = await unload(cluster)
    keys = instance_keys(node, "s", b"r" if fault == "row" else b"e")
    before = [node.engine.get(key) for key in keys]
    for key in keys[1::2]:
        if fault == "missing":
            write_directly(node, [(key, None)])
        else:
            node.engine.flip_bit(key, 0)
    assert await ids(cluster, node_id=node.node_id) == [1, 2, 3, 4, 5]
    assert [node.engine.get(key) for key in keys] == before


@pytest.mark.longer
@with_redis
async def test_a_block_that_stays_damaged_stops_one_replica(cluster):
    await write(cluster)
    node = await unload(cluster)
    node.engine.damage_block(instance_keys(node, "s", b"r")[2])
    await cluster.connect().send("XRANGE", "s", "-", "+")
    assert instance_of(node.broker, "s")[0].group.failure is not None
    assert await ids(cluster) == [1, 2, 3, 4, 5]


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [b"e", b"r"])
@with_redis(checkpoint_entries_max=5)
async def test_the_sender_of_a_catch_up_repairs_a_damaged_record(cluster, *, kind):
    await write(cluster)
    await write(cluster, numbers=range(6, 40))
    await unload(cluster)
    *senders, wiped = cluster.nodes.values()
    keys = instance_keys(wiped, "s", kind)
    intact = [wiped.engine.get(key) for key in keys]
    for at, sender in enumerate(senders):
        sender.engine.flip_bit(instance_keys(sender, "s", kind)[3 + at], 0)
    await wiped.crash(wipe=True)
    wiped.start()

    def copies():
        has_replica = (
            wiped.broker.catalog.topic_by_name("default/s") and instance_of(wiped.broker, "s")[0]
        )
        return instance_keys(wiped, "s", kind) if has_replica else []

    await cluster.until(lambda: len(copies()) == len(keys), "a catch-up")
    assert [wiped.engine.get(key) for key in copies()] == intact
    assert intact in [list(map(n.engine.get, instance_keys(n, "s", kind))) for n in senders]


@pytest.mark.longer
@with_redis
async def test_a_damaged_head_is_a_loss_of_durable_data(cluster):
    await write(cluster)
    node = await unload(cluster)
    host, number = instance_of(node.broker, "s")
    node.engine.flip_bit(host.group.snapshots.page_key(head_name(number)), 50)
    reading = asyncio.ensure_future(ids(cluster, node_id=node.node_id % 3 + 1))
    await cluster.until(lambda: cluster.failures, "the failure")
    assert all(isinstance(error, CorruptCheckpoint) for _, error in cluster.failures)
    await node.crash()
    cluster.failures.clear()
    assert await reading == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("is_loaded", [False, pytest.param(True, marks=pytest.mark.longer)])
@with_redis
async def test_a_forced_recovery_discards_the_rows_of_abandoned_entries(cluster, *, is_loaded):
    await write(cluster, numbers=[1, 2])
    survivor = await unload(cluster)
    other = cluster.nodes[survivor.node_id % 3 + 1]
    await survivor.stop()
    await asyncio.sleep(3)
    for number in (3, 4, 5):
        await cluster.connect(other.node_id).call("XADD", "s", number, "f", "lost")
    await asyncio.sleep(1)
    # A catch-up copies such rows, since they are written before the checkpoint that has them.
    keys = instance_keys(other, "s", b"e") + instance_keys(other, "s", b"r")
    write_directly(survivor, [(key, other.engine.get(key)) for key in keys])
    for node in cluster.nodes.values():
        if node.is_up:
            await node.crash()
    survivor.start()
    await asyncio.sleep(2)
    if is_loaded:
        host, number = instance_of(survivor.broker, "s")
        host.store.instance(number)
    for group in survivor.broker.cluster.groups():
        group.go_on_alone()
    await asyncio.sleep(2)
    assert await ids(cluster, node_id=survivor.node_id) == [1, 2]
    assert len(instance_keys(survivor, "s", b"e")) == 2
    assert len(instance_keys(survivor, "s", b"r")) == 2
