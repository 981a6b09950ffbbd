"""Rule R12 and invariant 14 on whole nodes: who may found a cluster, and that nobody passes for
what it was before."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from cluster.api import MEMBERSHIP_KEY, NotAMember
from cluster.controller import commands as c
from cluster.controller.model import OperationKind
from cluster.founding import GREET, Membership
from cluster.interfaces import CorruptEntry, Envelope, Peer
from cluster.raft.messages import AppendEntriesReply, RequestVote
from cluster.v1 import calls_pb2 as pb
from node.store.storage import keys
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.harness import simulated
from tests.simulation.loop import run_simulation
from tests.simulation.replication.writers import (
    Writer,
    agreed,
    check_exactly_once,
    with_partition,
)
from tests.tiers import tiered


def members_of(cluster: SimCluster) -> list[int]:
    return [len(broker.controller.catalog.members()) for broker in cluster.brokers()]


@pytest.mark.longer
@pytest.mark.parametrize("missing", tiered([1, 2, 3], quick=2))
def test_r12_a_cluster_is_founded_only_when_every_initial_node_has_answered(missing: int) -> None:
    """Two of three would be a majority, but the third may belong to a cluster already."""

    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        for node in cluster.nodes.values():
            if node.node_id != missing:
                node.start()
        await asyncio.sleep(120.0)
        assert members_of(cluster) == [0, 0]
        assert not any(node.cluster_id for node in cluster.nodes.values())
        cluster.nodes[missing].start()
        await cluster.until(lambda: members_of(cluster) == [3, 3, 3], "a founded cluster")
        assert len({node.cluster_id for node in cluster.nodes.values()}) == 1
        await cluster.close()

    run_simulation(scenario, seed=missing)


@pytest.mark.exhaustive
@pytest.mark.parametrize("wiped", [1, 2])
def test_r12_a_wiped_node_never_founds_a_second_cluster(wiped: int) -> None:
    """Bug class 16 (rabbitmq-server#15725), the founder itself included; and if the others can not
    be asked, it waits."""

    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        await cluster.start()
        cluster_id = cluster.nodes[wiped].cluster_id
        others = [node for node in cluster.nodes.values() if node.node_id != wiped]
        await cluster.nodes[wiped].crash(wipe=True)
        for node in others:
            await node.crash()
        cluster.nodes[wiped].start()
        await asyncio.sleep(60.0)
        assert not cluster.nodes[wiped].cluster_id, "alone it can not know"
        for node in others:
            node.start()
        await cluster.until(lambda: cluster.nodes[wiped].cluster_id, "the wiped node to join")
        assert cluster.nodes[wiped].cluster_id == cluster_id
        await cluster.close()

    run_simulation(scenario, seed=wiped)


@simulated(seed=3)
async def test_r12_an_unknown_peer_learns_that_there_is_a_cluster_and_not_which(cluster):
    """With its id anybody could speak as a member. Who joins is told when he is registered."""
    asked, founder = cluster.brokers()[0], cluster.nodes[2]

    async def greeted(**asker: str) -> pb.GreetResponse:
        request = pb.GreetRequest(**asker).SerializeToString()
        return pb.GreetResponse.FromString(await asked.cluster.call(9, GREET.name, request))

    for unknown in ({}, {"incarnation": "i9.1"}, {"cluster_id": "", "incarnation": ""}):
        assert await greeted(**unknown) == pb.GreetResponse(has_cluster=True)
    for known in ({"incarnation": founder.incarnation}, {"cluster_id": founder.cluster_id}):
        assert (await greeted(**known)).membership.cluster_id == founder.cluster_id


@with_partition(seed=5)
async def test_r12_a_node_is_not_heard_as_a_replica_that_is_not_on_it(cluster, group_id):
    """Messages for or from a replica that is not where it should be are dropped: a wiped node can
    neither vote nor acknowledge as its former self."""
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    leader = cluster.leader(group_id)
    assert leader is not None
    broker = next(b for b in cluster.brokers() if b.replicas.get(group_id) is leader)
    group, peers = leader.group, broker.cluster.host.peers
    me = group.replica_id
    one, other = (v for v in group.configuration.voters if v != me)
    liar = Peer(peers.node_of(other), "i.9", "i.9.1")
    ahead = group.last_index + 1
    for message in (
        AppendEntriesReply(one, me, group.term, True, ahead),  # from a replica elsewhere
        RequestVote(one, me, group.term + 9, ahead, 99, True),
        RequestVote(other, me + 1_000, group.term + 9, ahead, 99, True),  # for one that was
    ):
        before = (group.term, group.match_index(one), group.leader_replica)
        broker.cluster.receive(liar, Envelope(None, [(group_id, message)]))
        assert (group.term, group.match_index(one), group.leader_replica) == before


@pytest.mark.exhaustive
@with_partition(seed=2)
async def test_r12_an_emptied_node_is_added_as_a_new_incarnation(cluster, group_id):
    """Dissertation §11.2: a server that lost its disk may not come back under its identity."""
    writer = Writer(cluster, group_id, 1)
    await writer.write(20)
    former = {local.group.replica_id for local in cluster.replicas(group_id)}
    await cluster.nodes[2].crash(wipe=True)
    cluster.nodes[2].start()
    await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "three replicas")
    await agreed(cluster, group_id)
    present = {local.group.replica_id for local in cluster.replicas(group_id)}
    assert len(former & present) == 2
    assert max(present) > max(former), "replica ids are never given out again"
    row = cluster.brokers()[0].controller.catalog.member(2)
    assert row is not None
    assert row.incarnation == cluster.nodes[2].incarnation == "i2.2"
    check_exactly_once(cluster, group_id, [writer])


@pytest.mark.exhaustive
@with_partition(seed=3)
async def test_an_empty_node_does_not_take_the_place_of_one_that_lives(cluster, _, *, caplog):
    """Two machines were given one node id. The second one is told, and waits until the first is
    gone for long: then it may be the same node that lost its disk. A restart is not that."""
    double = SimNode(cluster, 2)
    double.endpoint, double.client_endpoint = "elsewhere:9500", "elsewhere:9400"
    double.incarnation = "i2.9"
    double.start()
    await asyncio.sleep(30.0)
    await cluster.nodes[2].crash()
    await asyncio.sleep(20.0)
    cluster.nodes[2].start()
    await asyncio.sleep(20.0)
    members = [broker.controller.catalog.member(2) for broker in cluster.brokers()]
    assert [member.incarnation for member in members if member] == ["i2.1"] * 3
    assert "node 2 is a member already, at node-2:9500" in caplog.text
    assert "silent for 30 s" in caplog.text
    await cluster.nodes[2].crash()
    cluster.nodes[2] = double
    await cluster.until(
        lambda: all(b.controller.catalog.is_gone(2, "i2.1") for b in cluster.brokers()),
        "the other one in its place",
    )


@pytest.mark.exhaustive
@simulated(seed=4)
async def test_an_empty_node_waits_where_the_last_copy_would_be_lost(cluster, *, caplog):
    """The disk may only lack its mount. Who knows better removes the member."""
    await cluster.create_topic("default/one", partitions=3, replication_factor=1)
    await cluster.nodes[2].crash(wipe=True)
    cluster.nodes[2].start()
    await asyncio.sleep(60.0)
    assert not cluster.nodes[2].cluster_id
    assert "no majority would be left of default/one 1." in caplog.text
    removal = c.StartOperation(kind=OperationKind.REMOVE_NODE, node_id=2, force=True)
    await cluster.brokers()[0].controller.propose(removal)
    await cluster.until(lambda: cluster.nodes[2].cluster_id, "the emptied node to join")


@pytest.mark.longer
@with_partition(seed=3)
async def test_a_node_whose_peers_are_all_of_another_cluster_stops(cluster, _):
    """It joined a cluster, saw nothing of it yet, and was then told the peers of another one."""
    await cluster.nodes[3].crash()
    lost = cluster.nodes[3] = SimNode(cluster, 3)
    batch = lost.engine.new_batch()
    batch.put(MEMBERSHIP_KEY, Membership("other", 3).encode())
    lost.engine.write(batch)
    lost.start()
    await asyncio.sleep(10.0)
    assert cluster.failures
    assert {type(error) for _, error in cluster.failures} == {NotAMember}
    assert {name for name, _ in cluster.failures} == {"the broker of node 3"}
    cluster.failures.clear()


@with_partition.extend
async def with_a_lone_cluster(cluster, _):
    """A cluster whose node 3 is down; and a node 3 that leads a cluster of its own, stopped."""
    await cluster.nodes[3].crash()
    alone = SimNode(cluster, 3)
    alone.incarnation = "x"
    address, alone.endpoint = alone.endpoint, "founded-here:9500"
    alone.initial_peers = {3: alone.endpoint}
    alone.start()
    await cluster.until(lambda: alone.broker and alone.broker.controller.catalog.members(), "it")
    await alone.stop()
    alone.endpoint, alone.initial_peers = address, {3: address}
    yield cluster, alone


@pytest.mark.longer
@with_a_lone_cluster(seed=6)
async def test_a_node_with_the_data_of_another_cluster_stops_before_it_serves(cluster, alone):
    """It would lead all that its old cluster had, and take what clients send to the other one."""
    cluster.nodes[3] = alone
    alone.initial_peers = {}
    await cluster.nodes[1].crash()  # one that answers is enough
    alone.start()
    assert alone.starting is not None
    await alone.starting
    assert [type(error) for _, error in cluster.failures] == [NotAMember]
    assert "another cluster than node 2 at node-2:9500" in str(cluster.failures[0][1])
    cluster.failures.clear()


@pytest.mark.longer
@with_a_lone_cluster(seed=7)
async def test_a_node_with_the_data_of_another_cluster_stops_when_it_meets_its_peers(
    cluster, alone
):
    cluster.nodes[3] = alone
    alone.initial_peers = {}
    for node_id in (1, 2):
        await cluster.nodes[node_id].crash()
    alone.start()
    await asyncio.sleep(20.0)
    assert not cluster.failures, "nobody can tell yet"
    cluster.nodes[1].start()
    await asyncio.sleep(10.0)
    assert [type(error) for _, error in cluster.failures] == [NotAMember]
    cluster.failures.clear()


@pytest.mark.longer
@with_a_lone_cluster(seed=8)
async def test_a_former_address_of_a_member_that_moved_keeps_nobody_from_starting(cluster, alone):
    """Another cluster has it now. Node 1's settings are out of date, its catalog is not."""
    moved = cluster.nodes[3]
    moved.endpoint = "elsewhere:9500"
    moved.initial_peers = {**cluster.initial_peers, 3: moved.endpoint}
    moved.start()
    await cluster.until(
        lambda: all(
            (member := broker.controller.catalog.member(3)) is not None
            and member.peer_endpoint == moved.endpoint
            for broker in cluster.brokers()
        ),
        "the new address in the catalog",
    )
    alone.start()
    await cluster.nodes[2].crash()  # it could vouch for node 1
    await cluster.nodes[1].crash()
    cluster.nodes[1].start()
    await cluster.until(lambda: cluster.nodes[1].starting.done(), "node 1 at work")  # type: ignore[union-attr]
    await asyncio.sleep(20.0)
    await alone.crash()


@pytest.mark.longer
@with_partition(seed=3)
async def test_a_foreign_node_at_a_former_members_address_ends_nobody(cluster, _):
    await cluster.nodes[3].crash()
    foreign = cluster.nodes[3] = SimNode(cluster, 3)
    foreign.incarnation = "x"
    foreign.initial_peers = {3: foreign.endpoint}
    me = c.Announcement(
        node_id=3, incarnation="x", peer_endpoint="founded-here:9500", advertised="node-3:9400"
    )
    batch = foreign.engine.new_batch()
    batch.put(MEMBERSHIP_KEY, Membership("other", 1, (me,)).encode())
    foreign.engine.write(batch)
    foreign.start()
    await cluster.nodes[1].crash()
    await asyncio.sleep(10.0)  # node 2 is without a controller, and asks its peers
    cluster.nodes[1].start()
    await cluster.nodes[2].crash()
    await asyncio.sleep(10.0)  # node 1 as well, from its start on
    cluster.nodes[2].start()
    await cluster.until(
        lambda: all(cluster.nodes[n].broker.controller.leader_node in (1, 2) for n in (1, 2)),  # type: ignore[union-attr]
        "a controller",
    )


@with_partition
async def test_r14_a_node_that_can_not_tell_which_replica_was_here_has_lost_its_data(
    cluster, group_id
):
    node = cluster.nodes[3]
    await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "three replicas")
    await node.crash()
    batch = node.engine.new_batch()
    batch.put(keys.group_key(group_id, keys.IDENTITY), b"short")
    node.engine.write(batch)
    node.start()
    with pytest.raises(AssertionError, match="is not known"):
        await cluster.until(lambda: False, "a failure")
    assert [type(error) for _, error in cluster.failures] == [CorruptEntry]
    cluster.failures.clear()
