"""Members come and go under load: every scenario ends with the desired replicas being real, nothing
acknowledged lost, and nothing left of what was moved away (rules R8, R9, R12; invariant 14)."""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random

import pytest

from cluster.controller import commands as c
from cluster.controller import model as m
from cluster.interfaces import Envelope, Peer
from cluster.tasks import TaskGroup
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics import commands as t
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.harness import simulated
from tests.simulation.loop import SimClock, run_simulation
from tests.simulation.replication.writers import Writer, agreed, check_exactly_once
from tests.tiers import tiered


class Members(SimCluster):
    """A cluster whose members change, with writers at work on every partition of one topic."""

    group_ids: tuple[int, ...] = ()

    def add(self, node_id: int) -> SimNode:
        self.initial_peers = {**self.initial_peers, node_id: f"node-{node_id}:9500"}
        node = self.nodes[node_id] = SimNode(self, node_id)
        node.start()
        return node

    @property
    def catalog(self) -> TopicCatalog:
        """The furthest of all nodes that are up."""
        catalogs = [broker.controller.catalog for broker in self.brokers()]
        return max(catalogs, key=lambda catalog: catalog.version)

    async def ask[ReplyT: c.CatalogReply](
        self, command: c.CatalogCommand, kind: type[ReplyT]
    ) -> ReplyT:
        reply = await self.brokers()[0].controller.propose(command, timeout_ms=30_000)
        assert isinstance(reply, kind), f"{command}: {reply}"
        return reply

    async def operate(self, kind: m.OperationKind, node_id: int, *, force: bool = False) -> str:
        command = c.StartOperation(kind=kind, node_id=node_id, force=force)
        return (await self.ask(command, c.OperationStarted)).operation_id

    async def succeeded(self, operation_id: str, within_s: float = 120.0) -> None:
        def ended() -> bool:
            operation = self.catalog.operation(operation_id)
            return operation is not None and operation.state != m.OperationState.RUNNING

        await self.until(ended, f"an end of {operation_id}", within_s=within_s)
        operation = self.catalog.operation(operation_id)
        assert operation is not None
        assert operation.state == m.OperationState.SUCCEEDED, operation

    async def topic(self, partitions: int) -> None:
        await self.create_topic("default/t", partitions=partitions)
        row = self.catalog.topic_by_name("default/t")
        assert row is not None
        self.group_ids = row.group_ids

    def holders(self, group_id: int) -> list[int]:
        group = self.catalog.group(group_id)
        assert group is not None
        return sorted(group.desired_nodes())

    def is_at_rest(self) -> bool:
        """Wish, catalog, Raft and disks agree, and nothing is left to delete."""
        catalog = self.catalog
        for broker in self.brokers():
            if broker.controller.catalog.version != catalog.version:
                return False
            held = {(p.group_id, p.group.replica_id) for p in broker.replicas.all()}
            named = catalog.replicas_on(broker.me.node_id, broker.me.incarnation)
            if held != {
                (group.group_id, replica.replica_id)
                for group, replica in named
                if group.group_id != m.CONTROLLER_GROUP_ID
            }:
                return False
        for group in catalog.groups():
            if not group.is_settled() or group.unneeded():
                return False
        for group_id in self.group_ids:
            leader = self.leader(group_id)
            if leader is None or len(self.replicas(group_id)) != len(self.holders(group_id)):
                return False
            row = catalog.group(group_id)
            assert row is not None
            if leader.group.configuration.voters != tuple(sorted(row.desired)):
                return False
        return True

    async def at_rest(self) -> None:
        await self.until(self.is_at_rest, "rest", within_s=120.0)

    async def check(self, writers: list[Writer]) -> None:
        """Every replica holds the same, and exactly what was acknowledged."""
        await self.at_rest()
        for group_id in self.group_ids:
            await agreed(self, group_id, copies=len(self.holders(group_id)))
            mine = [writer for writer in writers if writer.group_id == group_id]
            check_exactly_once(self, group_id, mine)


@simulated(kind=Members).extend
async def under_load(cluster, *, partitions=4, records=150):
    """A writer fills each partition during the scenario, and its records are checked afterwards."""
    await cluster.topic(partitions)
    writers = [
        Writer(cluster, group_id, number)
        for number, group_id in enumerate(cluster.group_ids, start=1)
    ]
    async with TaskGroup("scenario") as tasks:
        for writer in writers:
            tasks.start(writer.write(records), name=f"writer-{writer.producer_id}")
        await asyncio.sleep(0.2)
        yield cluster
    await cluster.check(writers)


SEEDS = pytest.mark.parametrize("seed", range(4))


@pytest.mark.exhaustive
@SEEDS
@under_load
async def test_an_added_node_gets_its_share_under_load(cluster: Members, *, seed: int) -> None:
    cluster.add(4)
    await cluster.until(lambda: cluster.catalog.member(4), "node 4 to join")
    await cluster.succeeded(await cluster.operate(m.OperationKind.ADD_NODE, 4))
    counts = Counter(n for g in cluster.group_ids for n in cluster.holders(g))
    assert max(counts.values()) - min(counts.values()) <= 1
    assert counts[4] == 3


@pytest.mark.exhaustive
@SEEDS
@under_load(nodes=4)
async def test_a_drained_node_holds_nothing_and_may_be_removed(cluster: Members, *, seed: int):
    await cluster.succeeded(await cluster.operate(m.OperationKind.DRAIN_NODE, 1))
    assert all(1 not in cluster.holders(g) for g in cluster.group_ids)
    await cluster.succeeded(await cluster.operate(m.OperationKind.REMOVE_NODE, 1))
    assert cluster.catalog.member(1) is None
    await cluster.nodes.pop(1).stop()


@pytest.mark.exhaustive
@SEEDS
@under_load(nodes=4)
async def test_a_node_hears_that_it_was_removed(cluster: Members, *, seed: int) -> None:
    """It may be the one that was asked for it, and owes the answer. (Found by seed 109 of the
    scenario above.)"""
    await cluster.succeeded(await cluster.operate(m.OperationKind.DRAIN_NODE, 1))
    broker = cluster.nodes[1].broker
    assert broker is not None
    command = c.StartOperation(kind=m.OperationKind.REMOVE_NODE, node_id=1)
    reply = await broker.controller.propose(command, timeout_ms=5_000)
    assert isinstance(reply, c.OperationStarted), reply
    await cluster.until(
        lambda: broker.controller.catalog.member(1) is None, "the removed node to know"
    )
    await cluster.nodes.pop(1).stop()


@pytest.mark.exhaustive
@SEEDS
@under_load(nodes=4)
async def test_a_drain_goes_on_through_crashes_of_the_nodes_that_lead(cluster, *, seed):
    operation_id = await cluster.operate(m.OperationKind.DRAIN_NODE, 2)
    for _ in range(3):
        await asyncio.sleep(cluster.random.uniform(0.1, 1.0))
        node_id = cluster.brokers()[0].controller.leader_node or 1
        await cluster.nodes[node_id].crash()
        await asyncio.sleep(cluster.random.uniform(0.1, 2.0))
        cluster.nodes[node_id].start()
    await cluster.succeeded(operation_id)
    assert all(2 not in cluster.holders(g) for g in cluster.group_ids)


@pytest.mark.exhaustive
@SEEDS
@under_load
async def test_a_wiped_node_comes_back_as_somebody_new_and_is_filled_again(cluster, *, seed):
    """Rule R12."""
    await cluster.nodes[2].crash(wipe=True)
    await asyncio.sleep(cluster.random.uniform(0.0, 3.0))
    cluster.nodes[2].start()
    await cluster.until(lambda: cluster.catalog.is_gone(2, "i2.1"), "the old node 2 to be gone")


@pytest.mark.exhaustive
@SEEDS
@under_load
async def test_a_dead_node_is_replaced_by_another(cluster: Members, *, seed: int) -> None:
    await cluster.nodes[3].crash()
    cluster.add(5)
    await cluster.until(lambda: cluster.catalog.member(5), "node 5 to join")
    operation_id = await cluster.operate(m.OperationKind.REMOVE_NODE, 3, force=True)
    await cluster.succeeded(operation_id)
    assert [cluster.holders(g) for g in cluster.group_ids] == [[1, 2, 5]] * 4
    del cluster.nodes[3]


@pytest.mark.exhaustive
@SEEDS
@under_load
async def test_a_node_joins_though_it_was_not_told_of_the_one_that_leads(cluster, *, seed):
    """Founders go, and those who join are still told of them only."""
    cluster.add(4)
    await cluster.until(lambda: cluster.catalog.member(4), "node 4 to join")
    await cluster.succeeded(await cluster.operate(m.OperationKind.DRAIN_NODE, 1))
    await cluster.succeeded(await cluster.operate(m.OperationKind.REMOVE_NODE, 1))
    await cluster.nodes.pop(1).stop()
    await lead_controller(cluster, 4)
    cluster.initial_peers = {3: "node-3:9500"}
    cluster.add(5)
    await cluster.until(lambda: knows_itself(cluster, 5), "node 5 to hear of the cluster")


@pytest.mark.exhaustive
@simulated(kind=Members)
async def test_a_node_that_moved_is_found_by_others_that_start_with_its_old_address(cluster):
    """Their settings have it. Their catalogs know better, but may as well be older."""
    await cluster.topic(1)
    writer = Writer(cluster, cluster.group_ids[0], 1)
    moved = cluster.nodes[3]
    await moved.stop()
    moved.endpoint = "elsewhere:9500"
    moved.initial_peers = {**cluster.initial_peers, 3: moved.endpoint}
    moved.start()
    await asyncio.sleep(5.0)
    for _ in range(120):  # more than a checkpoint
        await cluster.ask(t.AllocateProducerIds(count=1), t.ProducerIdsAllocated)
    for node_id in (1, 2):
        await cluster.nodes[node_id].stop()
        cluster.nodes[node_id].start()
        await asyncio.sleep(20.0)
    one = cluster.nodes[1].broker
    assert one is not None
    late = Peer(3, moved.incarnation, "an older process", "node-3:9500")
    one.cluster.receive(late, Envelope(None, []))
    await cluster.nodes[2].crash()
    await asyncio.wait_for(writer.write(5), 60.0)
    cluster.nodes[2].start()
    await cluster.check([writer])


@pytest.mark.exhaustive
@pytest.mark.parametrize("third", ["is lost later", "was lost before"])
@simulated(kind=Members)
async def test_two_nodes_that_moved_find_each_other_when_both_start_again(cluster, *, third: str):
    """Each has the old address of the other in its settings, and the new one in its catalog."""
    await cluster.topic(1)
    moved = [cluster.nodes[1], cluster.nodes[2]]
    for node in moved:
        await node.stop()
        node.endpoint = f"elsewhere-{node.node_id}:9500"
        node.initial_peers = {**cluster.initial_peers, node.node_id: node.endpoint}
        node.start()
        await asyncio.sleep(5.0)
    for _ in range(120):  # more than a checkpoint
        await cluster.ask(t.AllocateProducerIds(count=1), t.ProducerIdsAllocated)
    for node in cluster.nodes.values():
        await node.crash()
    for node in moved:
        node.start()
    if third == "is lost later":
        cluster.nodes[3].start()
        await asyncio.sleep(10.0)
        await cluster.nodes[3].crash()
    writer = Writer(cluster, cluster.group_ids[0], 1)
    await asyncio.wait_for(writer.write(5), 60.0)


async def lead_controller(cluster: Members, node_id: int) -> None:
    def leads() -> bool:
        for broker in cluster.brokers():
            group = broker.cluster.host.groups[m.CONTROLLER_GROUP_ID]
            if not group.is_leader or group.core.transferee:
                continue
            if broker.me.node_id == node_id:
                return True
            member = broker.controller.catalog.member(node_id)
            assert member is not None
            if group.configuration.is_voter(member.controller_replica_id):
                group.transfer_leadership(member.controller_replica_id)
        return False

    await cluster.until(leads, f"node {node_id} to lead the controller")


@SEEDS
def test_one_wrong_clock_does_not_set_the_time_of_the_catalog(seed: int) -> None:
    """It would stay, and what ended before would never be old enough to be forgotten."""

    async def scenario(random: Random) -> None:
        cluster = Members(random)
        now_ms = cluster.clock.wall_ms()
        cluster.nodes[1].clock = SimClock(wall_ms_at_start=2 * now_ms)
        await cluster.start()
        await lead_controller(cluster, 1)
        await cluster.ask(t.AllocateProducerIds(count=1), t.ProducerIdsAllocated)
        assert 0 <= cluster.catalog.counters.wall_ms - now_ms < 60_000
        await cluster.close()

    run_simulation(scenario, seed)


def knows_itself(cluster: Members, node_id: int) -> bool:
    broker = cluster.nodes[node_id].broker
    return broker is not None and broker.controller.catalog.member(node_id) is not None


@pytest.mark.exhaustive
@SEEDS
@under_load(partitions=6)
async def test_leaders_come_home_after_a_rolling_restart(cluster: Members, *, seed: int) -> None:
    for node in list(cluster.nodes.values()):
        await node.stop()
        node.start()
        await cluster.until(
            lambda: all(cluster.leader(g) is not None for g in cluster.group_ids), "leaders"
        )

    def balanced() -> bool:
        leads = Counter(
            broker.me.node_id
            for broker in cluster.brokers()
            for group_id in cluster.group_ids
            if (local := broker.replicas.get(group_id)) and local.group.is_leader
        )
        return sorted(leads.values()) == [2, 2, 2]

    await cluster.until(balanced, "an even share of leaders", within_s=60.0)


@pytest.mark.longer
@pytest.mark.parametrize("nodes", tiered([4, 5, 6], quick=2))
def test_the_controller_keeps_an_odd_number_of_voters(nodes: int) -> None:
    async def scenario(cluster: Members) -> None:
        def voters() -> int:
            group = cluster.brokers()[0].cluster.host.groups[m.CONTROLLER_GROUP_ID]
            return len(group.configuration.voters) * (not group.configuration.is_joint)

        await cluster.until(lambda: voters() in (3, 5), "an odd number of voters")
        assert voters() == (3 if nodes == 4 else 5)

    under_load.run(scenario, seed=nodes, nodes=nodes, records=20)


@pytest.mark.exhaustive
@under_load(seed=11, nodes=4)
async def test_after_a_power_cut_nothing_that_was_moved_away_comes_back(cluster: Members) -> None:
    """The catalog replays the past on every node at once; replicas of the past must not wake up and
    elect a leader of their own (node/store/replica/identity.py)."""
    await cluster.succeeded(await cluster.operate(m.OperationKind.DRAIN_NODE, 1))
    await cluster.at_rest()
    voters = {g: cluster.catalog.group(g).desired for g in cluster.group_ids}  # type: ignore[union-attr]
    for node in cluster.nodes.values():
        await node.crash()
    for node in cluster.nodes.values():
        node.start()
    for _ in range(300):
        await asyncio.sleep(0.01)
        for broker in cluster.brokers():
            for local in broker.replicas.all():
                assert local.group.replica_id in voters[local.group_id]
