"""Checks that the members of groups live in the internal partitions, and how they get there."""

import asyncio

import pytest

from cluster import features
from cluster.controller import apply_groups
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.api.topics.groups import (
    GroupError,
    GroupJoin,
    GroupRefused,
    GroupState,
    GroupSync,
    MemberClaim,
)
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.delivery.kafka_groups import terms
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.stores import GroupRowStore
from node.server.observability.replica_metrics import replica_metrics
from node.store.metadata.coordinator_placement import CoordinatorPlacement
from node.store.metadata.objects.group_records import encode_group
from node.store.metadata.objects.model import OBJECT_BYTES_MAX
from node.store.metadata.topics.commands import DeleteTopic
from node.store.metadata.topics.model import GROUPS_TOPIC
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.groups.catalog_entries import entry_of
from tests.simulation.groups.harness import (
    SESSION_S,
    TOPIC,
    SimulatedMember,
    controller_of,
    coordinator_of,
    fails,
    filled_topic,
    persistently,
    shard_of,
)


def controller_index(cluster):
    broker = cluster.nodes[controller_of(cluster)].broker
    return broker.cluster.host.groups[CONTROLLER_GROUP_ID].last_index


async def rebalanced(member):
    """Rejoins once the coordinator asks for it."""
    with fails("REBALANCE_IN_PROGRESS"):
        await member.stay(60)
    await member.enter()


@pytest.mark.longer
@pytest.mark.parametrize(
    ("count", "nodes"), [(16, 1), pytest.param(1_000, 3, marks=pytest.mark.exhaustive)]
)
def test_active_groups_cause_no_controller_entries(count, nodes):
    async def live(cluster, name, started, may_go):
        first, second = SimulatedMember(cluster, name), SimulatedMember(cluster, name)
        async with starts:
            await first.enter()
        started.append(name)
        while not may_go.is_set():
            await first.stay(2)
        await first.commit(1)
        await asyncio.gather(second.enter(), rebalanced(first))
        await asyncio.gather(second.commit(2, partition=1), first.stay(2))
        await first.leave()
        await rebalanced(second)
        assert second.claim.generation == 3
        assert await second.committed() == {(TOPIC, 0): 1, (TOPIC, 1): 2}

    async def scenario(cluster):
        await filled_topic(cluster)
        started, may_go = [], asyncio.Event()
        names = [f"group-{number}" for number in range(count)]
        groups = asyncio.gather(*(live(cluster, name, started, may_go) for name in names))
        await cluster.until(lambda: len(started) == count or groups.done(), "the groups")
        await asyncio.sleep(3)
        before = controller_index(cluster)
        may_go.set()
        await groups
        assert controller_index(cluster) == before
        assert len({shard_of(cluster, name) for name in names}) == 8
        assert len({coordinator_of(cluster, name) for name in names}) == nodes

    starts = asyncio.Semaphore(200)
    with_api.run(scenario, nodes=nodes)


def stop_after(monkeypatch, owner, name):
    """Makes the first call of a method hang after it has run. Returns an event for that moment."""
    original, has_run = getattr(owner, name), asyncio.Event()

    async def stopping(*arguments):
        result = await original(*arguments)
        if not has_run.is_set():
            has_run.set()
            await asyncio.Future()
        return result

    monkeypatch.setattr(owner, name, stopping)
    return has_run


async def store_members_in_the_catalog(cluster):
    """Leaves the group as releases before 0.4.0 stored it, without the internal topic."""
    groups = api_of(cluster, coordinator_of(cluster)).groups._coordinator
    term = await groups.term_of("billing")
    with term.open("billing") as group, pytest.MonkeyPatch.context() as patch:
        patch.setattr(HostedGroup, "check_catalog_object", lambda _: None)
        await group._put_object(encode_group(term.store.record("billing")), Deadline(5))
        await delete_shards(cluster)


async def delete_shards(cluster):
    access = api_of(cluster).groups._coordinator._placement._access
    command = DeleteTopic(topic_id=access.catalog.internal_topic(GROUPS_TOPIC).topic_id)
    await access.command(lambda: command, object, Deadline(5))


STEPS = {
    "creation": (CoordinatorPlacement, "create"),
    "term": (GroupRowStore, "begin"),
    "rows": (GroupRowStore, "put"),
    "object": (HostedGroup, "_put_object"),
}


@pytest.mark.parametrize(
    ("nodes", "step"),
    [
        *((1, step) for step in STEPS),
        pytest.param(3, None, marks=pytest.mark.longer),
        *(pytest.param(3, step, marks=pytest.mark.exhaustive) for step in STEPS),
    ],
)
def test_a_group_is_carried_over_without_a_rebalance_despite_a_crash(monkeypatch, nodes, step):
    async def scenario(cluster):
        await filled_topic(cluster)
        members = [SimulatedMember(cluster), SimulatedMember(cluster, instance="two")]
        await asyncio.gather(*(member.enter() for member in members))
        await members[0].commit(3)
        before = await members[0].describe()
        await store_members_in_the_catalog(cluster)
        assert len(entry_of(cluster).members) == 2
        has_run = step and stop_after(monkeypatch, *STEPS[step])
        await cluster.nodes[nodes].stop()
        cluster.nodes[nodes].start()
        if has_run:
            await has_run.wait()
            for node in cluster.nodes.values():
                await node.crash()
            for node in cluster.nodes.values():
                node.start()
        for _ in range(SESSION_S // 2 + 1):
            await asyncio.sleep(2)
            for member in members:
                await persistently(member, member.heartbeat)
        entry = entry_of(cluster)
        assert (entry.has_members, len(entry.members), entry.active_topics) == (True, 0, [TOPIC])
        assert await persistently(members[0], members[0].describe) == before
        assert await members[0].committed() == {(TOPIC, 0): 3}
        await members[0].commit(4)
        assert await members[0].committed() == {(TOPIC, 0): 4}

    with_api.run(scenario, nodes=nodes)


@pytest.mark.parametrize(("limit", "used"), [("PARTITIONS_MAX", 2), ("REPLICAS_MAX", 3)])
@with_api(nodes=1)
async def test_a_cluster_at_its_limit_gets_the_partitions_of_groups(
    cluster, *, monkeypatch, limit, used
):
    monkeypatch.setattr(apply_groups, limit, used)
    await filled_topic(cluster, partitions=2)
    member = SimulatedMember(cluster)
    await member.enter()
    await member.commit(3)
    assert await member.committed() == {(TOPIC, 0): 3}
    with pytest.raises(RequestRefused, match=f"can have {used} "):
        await filled_topic(cluster, "default/other")


@with_api(nodes=1)
async def test_groups_wait_for_the_machine_version_that_exempts_their_partitions(
    cluster, *, monkeypatch
):
    monkeypatch.setattr(apply_groups, "PARTITIONS_MAX", 2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(features, "EXEMPT_GROUPS_TOPIC", features.MACHINE_VERSION + 1)
        with pytest.raises(GroupRefused, match="can have 2 partitions") as refused:
            await filled_topic(cluster, partitions=2)
    assert refused.value.error is GroupError.COORDINATOR_NOT_AVAILABLE
    member = SimulatedMember(cluster)
    await persistently(member, member.enter)


@with_api(nodes=1)
async def test_a_listing_of_no_groups_creates_no_partitions(cluster):
    assert await SimulatedMember(cluster).listed() == []
    assert cluster.brokers()[0].catalog.internal_topic(GROUPS_TOPIC) is None


@pytest.mark.parametrize("first_call", ["list", "fetch", "delete"])
@with_api
async def test_any_call_serves_a_stored_group_that_has_no_partitions(cluster, *, first_call):
    """A restore and a mirror bring groups without the internal topic."""
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    await member.commit(3)
    await delete_shards(cluster)
    await asyncio.sleep(1)
    if first_call == "list":
        assert await persistently(member, member.listed) == ["billing"]
    elif first_call == "fetch":
        assert await persistently(member, member.committed) == {(TOPIC, 0): 3}
    else:
        request = admin.DeleteConsumerGroupRequest(name="billing")
        await api_of(cluster).admin.delete_consumer_group(request, ANYONE)
        await cluster.until(lambda: entry_of(cluster) is None, "the deletion")


@pytest.mark.parametrize("step", ["rows", "object"])
@with_api(nodes=1)
async def test_the_departure_of_the_last_member_is_completed_after_a_crash(
    cluster, *, monkeypatch, step
):
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    await member.enter()
    has_run = stop_after(monkeypatch, *STEPS[step])
    leaving = asyncio.ensure_future(member.leave())
    await has_run.wait()
    await cluster.nodes[1].crash()
    leaving.cancel()
    cluster.nodes[1].start()
    await asyncio.sleep(4)
    entry = entry_of(cluster)
    assert (entry.has_members, entry.active_topics, entry.generation) == (False, [], 2)
    assert cluster.leader(shard_of(cluster)).store.machine.group_rows.groups == {}


@with_api(nodes=1)
async def test_the_object_of_a_group_with_members_is_repaired_after_a_late_write(cluster):
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    await member.enter()
    coordinator = member.api._coordinator
    with (await coordinator.term_of("billing")).open("billing") as group:
        await coordinator._objects.delete(lambda: group.catalog_object, Deadline(5))
    await member.stay(2)
    assert entry_of(cluster).active_topics == [TOPIC]


async def join_with(cluster, group, metadata):
    request = GroupJoin(
        session_timeout_ms=60_000,
        rebalance_timeout_ms=60_000,
        protocol_type="connect",
        protocols={"default": metadata},
        requires_member_id=False,
    )
    api = SimulatedMember(cluster, group).api
    joined = await api.join(group, request, ANYONE)
    claim = MemberClaim(joined.member_id, None, joined.generation)
    await api.sync(group, GroupSync(claim=claim, assignments={}), ANYONE)


@with_api(nodes=1)
async def test_members_beyond_the_size_of_an_object_survive_a_restart(cluster):
    await filled_topic(cluster)
    sizes = [OBJECT_BYTES_MAX, 1 << 20]  # The second group fills a page.
    names = [name for n in range(99) if shard_of(cluster, name := f"g{n}") == shard_of(cluster)][:3]
    joins = [(name, size) for name in names for size in sizes]
    await ask_each(joins, lambda one: join_with(cluster, one[0], cluster.random.randbytes(one[1])))
    members = [SimulatedMember(cluster, name) for name in names]
    before = [await member.describe() for member in members]
    assert {(one.state, len(one.members)) for one in before} == {(GroupState.STABLE, 2)}
    await cluster.nodes[1].crash()
    cluster.nodes[1].start()
    assert [await persistently(member, member.describe) for member in members] == before


def test_the_partitions_of_a_node_share_its_memory_limit(monkeypatch):
    monkeypatch.setattr(terms, "ALL_GROUPS_BYTES_MAX", 100_000)

    async def scenario(cluster):
        await filled_topic(cluster)
        assert shard_of(cluster, "g") != shard_of(cluster, "h")
        await join_with(cluster, "g", bytes(60_000))
        with fails("GROUP_MAX_SIZE_REACHED"):
            await join_with(cluster, "h", bytes(60_000))

    with_api.run(scenario, nodes=1)


@pytest.mark.longer
@with_api
async def test_every_node_shows_the_members(cluster):
    await filled_topic(cluster)
    members = [SimulatedMember(cluster) for _ in range(2)]
    await asyncio.gather(*(member.enter() for member in members))
    ids, gauges = [member.claim.member_id for member in members], []
    for node_id, node in cluster.nodes.items():
        api, broker = api_of(cluster, node_id).admin, node.broker
        request = admin.DescribeSubscriptionRequest(topic=TOPIC, name="billing")
        described = await api.describe_subscription(request, ANYONE)
        assert [one.session_id for one in described.partitions] == ids
        listed = await api.list_consumer_groups(admin.ListConsumerGroupsRequest(), ANYONE)
        assert [(one.state, one.member_count) for one in listed.groups] == [("Stable", 2)]
        statistics = await api.get_statistics(admin.GetStatisticsRequest(), ANYONE)
        assert [one.consumers for one in statistics.subscriptions] == [2]
        for family in await replica_metrics(broker.cluster, broker.catalog, broker.replicas.all()):
            if family.name.endswith("subscription_consumers"):
                gauges += [sample.value for sample in family.samples]
    assert max(gauges) == 2
