"""Unused objects are deleted whatever was down at the time, and used ones never."""

import asyncio
from contextlib import suppress

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.work.steps import completed
from node.log.tiering import collector, names
from node.log.tiering.led import LedPartition
from node.store.objects.store import StoredFile
from node.store.storage import keys
from quorumq import QuorumqError
from tests.integration.backups import values
from tests.simulation.backup.harness import BackupScene
from tests.simulation.remote_store import StoreFaults
from tests.simulation.tiering.duty_harness import LATE_S, with_tiering

pytestmark = pytest.mark.longer


async def filled(scene, count=30, **settings):
    await scene.create(**settings)
    await scene.send(count)
    await scene.offloaded()
    return scene.used()


@pytest.mark.parametrize("cause", ["retention", "purge", "deletion"])
@with_tiering(nodes=1)
async def test_objects_go_with_their_records_after_an_outage_and_a_restart(scene, *, cause):
    admin, node = scene.client.admin, scene.cluster.nodes[1]
    await filled(scene)
    scene.store.objects[foreign := f"{scene.folder}{scene.group_ids[0]}/notes.txt"] = b""
    scene.store.is_down = True
    if cause == "retention":
        await admin.alter_topic("t", retention_ms=1_000, allow_data_loss=True)
    else:
        await (admin.delete_records("t") if cause == "purge" else admin.delete_topic("t"))
    await scene.until(lambda: not scene.used(), "the end of the records")
    await scene.reports("sim://store")
    await node.crash()
    node.start()
    await asyncio.sleep(LATE_S + 10)
    scene.store.heal()
    await scene.until(lambda: scene.stored() == [foreign], "deletes")
    await scene.reports("")


@with_tiering(nodes=1)
async def test_objects_behind_an_unacknowledged_record_go_when_they_become_holes(scene):
    client = scene.client
    await scene.create(retention_consumed=True)
    await client.admin.create_subscription("t", "q", kind="queue")
    await scene.send(40)
    await scene.offloaded()
    first, *others = scene.used()
    await client.pull("t", "q", 1, wait_ms=3_000, lease_ms=600_000)
    while pulled := await client.pull("t", "q", 20, wait_ms=3_000):
        await client.settle([one.receipt for one in pulled], "ack")
    await scene.until(lambda: scene.stored() == [first], "deletes")
    assert others


@with_tiering(nodes=1)
async def test_an_open_capture_keeps_the_objects_of_purged_records(scene):
    used = await filled(scene)
    local = scene.cluster.leader(scene.group_ids[0])
    release = local.store.hold_remote(object())
    await scene.client.admin.delete_records("t")
    await asyncio.sleep(20)
    assert scene.stored() == used
    release()
    await scene.until(lambda: not scene.stored(), "deletes")


@pytest.mark.parametrize("crashes", [False, True])
@with_tiering(nodes=1)
async def test_a_put_that_arrives_after_its_topic_is_gone_is_collected(scene, *, crashes):
    await filled(scene)
    put, late = scene.store.put, {}

    async def never_answered(name, data):
        if not names.upload_of(name):
            return await put(name, data)
        late[name] = data
        await asyncio.Event().wait()

    scene.store.put = never_answered
    await scene.send(10)
    await scene.until(lambda: late, "an upload")
    await scene.client.admin.delete_topic("t")
    if crashes:
        await scene.cluster.nodes[1].crash()
        scene.cluster.nodes[1].start()
    await scene.until(lambda: not scene.stored(), "deletes")
    for name, data in late.items():
        await put(name, data)
    await scene.until(lambda: not scene.stored(), "a second sweep")


@with_tiering(nodes=1)
async def test_a_leader_spares_what_may_still_commit(scene):
    used, node = await filled(scene), scene.leader_node()
    led = LedPartition(node.broker.replicas, scene.cluster.leader(scene.group_ids[0]))
    end, term = led.local.store.machine.local_offset, led.term

    def name(next_offset, term):
        return names.segment_name("c/2/", 0, names.Upload(next_offset, term), 7)

    spared = [name(end + 1, term), "c/2/x"]
    later = [name(end, term + 1), name(end + 1, term + 1)]
    unused = [name(end, term), name(end + 1, term - 1), f"{name(end, term)}.part-a_1"]
    assert completed(collector.unused_objects(led, [*used, *spared, *later, *unused])) == (
        unused,
        later,
    )


@pytest.mark.parametrize("is_cut_off", [True, False])
@with_tiering
async def test_only_a_confirmed_leader_reports_objects_of_later_terms(scene, *, is_cut_off):
    """For a leader that is cut off, the object may be its successor's."""
    await filled(scene)
    node, group_id = scene.leader_node(), scene.group_ids[0]
    upload = names.Upload(1, scene.cluster.leader(group_id).group.term + 50)
    name = names.segment_name(f"{scene.folder}{group_id}/", 0, upload, 7)
    await asyncio.sleep(5)
    files = scene.store.files

    async def listed_once(folder):
        if not names.group_of(folder):
            return await files(folder)
        scene.store.files = files
        found = await files(folder)
        if is_cut_off:
            scene.cluster.network.isolate(node.node_id, scene.cluster.nodes)
        return found | {name: StoredFile(0, 0.0)}

    deleted, delete = [], scene.store.delete
    scene.store.files = listed_once
    scene.store.delete = lambda one: deleted.append(one) or delete(one)
    node.broker.tiering._collector.request_sweep(group_id)
    await asyncio.sleep(15)
    assert scene.store.files == files
    assert name not in deleted
    assert (name in node.broker.tiering.status().ownership_problem) != is_cut_off


@with_tiering(nodes=1)
async def test_a_salvage_without_the_catalog_keeps_the_objects_of_unknown_groups(scene):
    node = scene.cluster.nodes[1]
    await scene.client.admin.create_topic("empty")
    used = await filled(scene)
    # It stands for a partition that only another damaged node has.
    other = names.segment_name(f"{scene.folder}{scene.group_ids[0] - 1}/", 0, names.Upload(1, 1), 7)
    scene.store.objects[other] = b""
    await node.stop()
    batch = node.engine.new_batch()
    batch.delete_range(*keys.group_bounds(CONTROLLER_GROUP_ID))
    node.engine.write(batch)
    assert any("salvaged-" in finding for finding in await node.salvage())
    node.start()
    await scene.led()
    await scene.reports("does not own")
    await scene.client.admin.own_remote_store()
    await asyncio.sleep(LATE_S + 10)
    assert scene.stored() == sorted([*used, other])
    topic = f"salvaged-{scene.group_ids[0]}"
    assert await values(scene.client, topic) == scene.sent
    await scene.client.admin.delete_topic(topic)
    await scene.until(lambda: not scene.stored(), "deletes")


@with_tiering(nodes=1)
async def test_a_cluster_and_one_restored_from_its_backup_share_a_store(scene):
    used, backups = await filled(scene), BackupScene(scene.cluster, scene.client)
    await backups.create()
    async with with_tiering.start(scene.cluster.random, nodes=1, remote_store=scene.store) as other:
        await backups.restore(other.client)
        other.follow()
        assert other.group_ids == scene.group_ids
        await other.offloaded()
        await scene.client.admin.delete_topic("t")
        await scene.until(lambda: not scene.stored(), "deletes")
        await asyncio.sleep(LATE_S + 10)
        assert other.stored() == other.used() != used
        assert await other.read() == scene.sent


@with_tiering
async def test_a_forced_recovery_keeps_the_survivors_objects_and_collects_the_others(scene):
    cluster, used = scene.cluster, await filled(scene)
    await asyncio.sleep(1)
    survivor, kept = scene.follower_node(), list(scene.sent)
    await survivor.crash()
    await scene.send(20)
    await scene.offloaded()
    lost = [node for node in cluster.nodes.values() if node.is_up]
    for node in lost:
        await node.crash()
    survivor.start()
    await asyncio.sleep(35)
    admin, lost_ids = scene.client.admin, [node.node_id for node in lost]
    await admin.recover_partition("", lost_node_ids=lost_ids)
    for node_id in lost_ids:
        await admin.remove_node(node_id, force=True)
    await admin.recover_partition("t")
    await scene.reports("recovered by force")
    await admin.own_remote_store()
    await scene.until(lambda: scene.stored() == used, "deletes")
    assert await scene.read() == kept


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 41))
@with_tiering
async def test_a_faulty_store_during_leader_changes_and_purges(scene, *, seed):
    async def disturb(scene):
        cluster, random = scene.cluster, scene.cluster.random
        for _ in range(8):
            await scene.until(lambda: cluster.leader(scene.group_ids[0]), "a leader")
            node = scene.leader_node()
            if crashes := random.random() < 0.5:
                await node.crash()
            else:
                cluster.network.isolate(node.node_id, cluster.nodes)
            await asyncio.sleep(random.uniform(0.5, 4))
            node.start() if crashes else cluster.network.heal()
            await asyncio.sleep(random.uniform(2, 10))

    await scene.create()
    scene.store.faults = StoreFaults((0.01, 0.4), failure_rate=0.1, late_rate=0.08)
    disturbing = asyncio.ensure_future(disturb(scene))
    async with scene.client.producer("t") as producer:
        while not disturbing.done():
            scene.sent.append(scene.cluster.random.randbytes(1_000))
            await producer.send(scene.sent[-1])
            await asyncio.sleep(0.3)
            if len(scene.sent) % 50 == 0:
                with suppress(QuorumqError):
                    await scene.client.admin.delete_records("t", {0: len(scene.sent) - 40})
    await disturbing
    scene.store.heal()
    await scene.offloaded()
    await scene.collected()
    await scene.reports("")
    first = scene.newest()[0].machine.first_offset
    assert await scene.read() == scene.sent[first:]
