"""Tests that ids and deletions outlast failovers, clock jumps, upgrades, compaction and backups."""

import asyncio
from random import Random

import pytest

from cluster import features
from node.base.rpc.errors import RequestRefused
from tests.integration.backups import produce
from tests.simulation.backup.harness import with_backups
from tests.simulation.clocks.harness import DAY_MS, GRACE_S, move_clocks, restart
from tests.simulation.compaction.harness import with_compaction
from tests.simulation.entries.harness import Caller, assert_rising, group_of, leading
from tests.simulation.harness import simulated
from tests.simulation.old_state import upgrade


async def contents(redis, key="s"):
    info = await redis(f"XINFO STREAM {key}")
    return await redis(f"XRANGE {key} - +"), info


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [1, 2, 3])
@simulated(checkpoint_entries_max=10)
async def test_failovers_lose_and_repeat_nothing(cluster, *, seed):
    random = cluster.random
    await Caller(cluster)("XADD s 1 n first")
    expected = {b"1-0": b"first"}
    for round_ in range(4):
        await cluster.until(lambda: cluster.leader(group_of(cluster, "s")), "leader")
        node_id, local = leading(cluster, "s")
        redis, follower = Caller(cluster, node_id % 3 + 1), (node_id + 1) % 3 + 1
        reading = asyncio.ensure_future(redis("XREAD BLOCK 0 STREAMS s $"))
        await asyncio.sleep(0.1)
        names = [b"%d.%d" % (round_, n) for n in range(20)]
        doomed = list(expected)[-3:-1]
        deleting = asyncio.ensure_future(redis("XDEL s 0-1", *doomed))
        last = local.raft.last_index
        adding = asyncio.ensure_future(redis.pipeline([f"XADD s * n {n.decode()}" for n in names]))
        # The leader dies when a follower has the entries, and nobody has an answer yet.
        copy = cluster.nodes[follower].broker.replicas.get(local.raft.group_id)
        while copy.group.last_index < last + 2:  # noqa: ASYNC110
            await asyncio.sleep(0.00005)
        await cluster.nodes[node_id].crash()
        assert await deleting == len(doomed)
        ids = await adding
        assert (await reading)[b"s"][0][0] == ids[0]
        expected = {k: v for k, v in expected.items() if k not in doomed}
        expected.update(zip(ids, names, strict=True))
        for _ in range(random.choice([0, 30])):  # The dead node then needs a checkpoint.
            expected[await redis("XADD s * n more")] = b"more"
        cluster.nodes[node_id].start()
        await asyncio.sleep(5)
    assert_rising(list(expected))
    for node_id in cluster.nodes:
        entries = await Caller(cluster, node_id)("XRANGE s - +")
        assert [(one, fields[1]) for one, fields in entries] == list(expected.items())
    tables = [one.store.machine.entries for one in cluster.replicas(group_of(cluster, "s"))]
    assert len({(one.last_id, one.max_deleted_id) for one in tables}) == 1


async def jump_and_return(scene):
    """Stores a record a day ahead, and one after the correction."""
    await restart(scene.cluster, move_ms=DAY_MS)
    await produce(scene.client, "s", [b"ahead"])
    store = leading(scene.cluster, "s")[1].store
    before = store.clock.corrections
    move_clocks(scene.cluster, -DAY_MS)
    await asyncio.sleep(GRACE_S)
    await produce(scene.client, "s", [b"back"])
    await scene.cluster.until(lambda: store.clock.corrections > before, "correction")
    await produce(scene.client, "s", [b"corrected"])


async def assert_restored(scene):
    await scene.create()
    await scene.restore(scene.client, {"s": "copy"})
    redis = Caller(scene.cluster)
    assert await contents(redis, "copy") == await contents(redis)
    await redis("XADD copy * n 1")
    await produce(scene.client, "copy", [b"later"])
    assert_rising(await redis.ids("copy"))
    await scene.client.admin.delete_topic("copy")


@pytest.mark.longer
@with_backups
async def test_backups_keep_ids_and_deletions_through_a_time_correction(scene):
    await Caller(scene.cluster).pipeline([f"XADD s {n} n {n}" for n in (1, 2, 3)])
    await produce(scene.client, "s", [b"a", b"b"])
    await assert_restored(scene)
    early = await Caller(scene.cluster).ids("s")
    await jump_and_return(scene)
    redis = Caller(scene.cluster)
    await redis("XADD s IDMP p 1 * n 4")
    assert_rising(ids := await redis.ids("s"))
    assert (ids[:5], len(ids)) == (early, 9)
    await assert_restored(scene)
    assert await redis("XDEL s", ids[0], ids[2], ids[4], ids[-1]) == 4
    await assert_restored(scene)


@pytest.mark.longer
@with_backups(old_version=features.REDIS_STREAMS - 1)
async def test_records_from_before_the_upgrade_get_lasting_ids(scene):
    await scene.client.admin.create_topic("s")
    await produce(scene.client, "s", [b"a", b"b"])
    await jump_and_return(scene)
    assert (await scene.client.admin.get_entry("s", 0, 0))[1] == ""
    await upgrade(scene.cluster)
    await Caller(scene.cluster)("XADD s * n 1")
    assert_rising(ids := await Caller(scene.cluster).ids("s"))
    await jump_and_return(scene)
    assert_rising(later := await Caller(scene.cluster).ids("s"))
    assert (len(ids), later[:6]) == (6, ids)
    await assert_restored(scene)


@with_compaction(nodes=1)
async def test_compaction_keeps_the_ids_of_the_survivors(topic):
    redis, random = Caller(topic.cluster), Random(1)
    latest = {}
    for batch in range(50):
        keys = [random.randrange(30) for _ in range(4)]
        lines = [f"XADD t {batch + 1}-{n // 2} key {key}" for n, key in enumerate(keys)]
        ids = await redis.pipeline(lines)  # Every second one is refused.
        latest.update(zip(keys[::2], ids[::2], strict=True))
    with pytest.raises(RequestRefused, match="no field 'key'"):
        await redis("XADD t * value 1")
    machine = leading(topic.cluster, "t")[1].store.machine
    await topic.cluster.until(lambda: machine.count_records() == len(latest), "compaction")
    await asyncio.sleep(5)
    assert topic.cluster.brokers()[0].counters.compaction_reclaimed_bytes
    entries = await redis("XRANGE t - +")
    assert {int(fields[1]): one for one, fields in entries} == latest
    assert await redis("XREVRANGE t + -") == entries[::-1]
