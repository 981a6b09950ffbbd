"""Tests which batches leave a replica, when their copies go, and what a replica refuses."""

import hashlib
from dataclasses import replace

import pytest

from cluster import features
from node.partition import commands as c
from node.partition.imports import pack_segments
from node.partition.machine import PartitionMachine
from node.store.replica import codec, offloads, segment_list
from node.store.storage import keys
from node.store.tiering.errors import DamagedDescriptor
from tests.unit.store.tiering.replicas import Replica, fetched, play

OWN = c.MirroredStamp(0, 0)


def test_the_excess_over_a_size_limit_is_offloaded_but_never_the_last_batch():
    async def scenario(replica):
        replica.append(40)
        assert replica.upload(local_bytes=4_000) is None
        replica.append()
        replica.offload(local_bytes=4_000)
        assert (replica.store.local_bytes(), replica.store.remote_bytes()) == (3_100, 1_000)
        replica.offload(local_bytes=1)
        assert replica.machine.local_offset == replica.machine.next_offset - 2
        assert replica.store.stored_bytes() == 4_100

    play(scenario)


def test_batches_wait_a_quarter_beyond_an_age_limit_for_others_to_join_them():
    async def scenario(replica):
        replica.append(10, step_ms=100)
        replica.pass_time(300)
        assert replica.upload(0, local_ms=1_000) is None
        replica.pass_time(100)
        replica.offload(0, local_ms=1_000)
        assert [one.next_offset for one in replica.store.remote_segments()] == [6]

    play(scenario)


def test_records_from_an_open_transaction_on_stay_local():
    async def scenario(replica):
        replica.append(3)
        producer = c.ProducerSequence(1, 1, 0, c.SequenceRules.BATCH_NUMBERS)
        ref = c.TransactionRef(1, 1, 900)
        replica.write(replace(replica.batch(), producer=producer, transaction=ref))
        replica.append(3)
        replica.offload()
        assert replica.machine.local_offset == replica.machine.stable_offset == 6
        replica.write(c.EndTransaction(replica.store.stamp(), ref, False))
        replica.offload()
        assert list(await replica.bodies()) == [0, 2, 4, 8, 10, 12]

    play(scenario)


def test_only_a_segment_that_continues_the_boundary_is_accepted():
    async def scenario(replica):
        replica.append(60)
        first, rival = replica.upload(), replica.upload(local_bytes=5_000)
        second = replica.upload(after=first.segment.next_offset)
        replica.write(c.Trim(replica.store.stamp(), 3))
        replies = [replica.write(one) for one in (second, first, rival, first, second)]
        assert [isinstance(one, c.Offloaded) for one in replies] == [0, 1, 0, 0, 1]
        overtaken = replica.upload()
        replica.write(c.Trim(replica.store.stamp(), overtaken.segment.next_offset + 2))
        assert replica.write(overtaken).reason == c.Reason.OPERATION_CONFLICT
        replica.offload()
        old = PartitionMachine(features.MIRRORS)
        assert old.apply(1, 1, first)[0].reason == c.Reason.FEATURE_NOT_ENABLED
        assert repr(first.segment.key) not in repr(first)

    play(scenario)


def test_local_copies_stay_until_a_checkpoint_has_their_descriptor():
    async def scenario(replica):
        replica.append(30)
        expected = await replica.bodies()
        replica.checkpoint()
        replica.offload()
        newcomer = Replica(replica.remote, replica.tasks)
        newcomer.catch_up(replica)
        replica.start(replays=False)
        assert await replica.bodies() == await newcomer.bodies() == expected
        assert not replica.remote.requests
        replica.replay()
        replica.checkpoint(finishes=False)
        replica.start()
        replica.checkpoint()
        replica.append()
        replica.checkpoint()
        newcomer.catch_up(replica)
        newcomer.checkpoint()
        for one in (replica, newcomer):
            assert len(one.stored(keys.RECORD)) == 2
            assert int.from_bytes(one.stored(keys.ENTRY)[0][-8:]) == 30
            assert (await one.bodies()).items() > expected.items()

    play(scenario)


def test_obsolete_descriptors_are_deleted_in_steps_and_after_a_restart(monkeypatch):
    async def scenario(replica):
        replica.append(40)
        replica.offload()
        replica.checkpoint()
        assert len(replica.stored(keys.CHECKPOINT_PAGE)) == 39
        hole = await fetched(lambda: replica.store.located(42, 76))
        replica.write(c.Trim(replica.store.stamp(), 40, (hole,)))
        assert [one.base_offset for one in replica.store.remote_segments()] == [40, 76]
        replica.checkpoint()
        assert len(replica.stored(keys.CHECKPOINT_PAGE)) > 2
        replica.start()
        replica.checkpoint()
        while replica.checkpoints.is_checkpoint_requested:
            replica.checkpoint()
        assert len(replica.stored(keys.CHECKPOINT_PAGE)) == 2

    monkeypatch.setattr(segment_list, "_DROPS_PER_STEP", 8)
    play(scenario, segment_bytes=1)


def test_a_missing_descriptor_is_an_error_and_never_a_gap():
    async def scenario(replica):
        replica.append(5)
        replica.offload()
        replica.checkpoint()
        for key in replica.stored(keys.CHECKPOINT_PAGE)[1::2]:
            replica.engine.open_batch().delete(key)
        replica.start()
        for offset in (2, 6):
            with pytest.raises(DamagedDescriptor, match=f"offsets {offset} to {offset + 1}"):
                await replica.bodies(offset - 2)

    play(scenario, segment_bytes=1)


def test_a_held_snapshot_keeps_remote_records_that_are_trimmed():
    async def scenario(replica):
        replica.append(30)
        expected, store = list((await replica.bodies()).values()), replica.store
        replica.offload(local_bytes=1_500)
        release = store.hold_remote(snapshot := replica.engine.snapshot())
        replica.offload()
        replica.write(c.Trim(store.stamp(), 60))
        replica.checkpoint()

        def read():
            rows = store.index.rows(0, snapshot)
            return [codec.batch_of(store.command_data(row, snapshot)) for row in rows]

        assert await fetched(read) == expected
        release()
        replica.checkpoint()
        assert not replica.stored(keys.CHECKPOINT_PAGE)

    play(scenario)


def test_a_copy_keeps_its_own_boundary_and_the_clocks_of_its_source():
    async def scenario(source):
        copy = Replica(source.remote, source.tasks)
        source.append(20)
        expected = await source.bodies()
        copy.write(c.BeginCopy(OWN, "lineage"))
        for offset, body in expected.items():
            copy.write(c.Append(OWN, body, 2, expected_next_offset=offset))
        copy.offload(local_bytes=1_500)
        boundary = copy.machine.local_offset
        source.offload(local_bytes=1_000)
        state = pack_segments(source.machine.whole_state())
        copy.write(c.StageState(OWN, 0, state))
        digest, index = hashlib.sha256(state).hexdigest(), source.machine.applied_index
        assert copy.write(c.FinishCopy(OWN, digest, index, (), 1)) == c.Noted()
        copy.write(replace(source.upload(), stamp=c.MirroredStamp(0, 0, index + 1)))
        assert 0 < boundary == copy.machine.local_offset < source.machine.local_offset
        copy.write(replace(copy.upload(), stamp=c.Stamp(2**50, 2**50)))
        assert copy.machine.local_offset > boundary
        assert copy.machine.wall_time_ms == source.machine.wall_time_ms
        copy.write(c.Promote(OWN, features.TIERING, (), (), (), (), 0, 0, False, "t1"))
        copy.checkpoint()
        copy.start()
        assert await copy.bodies() == expected

    play(scenario)


@pytest.mark.longer
@pytest.mark.parametrize(("batches", "size"), [(8_200, 1), (4, 3 << 20)])
def test_segments_of_tiny_and_of_huge_batches(batches, size):
    async def scenario(replica):
        replica.append(batches, size=size, count=1)
        expected = await replica.bodies()
        replica.offload()
        (segment,) = replica.store.remote_segments()
        assert len(segment.blocks) == 3
        assert await replica.bodies() == expected

    play(scenario, block_bytes=offloads.BLOCK_BYTES, segment_bytes=offloads.SEGMENT_BYTES)


def test_the_largest_offload_is_small_enough_for_a_replica_with_a_full_disk():
    block = c.RemoteBlock(*[2**62] * len(c.RemoteBlock._fields))
    segment = c.RemoteSegment("n" * 250, bytes(32), 2**53, (block,) * offloads.BLOCKS_MAX)
    command = c.Offload(c.UNSTAMPED, segment)
    assert codec.decode(data := codec.encode(command)) == command
    assert len(data) < 3_500
