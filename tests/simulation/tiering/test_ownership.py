"""Only the owner of a remote store changes it, and unused objects stay for the grace period."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.log.tiering import collector, names, ownership
from quorumq import QuorumqError
from tests.simulation.disk_copies import copy_of, started
from tests.simulation.tiering.duty_harness import Scene, with_tiering
from tests.tiers import tiered


async def grow(scene):
    await scene.send(15)
    await scene.offloaded()


async def fill(scene):
    await scene.create()
    await grow(scene)


async def renewed(scene):
    before = set(scene.store.objects)
    await scene.until(lambda: names.claims_in(scene.store.objects.keys() - before), "a claim")


@asynccontextmanager
async def beside(scene, copy):
    async with started(copy) as client:
        other = Scene(copy, client)
        other.group_ids, other.folder = scene.group_ids, scene.folder
        await other.led()
        yield other


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "nodes"),
    [("salvage", 1), ("files", 3), ("snapshot", 1), ("snapshot", 3)],
)
@with_tiering
async def test_a_copy_beside_the_original_reads_and_changes_nothing(scene, *, kind, nodes):
    await fill(scene)
    copy, sent = await copy_of(scene.cluster, kind), list(scene.sent)
    if kind == "snapshot":
        await grow(scene)
        await renewed(scene)
    stored = scene.stored()
    async with beside(scene, copy) as other:
        await other.reports(ownership.SUPERSEDED if kind == "snapshot" else ownership.COPIED)
        assert await other.read() == sent
        await other.send(15)
        await asyncio.sleep(6)
        await other.client.admin.delete_topic("t")
        await asyncio.sleep(15)
        assert scene.stored() == stored
        await grow(scene)
    assert (await scene.health())[0] == ""
    assert await scene.read() == scene.sent


@pytest.mark.longer
def test_a_copy_from_before_the_first_upload_changes_nothing(monkeypatch):
    monkeypatch.setattr(ownership, "_FIRST_RENEWAL_S", 600.0)  # as just after an election

    async def scenario(scene):
        await scene.create()
        copy = await copy_of(scene.cluster, "files")
        await grow(scene)
        await asyncio.sleep(1)
        stored = scene.stored()
        async with beside(scene, copy) as other:
            await other.send(30)
            await asyncio.sleep(15)
            assert scene.stored() == stored
            await other.reports(ownership.SUPERSEDED)
        assert await scene.read() == scene.sent

    with_tiering.run(scenario, nodes=1)


@pytest.mark.exhaustive
@with_tiering(nodes=1, remote_grace_ms=60_000)
async def test_a_snapshot_that_cannot_be_told_from_its_idle_original_stops_both(scene):
    await fill(scene)
    await renewed(scene)
    async with beside(scene, await copy_of(scene.cluster, "snapshot")) as other:
        await other.client.admin.delete_topic("t")
        await scene.reports(ownership.DISPUTED)
        await other.reports(ownership.DISPUTED)
        assert await scene.client.admin.own_remote_store()
        await asyncio.sleep(90)
        await grow(scene)
        await scene.collected()
    assert await scene.read() == scene.sent


@pytest.mark.longer
@pytest.mark.parametrize("later", ["records", "topic"])
@with_tiering(nodes=1)
async def test_an_object_of_a_later_state_stops_collection_until_an_operator_decides(
    scene, *, later
):
    await fill(scene)
    folder = f"{scene.folder}{scene.group_ids[0] + (50 if later == 'topic' else 0)}/"
    name = names.segment_name(folder, 0, names.Upload(20, 1), 7)
    await scene.store.put(name, b"")
    await scene.restart(scene.cluster.nodes[1], scene.store)
    await scene.reports(f"{name} is from a later state")
    stored = scene.stored()
    await scene.send(15)  # The partition grows past the object.
    await scene.client.admin.delete_records("t")
    await scene.restart(scene.cluster.nodes[1], scene.store)
    await asyncio.sleep(20)
    assert scene.stored() == stored
    assert await scene.client.admin.own_remote_store()
    assert (await scene.health())[0] == ""
    await scene.until(lambda: not scene.stored(), "deletes")


@pytest.mark.exhaustive
@with_tiering(nodes=1, remote_grace_ms=45_000)
async def test_a_snapshot_from_before_a_deletion_restores_whole_and_displaces_the_former_owner(
    scene,
):
    await fill(scene)
    copy, sent = await copy_of(scene.cluster, "snapshot"), list(scene.sent)
    await grow(scene)
    await scene.client.admin.delete_topic("t")
    await asyncio.sleep(25)
    async with beside(scene, copy) as other:
        await other.reports("does not own")
        scene.store.refused = {"put"}
        with pytest.raises(QuorumqError, match="put failed"):
            await other.client.admin.own_remote_store()
        scene.store.heal()
        assert await other.client.admin.own_remote_store()
        assert not await other.client.admin.own_remote_store()
        await scene.reports(ownership.SUPERSEDED)
        await grow(other)
        await other.collected()
        assert await other.read() == sent + other.sent
        assert (await other.health())[0] == ""


@pytest.mark.longer
@pytest.mark.parametrize("nodes", tiered([1, 3]))
@pytest.mark.parametrize("removal", ["delete_records", "delete_topic"])
@with_tiering(remote_grace_ms=60_000)
async def test_restarts_neither_shorten_nor_restart_the_grace_period(scene, *, removal, nodes):
    await fill(scene)
    used = set(scene.used())
    await getattr(scene.client.admin, removal)("t")
    for _ in range(3):
        await asyncio.sleep(19)
        for node in scene.cluster.nodes.values():
            await node.crash()
            node.start()
    assert used < set(scene.stored())
    await scene.until(lambda: not scene.stored(), "deletes", within_s=25)
    assert len(names.claims_in(scene.store.objects)) <= 3


@pytest.mark.exhaustive
@pytest.mark.parametrize("wipes", [True, False])
@with_tiering
async def test_replacing_or_moving_every_directory_in_turn_needs_no_operator(scene, *, wipes):
    await fill(scene)
    for node in scene.cluster.nodes.values():
        await node.crash(wipe=wipes)
        node.copies += 1
        node.start()
        await asyncio.sleep(3)
        await scene.reports("")
    await grow(scene)
    await scene.client.admin.delete_records("t")
    await scene.until(lambda: not scene.stored(), "deletes")
    assert not await scene.client.admin.own_remote_store()


@pytest.mark.longer
@pytest.mark.parametrize(("age_s", "kept_s"), [(0, 0), (30, 30), (100, 50)])
def test_by_default_a_deleted_topic_stays_as_long_as_it_had_existed(age_s, kept_s, monkeypatch):
    async def scenario(scene):
        await fill(scene)
        await asyncio.sleep(age_s)
        await grow(scene)
        used = set(scene.used())
        await scene.client.admin.delete_topic("t")
        await asyncio.sleep(kept_s)
        assert used <= set(scene.stored())
        await scene.until(lambda: not scene.stored(), "deletes", within_s=20)

    monkeypatch.setattr(collector, "DEFAULT_GRACE_MS", 50_000)
    with_tiering.run(scenario, nodes=1, remote_grace_ms=None)


@pytest.mark.longer
@pytest.mark.parametrize("is_used_first", [True, False])
@with_tiering(nodes=1)
async def test_only_a_recovery_after_the_first_use_ends_the_ownership(scene, *, is_used_first):
    async def recover():
        node = scene.cluster.nodes[1].broker.cluster
        core = node.host.groups[CONTROLLER_GROUP_ID].core
        core.become_follower(term=core.term, leader_id=0)  # A leader would refuse.
        await node.recovery.go_on(CONTROLLER_GROUP_ID, node.node_id)

    if not is_used_first:
        await recover()
    await fill(scene)
    assert not await scene.client.admin.own_remote_store()
    for _ in range(2):
        await recover()
        await scene.reports(ownership.RECOVERED)
        assert await scene.client.admin.own_remote_store()
