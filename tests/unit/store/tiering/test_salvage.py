"""Tests that a salvage keeps the remote records that have a descriptor, and reports the others."""

import pytest

from cluster import features
from node.store.salvage.partition import salvage_partition
from node.store.salvage.partition_remains import is_whole
from node.store.salvage.replica import StoredReplica
from node.store.salvage.shared_group import is_shared_group
from node.store.storage import keys
from tests.unit.store.replica.harness import GROUP
from tests.unit.store.tiering.replicas import play


async def written(replica):
    """Leaves offloads before and after the checkpoint, and local records between and after."""
    replica.append(50)
    replica.offload(local_bytes=1_000)
    replica.checkpoint()
    replica.append(20)
    replica.offload(local_bytes=1_000)
    replica.append(5)
    return await replica.bodies()


def salvaged(replica, *lost_keys):
    for key in lost_keys:
        replica.engine.open_batch().delete(key)
    stored, version = StoredReplica(replica.engine, GROUP), features.MACHINE_VERSION
    assert not is_whole(stored, version)
    loss = salvage_partition(stored, replica_id=1, machine_version=version, queues=())
    assert is_whole(StoredReplica(replica.engine, GROUP), version)
    replica.start()
    return [offset for first, end in loss.lost_offsets for offset in range(first, end, 2)]


async def check(replica, expected, lost):
    """The replica also has to go on offloading."""
    kept = {offset: body for offset, body in expected.items() if offset not in lost}
    assert await replica.bodies() == kept
    replica.append(10)
    replica.offload()
    replica.checkpoint()
    assert replica.machine.local_offset == replica.machine.next_offset - 2
    assert list((await replica.bodies()).items())[:-10] == list(kept.items())


def test_an_intact_replica_is_whole_and_is_not_taken_for_a_shared_group():
    async def scenario(replica):
        await written(replica)
        assert is_whole(StoredReplica(replica.engine, GROUP), features.MACHINE_VERSION)
        assert not is_shared_group(replica.engine, GROUP)

    play(scenario)


@pytest.mark.parametrize("number", [0, 1, 2])
def test_the_records_of_a_lost_descriptor_are_reported(number):
    async def scenario(replica):
        expected = await written(replica)
        segment = list(replica.store.remote_segments())[number]
        lost = salvaged(replica, replica.stored(keys.CHECKPOINT_PAGE)[number])
        assert lost == list(range(segment.base_offset, segment.next_offset, 2))
        await check(replica, expected, lost)

    play(scenario)


@pytest.mark.parametrize("kind", [keys.CHECKPOINT_META, keys.CHECKPOINT_SEGMENT, keys.RECORD])
def test_remote_records_survive_the_loss_of_the_checkpoint_or_the_index(kind):
    async def scenario(replica):
        expected = await written(replica)
        assert not salvaged(replica, *replica.stored(kind))
        await check(replica, expected, ())

    play(scenario)


def test_a_replayed_offload_saves_the_records_of_lost_entries():
    async def scenario(replica):
        expected = await written(replica)
        assert not salvaged(replica, *replica.stored(keys.ENTRY)[:3])
        await check(replica, expected, ())

    play(scenario)
