"""Leaders offload what exceeds the local retention, and only into a store that all nodes share."""

import asyncio
from random import Random
from unittest.mock import patch

import pytest

from node.log.tiering import led, names, service, uploader
from node.log.tiering.status import KEEPS_ALL_RECORDS
from node.store.replica import offloads
from quorumq import QuorumqError
from tests.simulation.cluster import SimCluster
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.remote_store import SimRemoteStore, StoreFaults
from tests.simulation.tiering.duty_harness import (
    LATE_S,
    LOCAL_BYTES,
    VALUE_BYTES,
    Scene,
    short_periods,
    small_segments,
    with_tiering,
)
from tests.tiers import tiered

pytestmark = pytest.mark.longer


@with_tiering(nodes=1)
async def test_the_excess_is_offloaded_and_an_idle_node_sends_no_requests_between_claims(scene):
    await scene.create()
    await scene.send(5)
    await asyncio.sleep(11)
    assert not scene.store.objects
    await scene.send(25)
    await scene.offloaded()
    assert scene.newest()[0].local_bytes() > LOCAL_BYTES / 2
    assert scene.stored() == scene.used() != []
    assert await scene.read() == scene.sent
    await asyncio.sleep(LATE_S + 30)
    before = scene.store.requests.copy()
    await asyncio.sleep(3 * LATE_S)
    assert scene.store.requests == before


def test_a_busy_partition_fills_its_objects_and_is_followed_closely():
    async def scenario(scene):
        await scene.create()
        await scene.send(12)
        await scene.offloaded()
        before = len(scene.used())
        for _ in range(40):
            await scene.send(1)
            await asyncio.sleep(0.5)
            assert scene.newest()[0].local_bytes() <= LOCAL_BYTES + 5 * VALUE_BYTES
        assert len(scene.used()) - before <= 12

    with patch.object(uploader, "_BULK_BYTES", 1_500):
        with_tiering.run(scenario, nodes=1)


@with_tiering(nodes=1)
async def test_records_are_offloaded_by_age_until_tiering_is_turned_off(scene):
    await scene.create(local_retention_bytes=0, local_retention_ms=20_000)
    await scene.send(10)
    await asyncio.sleep(18)
    assert not scene.stored()
    await scene.until(lambda: scene.newest()[0].machine.local_offset == 9, "all but the last")
    await asyncio.sleep(11)  # The catalog edits that follow an upload cause two more checks.
    with patch.object(uploader, "due_segment", wraps=uploader.due_segment) as search:
        await asyncio.sleep(11)
    assert not search.called  # Time alone never makes the last batch due.
    await scene.client.admin.alter_topic("t", reset=["local_retention_ms"])
    await scene.send(10)
    await asyncio.sleep(40)
    assert scene.newest()[0].machine.local_offset == 9
    assert await scene.read() == scene.sent


@pytest.mark.parametrize("limit", ["local_retention_ms", "local_retention_bytes"])
def test_a_slow_partition_writes_few_objects_and_offloads_all_in_the_end(limit, monkeypatch):
    async def scenario(scene):
        with patch.multiple(offloads, SEGMENT_BYTES=16 << 20):
            await scene.create(**{"local_retention_bytes": 0, limit: 1})
            for _ in range(40):
                await scene.client.send("t", b"x")
                await asyncio.sleep(1)
            assert len(scene.stored()) == 3
            await scene.until(lambda: scene.newest()[0].machine.local_offset == 39, "the rest")
            assert len(scene.stored()) == 4

    monkeypatch.setattr(led, "SMALL_OBJECT_INTERVAL_S", 60.0)
    with_tiering.run(scenario, nodes=1)


@with_tiering(nodes=1)
async def test_many_partitions_write_no_name_twice_in_a_second(scene):
    await scene.create(partitions=6)
    for is_down in (False, True):
        scene.store.is_down = is_down
        for partition in range(6):
            await scene.send(10, partition=partition)
        await asyncio.sleep(6)
        scene.store.heal()
        await scene.offloaded()
    assert not scene.store.throttled


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_in_use", [False, True])
@with_tiering
async def test_a_node_without_the_store_makes_no_other_rewrite_its_probe(scene, *, is_in_use):
    await scene.create()
    if is_in_use:
        await scene.send(20)
        await scene.offloaded()
    await scene.restart(scene.follower_node(), None)
    await scene.send(20)
    await scene.reports("cannot read a new object")
    with patch.object(scene.store, "put", wraps=scene.store.put) as put:
        await asyncio.sleep(20)
    assert not [call for call in put.call_args_list if "/probes/" in call.args[0]]


@with_tiering(nodes=1)
async def test_an_upload_that_outlasts_tiering_does_not_keep_a_topic_from_being_compacted(scene):
    put, is_held, may_end = scene.store.put, asyncio.Event(), asyncio.Event()

    async def slow(name, data):
        if names.upload_of(name):
            is_held.set()
            await may_end.wait()
        await put(name, data)

    scene.store.put = slow
    await scene.create()
    await scene.send(20, key=b"k")
    await is_held.wait()
    await scene.client.admin.alter_topic(
        "t", reset=["local_retention_bytes"], compaction=True, allow_data_loss=True
    )
    may_end.set()
    await asyncio.sleep(1)
    assert scene.newest()[0].machine.local_offset == 0
    await scene.collected()
    await scene.reports("")


@with_tiering(nodes=1)
async def test_nothing_is_uploaded_that_retention_is_about_to_delete(scene):
    await scene.create(retention_bytes=1 << 20, local_retention_bytes=1 << 20)
    for _ in range(3):
        await scene.client.send("t", scene.cluster.random.randbytes(600_000))
    await scene.until(lambda: scene.newest()[0].machine.first_offset, "a trim")
    assert not scene.store.requests["put"]


@with_tiering(nodes=1)
async def test_partitions_take_turns_with_a_bounded_number_of_uploads(scene):
    await scene.create(partitions=2, local_retention_bytes=0)
    await scene.send(100, partition=0)
    await scene.send(16, partition=1)
    scene.store.faults, pending = StoreFaults(delay_s=(0.3, 0.3)), []
    put = scene.store.put

    async def counted(name, data):
        pending.append(name)
        peaks.append(sum(1 for one in pending if names.upload_of(one)))
        await put(name, data)
        pending.remove(name)

    scene.store.put, peaks = counted, []
    await scene.client.admin.alter_topic("t", local_retention_bytes=LOCAL_BYTES)
    await scene.until(lambda: scene.newest()[1].local_bytes() <= LOCAL_BYTES, "the small one")
    assert scene.newest()[0].machine.local_offset < 50
    running = scene.leader_node().broker.cluster.host.transfers.running()
    (transfer,) = (one for one in running if one.group_id == scene.group_ids[0])
    assert 0 < transfer.done_bytes < 80_000 < transfer.total_bytes < 120_000
    await scene.offloaded()
    assert max(peaks) == uploader.SEGMENTS_IN_MEMORY_MAX


@with_tiering(nodes=1)
async def test_uploads_keep_to_the_rate_limit(scene):
    await scene.create()
    await scene.client.admin.set_transfer_limit(100_000)
    for _ in range(30):
        await scene.client.send("t", scene.cluster.random.randbytes(20_000))
    await scene.until(lambda: scene.store.objects, "the marker")
    await asyncio.sleep(3)
    assert 240_000 < sum(map(len, scene.store.objects.values())) < 350_000
    await scene.offloaded(21_000)


async def upload_progress(scene):
    return (await scene.client.admin.get_cluster()).nodes[0].transfers.uploads


@with_tiering(nodes=1)
async def test_a_large_batch_shows_progress_under_a_low_limit(scene):
    await scene.create()
    await scene.client.admin.set_transfer_limit(100_000)
    for _ in range(2):
        await scene.client.send("t", scene.cluster.random.randbytes(600_000))
    await scene.until(lambda: scene.store.objects, "the marker")
    await asyncio.sleep(3)
    progress = await upload_progress(scene)
    assert progress.running_partitions == 1
    assert 200_000 < progress.done_bytes < 400_000


@with_tiering(nodes=1)
async def test_a_failed_upload_does_not_count_as_done(scene):
    await scene.create()
    await scene.send(30)
    await scene.offloaded()
    await asyncio.sleep(10)
    scene.store.is_down = True
    await scene.send(30)
    await scene.reports("sim://store")
    await asyncio.sleep(5)  # The puts of the first attempt are given up.
    progress = await upload_progress(scene)
    assert progress.done_bytes == 0 < progress.total_bytes


@pytest.mark.parametrize("fault", tiered(["hangs", "refused", "is_down"], longer=1))
@with_tiering(nodes=1)
async def test_records_stay_local_and_health_says_so_while_the_store_fails(scene, *, fault):
    await scene.create()
    setattr(scene.store, fault, {"put"} if fault == "refused" else True)
    await scene.send(30)
    await scene.reports("sim://store")
    await asyncio.sleep(40)
    assert scene.leader_node().broker.tiering.status().is_failing
    assert scene.store.requests.total() < 60
    assert await scene.read() == scene.sent
    assert scene.newest()[0].machine.local_offset == 0
    scene.store.heal()
    await scene.offloaded()
    await scene.reports("")
    assert await scene.read() == scene.sent


@with_tiering
async def test_a_partition_that_refuses_records_for_lack_of_room_still_offloads(scene):
    await scene.create(local_retention_bytes=0)
    await scene.send(30)
    for node in scene.cluster.nodes.values():
        node.disk.full = True
        node.broker.cluster.set_disk_full(True)
    # With room, the followers would take appends of any size.
    leader = scene.leader_node()
    for node in scene.cluster.nodes.values():
        if node is not leader:
            node.broker.cluster.space._room_bytes_min = node.engine.room_bytes * 3 // 2
    await scene.client.admin.alter_topic("t", local_retention_bytes=LOCAL_BYTES)
    replicas = scene.cluster.replicas(scene.group_ids[0])
    await scene.until(lambda: all(one.store.local_bytes() <= LOCAL_BYTES for one in replicas), "")


@pytest.mark.parametrize("kind", tiered(["copied", "unshared", "missing"], longer=1))
@with_tiering
async def test_no_record_leaves_the_disks_while_a_replica_has_another_store(scene, *, kind):
    await scene.create()
    other = None if kind == "missing" else SimRemoteStore(Random(1), "sim://other")
    if kind == "copied":
        await scene.send(20)
        await scene.offloaded()
        other.objects = dict(scene.store.objects)
    node, boundary = scene.follower_node(), scene.newest()[0].machine.local_offset
    await scene.restart(node, other)
    await scene.send(20)
    await scene.reports(f"node {node.node_id} cannot read a new object")
    assert scene.newest()[0].machine.local_offset == boundary
    await scene.restart(node, scene.store)
    await scene.offloaded()
    await scene.reports("")
    await scene.collected()
    assert await scene.read() == scene.sent


@with_tiering(nodes=1)
async def test_a_single_node_notices_that_its_store_is_not_the_former_one(scene):
    await scene.create()
    await scene.send(20)
    await scene.offloaded()
    node, boundary = scene.leader_node(), scene.newest()[0].machine.local_offset
    await scene.restart(node, None)
    await scene.reports("the setting remote_store is missing")
    await scene.restart(node, unmounted := SimRemoteStore(Random(1), "sim://empty"))
    await scene.reports("is not mounted")
    with pytest.raises(QuorumqError, match="is not mounted") as raised:
        await scene.read()
    assert raised.value.reason == "REMOTE_UNAVAILABLE"
    assert not node.broker.tiering.status().damaged_objects
    await scene.send(20)
    await asyncio.sleep(15)
    assert (scene.newest()[0].machine.local_offset, unmounted.objects) == (boundary, {})
    unmounted.objects.update(scene.store.objects)
    await scene.offloaded()
    await scene.reports("")
    assert await scene.read() == scene.sent


@pytest.mark.parametrize("harm", tiered(["lose", "damage"]))
@with_tiering(nodes=1)
async def test_health_names_a_damaged_object_until_it_is_back_or_purged(scene, *, harm, caplog):
    await scene.create()
    await scene.send(30)
    await scene.offloaded()
    for remedy, name in zip(("put back", "purge"), scene.used(), strict=False):
        scene.leader_node().broker.remote_cache.clear()
        intact = scene.store.objects[name]
        scene.store.lose(name) if harm == "lose" else scene.store.damage(name, 0)
        with pytest.raises(QuorumqError, match=name):
            await scene.read()
        await scene.reports(name)
        assert f"partition 0 of default/t: the remote object {name}" in caplog.text
        if remedy == "purge":
            await scene.client.admin.delete_records("t", {0: 20})
        else:
            scene.store.objects[name] = intact
        await scene.reports("")


@with_tiering(nodes=1)
async def test_names_and_errors_have_only_the_public_cluster_id(scene, *, caplog):
    await scene.create()
    await scene.send(12)
    await scene.offloaded()
    public = (await scene.client.admin.get_cluster()).cluster_id
    assert f"{public}/marker" in scene.store.objects
    assert {name.partition("/")[0] for name in scene.store.objects} == {public}
    scene.store.lose(name := scene.used()[0])
    with pytest.raises(QuorumqError, match=name) as raised:
        await scene.read()
    await scene.reports(name)
    texts = str(raised.value), *await scene.health(), caplog.text
    assert scene.cluster.brokers()[0].catalog.cluster_id not in "".join(texts)


def test_an_object_that_is_put_back_during_an_outage_is_noticed_without_a_reader():
    async def scenario(scene):
        await scene.create()
        await scene.send(12)
        await scene.offloaded()
        intact = scene.store.lose(name := scene.used()[0])
        with pytest.raises(QuorumqError, match=name):
            await scene.read()
        scene.store.is_down = True
        await asyncio.sleep(3)
        scene.store.objects[name] = intact
        scene.store.heal()
        await scene.reports("")

    with patch.object(service, "RECHECK_DAMAGE_S", 2.0):
        with_tiering.run(scenario, nodes=1)


@pytest.mark.exhaustive
@with_tiering(nodes=1)
async def test_one_check_notices_any_number_of_objects_that_were_put_back(scene):
    await scene.create()
    await scene.send(200)
    await scene.offloaded()
    intact = {name: scene.store.lose(name) for name in scene.used()}
    for offset in range(0, 180, 4):
        with pytest.raises(QuorumqError, match="is missing"):
            await scene.client.admin.get_record("t", 0, offset)
    assert len(scene.leader_node().broker.tiering.status().damaged_objects) > 32
    scene.store.objects.update(intact)
    await scene.reports("")


@pytest.mark.parametrize("has_store", [True, False])
def test_a_standby_offloads_by_itself_or_keeps_everything(has_store):
    stores = [SimRemoteStore(Random(1))] * 2 if has_store else [SimRemoteStore(Random(1)), False]

    async def scenario(source, standby):
        original, copy = (
            Scene(source.cluster, source.client),
            Scene(standby.cluster, standby.client),
        )
        await original.create()
        await original.send(20)
        await original.offloaded()
        await standby.mirror()
        await standby.caught_up()
        await original.send(20)
        await standby.caught_up()
        if has_store:
            copy.follow()
            await copy.offloaded()
            assert copy.stored() == copy.used() != []
        else:
            await asyncio.sleep(6)
            problems, warnings = await copy.health()
            assert (problems, KEEPS_ALL_RECORDS in warnings) == ("", True)
        assert await copy.read() == original.sent

    def cluster(random, nodes):
        return SimCluster(random, nodes=nodes, remote_store=stores.pop(0))

    with short_periods(), small_segments():
        two_sites.run(scenario, nodes=1, kind=cluster)
