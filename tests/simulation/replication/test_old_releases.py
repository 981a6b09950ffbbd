"""State below the oldest served version is raised before anything serves it.

The cluster starts one version below it, as old_state.py describes. tests/compatibility runs the
real releases.
"""

import asyncio

import pytest

from cluster import features
from cluster.api import ControllerUnavailable
from cluster.controller.commands import RegisterMember
from node.partition.commands import SetMachineVersion
from node.partition.machine import PartitionMachine
from node.store.metadata.topics.commands import AllocateProducerIds
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin_harness import ask, create, produce
from tests.simulation.harness import simulated
from tests.simulation.replication.test_recovery import remove
from tests.simulation.shared.harness import until_parked

FLOOR = features.SERVED_VERSION_MIN
OLD = FLOOR - 1
NEW = features.MACHINE_VERSION
TOPICS = {"dedicated": pb.PLACEMENT_DEDICATED, "shared": pb.PLACEMENT_SHARED}

pytestmark = pytest.mark.longer


@simulated.extend
async def with_old_data(cluster):
    for name, placement in TOPICS.items():
        await create(cluster, 1, name, partitions=1, placement=placement)
        await produce(cluster, name, 0, b"old")
    await until_parked(cluster)
    yield cluster


@pytest.fixture
def move_floor(monkeypatch):
    """Returns a function that makes OLD too old. The test then fails if an entry that is added to
    a partition from then on, other than the raise, is applied at that version."""
    apply = PartitionMachine.apply
    too_early = []

    def move(cluster):
        since_ms = max(broker.cluster.time.now_ms() for broker in cluster.brokers())

        def checked_apply(machine, index, term, command):
            is_new = command.stamp.wall_time_ms > since_ms
            if is_new and machine.machine_version < FLOOR:
                too_early.append(command)
            return apply(machine, index, term, command)

        monkeypatch.setattr(PartitionMachine, "apply", checked_apply)
        features.SERVED_VERSION_MIN = FLOOR

    yield move
    assert [one for one in too_early if not isinstance(one, SetMachineVersion)] == []


async def crash_all(cluster):
    for node in cluster.nodes.values():
        await node.crash()


def start_upgraded(cluster, *node_ids):
    for node_id in node_ids:
        cluster.nodes[node_id].machine_version_max = NEW
        cluster.nodes[node_id].start()


async def until_version(cluster, version):
    def is_reached():
        return all(one.catalog.counters.machine_version == version for one in cluster.brokers())

    await cluster.until(is_reached, f"version {version}")


async def check_topics_continue(cluster):
    for name in TOPICS:
        assert (await produce(cluster, name, 0, b"new")).base_offset == 1


@with_old_data(old_version=OLD)
async def test_a_majority_is_raised_and_the_missing_node_follows(cluster, *, move_floor):
    move_floor(cluster)
    await crash_all(cluster)
    start_upgraded(cluster, 1)
    await asyncio.sleep(5.0)
    (alone,) = cluster.brokers()
    assert not alone.replicas.all()
    start_upgraded(cluster, 2)
    await until_version(cluster, FLOOR)
    await check_topics_continue(cluster)
    start_upgraded(cluster, 3)
    await until_version(cluster, NEW)


@pytest.mark.parametrize("seed", range(8))
@with_old_data(old_version=OLD)
async def test_nodes_may_be_killed_while_they_raise_the_version(cluster, *, move_floor, seed):
    move_floor(cluster)
    await crash_all(cluster)
    start_upgraded(cluster, 1, 2, 3)
    for _ in range(8):
        await asyncio.sleep(cluster.random.uniform(0.0, 0.6))
        victim = cluster.nodes[cluster.random.randint(1, 3)]
        await victim.crash()
        await asyncio.sleep(cluster.random.uniform(0.0, 0.6))
        victim.start()
    await until_version(cluster, NEW)
    await check_topics_continue(cluster)


@with_old_data(old_version=OLD)
async def test_a_late_registration_on_behalf_of_a_node_is_corrected(cluster):
    await cluster.nodes[3].crash()
    late = cluster.nodes[3]._announcement()
    start_upgraded(cluster, 3)
    catalog = cluster.nodes[1].broker.catalog
    await cluster.until(lambda: catalog.member(3).machine_version_max == NEW, "its own row")
    await cluster.nodes[1].broker.controller.propose(RegisterMember(member=late))
    await cluster.until(lambda: catalog.member(3).machine_version_max == NEW, "a corrected row")


@with_old_data(old_version=OLD)
async def test_the_only_surviving_node_can_be_recovered(cluster, *, move_floor):
    move_floor(cluster)
    await crash_all(cluster)
    start_upgraded(cluster, 1)
    await asyncio.sleep(5.0)
    with pytest.raises(ControllerUnavailable):
        await cluster.nodes[1].broker.controller.propose(AllocateProducerIds(count=1))
    await ask(
        cluster, 1, methods.RECOVER_PARTITION, pb.RecoverPartitionRequest(lost_node_ids=[2, 3])
    )
    await until_version(cluster, FLOOR)
    for node_id in (2, 3):
        await remove(cluster, 1, node_id)
    for name in TOPICS:
        await ask(cluster, 1, methods.RECOVER_PARTITION, pb.RecoverPartitionRequest(topic=name))
    await check_topics_continue(cluster)


@pytest.mark.exhaustive
@with_old_data(old_version=OLD)
async def test_a_node_that_lost_its_disk_joins_once_the_others_are_raised(cluster, *, move_floor):
    move_floor(cluster)
    await cluster.nodes[3].crash(wipe=True)
    for node_id in (1, 2):
        await cluster.nodes[node_id].crash()
    start_upgraded(cluster, 3, 1, 2)
    await until_version(cluster, NEW)
    await check_topics_continue(cluster)
