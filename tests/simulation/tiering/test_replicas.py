"""Tests the replicas of a tiered partition through restarts, catch-ups and damage."""

import pytest

from cluster.interfaces import CorruptRow
from node.store.storage import keys
from tests.simulation.damage import replica_of
from tests.simulation.tiering.duty_harness import LOCAL_BYTES, VALUE_BYTES, with_tiering

pytestmark = pytest.mark.longer


def stored(node, group_id, kind):
    prefix = keys.group_key(group_id, kind)
    return dict(node.engine.scan(prefix, keys.prefix_end(prefix)))


async def saved(scene, node):
    """Waits until the node has caught up, and then until it has a checkpoint of that state."""
    (group_id,) = scene.group_ids
    await scene.until(lambda: scene.cluster.leader(group_id), "a leader")
    index = scene.cluster.leader(group_id).group.applied_index
    await scene.until(
        lambda: (
            (local := node.broker.replicas.get(group_id)) and local.group.applied_index >= index
        ),
        "a catch-up",
    )
    local = replica_of(node, group_id)
    await node.broker.cluster.checkpoint(local.raft, lambda: None)
    return local


async def has_everything(scene, node):
    """Reads the node's own replica."""
    local, found, offset = await saved(scene, node), b"", 0
    while offset < local.store.machine.next_offset:
        try:
            batches = local.store.read(offset, bytes_max=1 << 20)
        except CorruptRow as error:
            is_repaired = await node.broker.router.repair(local, error)
            assert is_repaired
            continue
        found, offset = found + b"".join(one.batch for one in batches), batches[-1].row.next_offset
    return all(value in found for value in scene.sent)


@pytest.mark.exhaustive
@pytest.mark.parametrize("wipe", [True, False])
@with_tiering
async def test_a_catch_up_copies_only_the_local_part(scene, *, wipe):
    await scene.create()
    await scene.send(7)
    node, group_id = scene.follower_node(), scene.group_ids[0]
    await node.crash(wipe=wipe)
    await scene.send(110)
    await scene.offloaded()
    for other in filter(lambda one: one.is_up, scene.cluster.nodes.values()):
        await saved(scene, other)
    node.start()
    local = await saved(scene, node)
    assert local.log.first_index > 100
    assert len(stored(node, group_id, keys.RECORD)) <= LOCAL_BYTES // VALUE_BYTES
    assert await has_everything(scene, node)
    await scene.send(1)
    await saved(scene, node)
    entries = b"".join(stored(node, group_id, keys.ENTRY).values())
    assert not any(value in entries for value in scene.sent[:100])


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
@with_tiering(checkpoint_entries_max=7)
async def test_crashes_between_offloads_and_checkpoints_lose_nothing(scene, *, seed):
    random, nodes = scene.cluster.random, list(scene.cluster.nodes.values())
    await scene.create()
    for _ in range(5):
        await scene.send(random.randint(5, 12))
        if random.random() < 0.7:
            await scene.offloaded()
        for node in (crashed := random.sample(nodes, random.choice((1, 3)))):
            await node.crash()
        for node in crashed:
            node.start()
        await scene.until(lambda: scene.cluster.leader(scene.group_ids[0]), "a leader")
    await scene.offloaded()
    for node in nodes:
        assert await has_everything(scene, node)


@with_tiering
async def test_damaged_and_missing_descriptors_are_taken_from_another_replica(scene):
    await scene.create()
    await scene.send(40)
    await scene.offloaded()
    group_id, node = scene.group_ids[0], scene.follower_node()
    for one in scene.cluster.nodes.values():
        await saved(scene, one)
    intact = stored(node, group_id, keys.CHECKPOINT_PAGE)
    await scene.send(1)
    await saved(scene, node)
    await node.crash()
    node.engine.flip_bit(list(intact)[1], 100)
    node.engine.open_batch().delete(list(intact)[4])
    node.start()
    assert await has_everything(scene, node)
    assert stored(node, group_id, keys.CHECKPOINT_PAGE).items() >= intact.items()
