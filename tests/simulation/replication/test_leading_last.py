"""A node with the setting leads_last leads only what no other node can."""

import asyncio
from collections import Counter

import pytest

import quorumq
from cluster.controller.commands import SetDesiredReplicas
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.cli.nodes.cluster import problems_of, warnings_of
from quorumq.errors import QuorumqError
from tests.simulation.harness import simulated
from tests.simulation.replication.leading_last import led_by

pytestmark = pytest.mark.longer

PARTITIONS = 12
GROUPS = PARTITIONS + 1  # with the controller
FAR = 3


@simulated.extend
async def with_topic(cluster):
    servers = [cluster.client_endpoint(node_id) for node_id in (1, 2, 3)]
    async with quorumq.connect(
        servers, channels=cluster.clients.channel, rng=cluster.random
    ) as client:
        await client.admin.create_topic("t", partitions=PARTITIONS)
        await cluster.until(lambda: sum(counts(cluster)) == GROUPS, "leaders")
        yield cluster, client


def counts(cluster):
    return [len(led_by(cluster, node_id)) for node_id in (1, 2, 3)]


def terms(cluster):
    return {g.group_id: g.term for node_id in (1, 2, 3) for g in led_by(cluster, node_id)}


def record_wins(cluster, node_id):
    """Returns a list that collects the groups that the node comes to lead from now on."""
    member, won = cluster.nodes[node_id].broker.cluster, []

    def changed(group_id):
        if member.host.peers.leader_node(group_id) == node_id:
            won.append(group_id)

    member.watch_leaders(changed)
    return won


async def assert_no_elections(cluster):
    before = terms(cluster)
    await asyncio.sleep(11.0)  # two rounds of the balancer
    assert terms(cluster) == before


@pytest.mark.parametrize("workers", [1, 2])
@with_topic(leading_last=[FAR])
async def test_the_others_share_all_leaderships_from_the_start(cluster, client, *, workers):
    catalog = cluster.brokers()[0].catalog
    rows = map(catalog.group, catalog.topic_by_name("default/t").group_ids)
    assert Counter(catalog.desired_machines(row)[0] for row in rows) == {1: 6, 2: 6}
    assert sorted(counts(cluster)[:2]) == [6, 7]
    await assert_no_elections(cluster)
    seen = await client.admin.get_cluster()
    assert [node.leads_last for node in seen.nodes] == [False, False, True]
    assert problems_of(seen) + warnings_of(seen) == []


@with_topic(leading_last=[FAR])
async def test_it_wins_no_first_election_of_a_group_that_prefers_it(cluster, client):
    won = record_wins(cluster, FAR)
    await cluster.create_topic("default/assigned", partitions=3)
    for number in range(3):
        await client.routing.declare_queue(f"shared-{number}")
    groups = len(list(cluster.brokers()[0].catalog.groups()))
    await cluster.until(lambda: sum(counts(cluster)) == groups, "leaders", within_s=0.3)
    assert won == []


@pytest.mark.parametrize("ending", ["stop", "crash"])
@with_topic(leading_last=[FAR])
async def test_a_third_node_takes_over_from_one_that_ends(cluster, _client, *, ending):
    won = record_wins(cluster, FAR)
    await getattr(cluster.nodes[1], ending)()
    await cluster.until(lambda: counts(cluster) == [0, GROUPS, 0], "takeover", within_s=2.0)
    assert won == []


@with_topic(leading_last=[FAR])
async def test_it_steps_in_for_unfit_nodes_and_returns_everything_at_once(cluster, _client):
    first, second = (cluster.nodes[node_id].broker for node_id in (1, 2))
    for broker in first, second:
        broker.cluster.set_avoids_leadership(True)
    await asyncio.sleep(0.05)
    for broker in first, second:
        await broker.hand_over_leaderships(within_s=1.0)
    await cluster.until(lambda: counts(cluster) == [0, 0, GROUPS], "takeover", within_s=0.2)
    await assert_no_elections(cluster)
    second.cluster.set_avoids_leadership(False)
    await cluster.until(lambda: counts(cluster) == [0, GROUPS, 0], "return", within_s=1.5)


@with_topic(leading_last=[FAR])
async def test_it_takes_over_from_a_stopping_node_if_the_third_is_behind(cluster, client):
    await client.admin.create_topic("busy", partitions=1)
    await client.admin.transfer_leader("busy", 0, to_node_id=1)
    (group_id,) = cluster.brokers()[0].catalog.topic_by_name("default/busy").group_ids
    group = cluster.leader(group_id).group
    # Node 2 stays alive and willing, but accepts no entries.
    cluster.nodes[2].broker.cluster.host._intake.takes = lambda _group, _message: False
    async with client.producer("busy") as producer:
        for _ in range(140):
            await producer.send(b"x")
    assert group.is_leader
    cluster.nodes[1].broker.cluster.start_draining()
    await cluster.nodes[1].broker.hand_over_leaderships(within_s=0.3)
    assert group_id in [one.group_id for one in led_by(cluster, FAR)]


@with_topic(leading_last=[FAR])
async def test_it_stays_last_after_its_own_disk_has_recovered(cluster, _client):
    far, near = cluster.nodes[FAR].broker.cluster, cluster.nodes[1].broker.cluster
    for is_full, expected in (True, []), (False, [FAR]):
        far.set_avoids_leadership(is_full)
        await asyncio.sleep(0.05)
        assert near.possible_leaders([FAR]) == expected
        assert near.possible_leaders([FAR, 2]) == [2]


@pytest.mark.exhaustive
@with_topic(leading_last=[FAR])
async def test_it_keeps_the_controller_only_while_the_others_miss_each_other(cluster, _client):
    def leads_controller():
        return CONTROLLER_GROUP_ID in [group.group_id for group in led_by(cluster, FAR)]

    cluster.network.partition([1], [2])
    await cluster.until(leads_controller, "move of the controller", within_s=5.0)
    await asyncio.sleep(6.0)
    await assert_no_elections(cluster)
    cluster.network.heal()
    await cluster.until(lambda: not leads_controller(), "return", within_s=3.0)


@with_topic(leading_last=[FAR])
async def test_a_transfer_to_it_is_refused_while_another_node_can_lead(cluster, client):
    for topic in "t", "":
        with pytest.raises(QuorumqError, match="node 3 has the setting leads_last") as refused:
            await client.admin.transfer_leader(topic, 0, to_node_id=FAR)
        assert refused.value.reason == "OPERATION_CONFLICT"
        for _ in range(3):
            assert (await client.admin.transfer_leader(topic, 0)).node_id != FAR


@with_topic(leading_last=[2, 3])
async def test_a_drained_node_passes_its_leaderships_to_such_nodes(cluster, client):
    await client.admin.create_topic("single", partitions=3, replication_factor=1)
    await client.admin.delete_topic("t")
    await client.admin.drain_node(1)
    catalog = cluster.brokers()[0].catalog
    await cluster.until(lambda: not catalog.replica_count_on(1), "drain")


@with_topic(leading_last=[1, 2, 3])
async def test_a_cluster_of_only_such_nodes_is_balanced_and_calm(cluster, client):
    assert sorted(counts(cluster)) == [4, 4, 5]
    await assert_no_elections(cluster)
    await cluster.nodes[1].stop()
    await cluster.until(lambda: sum(counts(cluster)) == GROUPS, "handover", within_s=0.2)
    cluster.nodes[1].start()
    await cluster.until(lambda: sorted(counts(cluster)) == [4, 4, 5], "balance")
    await assert_no_elections(cluster)
    assert (await client.admin.transfer_leader("t", 0, to_node_id=FAR)).node_id == FAR


@with_topic(leading_last=[2, 3], workers=2)
async def test_the_only_other_node_moves_a_leader_between_its_workers(cluster, _client):
    catalog = cluster.brokers()[0].catalog
    group_id = catalog.topic_by_name("default/t").group_ids[0]
    nodes = catalog.group(group_id).desired_nodes()
    leader = cluster.leader(group_id).group.replica_id
    sibling = next(w.node_id for w in cluster.machines[1].workers if w.node_id not in nodes)
    command = SetDesiredReplicas(group_id=group_id, generation=0, node_ids=(sibling, *nodes[1:]))
    await cluster.brokers()[0].controller.propose(command)
    await cluster.until(lambda: not catalog.group(group_id).replica(leader), "move", within_s=3.0)
    await cluster.until(lambda: counts(cluster) == [GROUPS, 0, 0], "return", within_s=3.0)
