"""A large state is written in slices: by its own node, and by one that fetches it (rule R19).
test_storage_checkpoints.py tells what a crash between two of them leaves."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from cluster.checkpointer import CHECKPOINTS_AT_ONCE, SLICE_BYTES
from cluster.group import Group
from cluster.host_options import HostOptions
from cluster.interfaces import WriteBatch
from node.partition.commands import CommitPositions, PositionCommit
from node.store.replica import codec
from node.store.storage import keys
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.damage import replica_of
from tests.simulation.harness import simulated
from tests.simulation.loop import run_simulation
from tests.simulation.memory_engine import MemoryBatch, MemoryEngine
from tests.simulation.replication.writers import Writer, agreed, first_group

POSITIONS = 3_000
METADATA_BYTES = 4_000


class MeasuringEngine(MemoryEngine):
    slice_bytes_max = 0  # of checkpoints, in one batch

    def write(self, batch: WriteBatch) -> None:
        assert isinstance(batch, MemoryBatch)
        size = 0
        for write in batch.writes:
            if len(write) == 2 and write[0][8:9] == keys.CHECKPOINT_SEGMENT:
                size += len(write[1] or b"")
        self.slice_bytes_max = max(self.slice_bytes_max, size)
        super().write(batch)


class MeasuringCluster(SimCluster):
    def new_engine(self) -> MemoryEngine:
        return MeasuringEngine()


@pytest.mark.exhaustive
@simulated(kind=MeasuringCluster, checkpoint_entries_max=POSITIONS // 100)
async def test_no_batch_grows_with_the_state_of_a_partition(cluster):
    await cluster.create_topic("default/t", partitions=1)
    group_id = first_group(cluster, "default/t")
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    leader = cluster.leader(group_id)
    assert leader is not None
    for first in range(0, POSITIONS, 100):
        commits = tuple(
            PositionCommit(f"s{number}", 0, metadata="m" * METADATA_BYTES)
            for number in range(first, first + 100)
        )
        command = CommitPositions(leader.store.stamp(), commits)
        await leader.group.propose(codec.encode(command))
    state_bytes = POSITIONS * METADATA_BYTES * 9 // 10
    await cluster.until(
        lambda: all(local.group.checkpoint_index >= 30 for local in cluster.replicas(group_id)),
        "a checkpoint of it everywhere",
    )
    segments = leader.group.snapshots.segments()
    assert sum(len(data) for _, data in segments) > state_bytes

    wiped = cluster.nodes[3]
    await wiped.crash(wipe=True)
    wiped.start()
    await cluster.until(
        lambda: wiped.broker is not None and wiped.broker.replicas.get(group_id),
        "a new replica",
    )
    fetched = replica_of(wiped, group_id).group
    await cluster.until(lambda: fetched.checkpoint_index >= 30, "a catch-up")
    await agreed(cluster, group_id)
    for node in cluster.nodes.values():
        assert isinstance(node.engine, MeasuringEngine)
        assert 0 < node.engine.slice_bytes_max < 2 * SLICE_BYTES < state_bytes // 5


@pytest.mark.longer
def test_what_a_restart_applies_again_is_limited_for_all_groups_together() -> None:
    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        host = HostOptions(replay_entries_max=200)
        cluster.options = replace(cluster.options, host=host)
        await cluster.start()
        await cluster.create_topic("default/t", partitions=10)
        first = first_group(cluster, "default/t")
        written = {first + partition: 20 + 5 * partition for partition in range(10)}
        # The largest comes first, so that it is the largest whenever a node checks.
        for group_id, count in reversed(written.items()):
            await Writer(cluster, group_id, 1).write(count)

        def waiting() -> list[int]:
            return [sum(group.replay_entries for group in groups_of(node)) for node in nodes]

        nodes = list(cluster.nodes.values())
        await cluster.until(lambda: max(waiting()) <= 200, "checkpoints")
        for node in nodes:
            checkpoints = {group.group_id: group.checkpoint_index for group in groups_of(node)}
            assert checkpoints[first + 9], "the group with most entries"
            assert not all(checkpoints.values()), "a few are enough"
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.exhaustive
def test_checkpoints_of_many_groups_are_begun_a_few_at_a_time() -> None:
    """Each partition has some entries from its beginning: thousands of them are too many."""

    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        cluster.options = replace(cluster.options, host=HostOptions(replay_entries_max=100))
        await cluster.start()
        await cluster.create_topic("default/t", partitions=4 * CHECKPOINTS_AT_ONCE)
        written = [0]

        def are_many() -> bool:
            groups = groups_of(cluster.nodes[1])
            written.append(sum(group.checkpoint_index > 0 for group in groups))
            return written[-1] > 2 * CHECKPOINTS_AT_ONCE

        await cluster.until(are_many, "checkpoints")
        assert max(now - before for before, now in pairwise(written)) <= CHECKPOINTS_AT_ONCE
        await cluster.close()

    run_simulation(scenario, seed=1)


def groups_of(node: SimNode) -> list[Group]:
    assert node.broker is not None
    return list(node.broker.cluster.host.groups.values())
