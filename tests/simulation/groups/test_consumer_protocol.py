"""Runs groups with `group.protocol=consumer` on simulated nodes."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from kafka.protocol.admin import CreatePartitionsRequest, DeleteTopicsRequest

from node.api.topics.groups import ConsumerGroupMachine, GroupHeartbeat, OwnedPartitions
from node.delivery.kafka_groups.model import MemberClaim
from node.protocols.kafka.names import kafka_name
from tests.simulation.api.adapters import api_of
from tests.simulation.api.secured import TOPIC, refused, secured
from tests.simulation.groups.harness import coordinator_for, coordinator_of, fails
from tests.simulation.groups.wire_members import (
    REBALANCE_TIMEOUT_S,
    ClassicConsumer,
    EpochConsumer,
    settle,
)
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.transactions import SimulatedProducer, succeed
from tests.simulation.mirrors.test_read_only import with_clients


@with_kafka(nodes=1).extend
async def with_orders(cluster, *, partitions):
    """Also passes a function that makes a member from its id."""
    await cluster.connect().create_topic("orders", partitions)
    await coordinator_for(cluster, "g")
    yield cluster, partial(EpochConsumer, cluster)


@pytest.mark.longer
@with_orders(partitions=4)
async def test_a_partition_moves_only_after_its_owner_has_given_it_up(cluster, consumer):
    old, new = consumer("old"), consumer("new")
    assert await settle(old) == [4]
    epoch = old.epoch
    assert (await new.beat(), new.owned, new.response.heartbeat_interval_ms) == ("NONE", set(), 500)
    await old.beat()
    (moving, _), (staying, _) = sorted(old.owned - old.assigned), sorted(old.assigned)
    await new.beat()
    assert (old.epoch, new.owned, (await old.describe()).group_state) == (
        epoch,
        set(),
        "Reconciling",
    )
    assert await old.commit({moving: 7}, leader_epoch=3) == "NONE"
    assert await settle(old, new) == [2, 2]
    assert new.response.heartbeat_interval_ms == 5_000
    row = (await new.committed([moving], member_id="new", member_epoch=new.epoch))[moving]
    assert (row.committed_offset, row.committed_leader_epoch) == (7, 3)
    assert await new.committed([moving], member_id="new", member_epoch=1) == "STALE_MEMBER_EPOCH"
    assert await old.commit({staying: 1}, epoch=epoch) == "NONE"
    assert await old.commit({moving: 1}, epoch=epoch) == "STALE_MEMBER_EPOCH"
    assert await old.commit({moving: 1}, epoch=epoch, version=8) == "ILLEGAL_GENERATION"
    assert (await old.leave(), await settle(new)) == ("NONE", [4])
    assert await old.commit({staying: 2}, epoch=epoch) == "UNKNOWN_MEMBER_ID"


@pytest.mark.longer
@with_orders(partitions=4)
async def test_members_that_do_not_revoke_or_stay_silent_are_removed(cluster, consumer):
    stuck, new, last = consumer("stuck"), consumer("new"), consumer("last")
    await settle(stuck)
    for _ in range(REBALANCE_TIMEOUT_S // 4):
        assert (await new.beat(), await stuck.beat(), new.owned) == ("NONE", "NONE", set())
        await asyncio.sleep(4.1)
    assert (await stuck.beat(), await settle(new)) == ("UNKNOWN_MEMBER_ID", [4])
    await asyncio.sleep(44)
    assert await settle(last) == [0]
    await asyncio.sleep(2)
    assert (await settle(last), await new.beat()) == ([4], "UNKNOWN_MEMBER_ID")


@pytest.mark.longer
@with_orders(partitions=1)
async def test_an_expression_follows_new_grown_and_recreated_topics(cluster, consumer):
    members = [consumer(name, topics=(), regex="ord.*s|team/.*") for name in "ab"]
    client = cluster.connect()
    assert sum(await settle(*members)) == 1
    for name in ("ordinals", "borders", "orders2"):
        await client.create_topic(name, 3)
    for member in members:  # The first one to notice the topic must not get all of it.
        await member.beat()
        assert len(member.owned) == 2
    grown = CreatePartitionsRequest.CreatePartitionsTopic(name="orders", count=3, assignments=None)
    await client.call(CreatePartitionsRequest(topics=[grown], timeout_ms=9_000), 3)
    assert await settle(*members) == [3, 3]
    await client.call(DeleteTopicsRequest(topic_names=["ordinals"], timeout_ms=9_000), 5)
    created = await client.create_topic("ordinals", 1)
    assert await settle(*members) == [2, 2]
    rows = [
        row
        for one in (await members[0].describe()).members
        for row in one.assignment.topic_partitions
    ]
    assert {row.topic_id for row in rows if row.topic_name == "ordinals"} == {created.topic_id}
    for bad in ("a)(b", "(?=a)", r"(a)\1", "a" * 2_000, r"(?:\B){6000}"):
        assert await consumer("c", regex=bad).beat() == "INVALID_REGULAR_EXPRESSION"
    assert await settle(consumer("d", "other", (), regex="(.*)*(.*)*(.*)*!")) == [0]


@pytest.mark.longer
@pytest.mark.parametrize("is_cooperative", [True, False])
@with_orders(partitions=6)
async def test_a_rolling_restart_changes_the_protocol_in_both_directions(
    cluster, consumer, *, is_cooperative
):
    classic = partial(ClassicConsumer, cluster, is_cooperative=is_cooperative)
    members, observer = [classic() for _ in range(3)], consumer("observer")
    assert await settle(*members) == [2, 2, 2]
    for turn in range(6):
        await members.pop(0).leave()
        identities = [one.member_id for one in members]
        members.append(consumer(f"new{turn}") if turn < 3 else classic())
        assert await settle(*members) == [2, 2, 2]
        assert [one.member_id for one in members[:2]] == identities
        assert await members[0].commit(dict.fromkeys(members[0].owned, turn)) == "NONE"
        types = sorted(one.member_type for one in (await observer.describe()).members)
        assert types == [[0, 0, 1], [0, 1, 1], [1, 1, 1], [0, 1, 1], [0, 0, 1], []][turn]


@with_orders(partitions=1)
async def test_a_group_with_a_custom_assignor_is_not_converted(cluster, consumer):
    classic, new = ClassicConsumer(cluster), consumer("new")
    classic.protocol, classic.user_data = "stream", b"tasks"
    await settle(classic)
    assert (await new.beat(), await classic.beat()) == ("GROUP_ID_NOT_FOUND", "NONE")
    assert "custom assignor" in new.response.error_message
    assert (await classic.leave(), await settle(new)) == ("NONE", [1])


@pytest.mark.longer
@with_orders(partitions=4, nodes=3)
async def test_a_failover_during_a_move_keeps_the_partition_with_its_owner(cluster, consumer):
    old, new = consumer("old"), consumer("new", instance="two")
    await settle(old)
    await new.beat()
    await old.beat()
    kept = set(old.assigned)
    await cluster.nodes[coordinator_of(cluster, "g")].crash()
    for member in (new, old, new):
        error = ""
        while error != "NONE":
            await asyncio.sleep(0.2)
            with suppress(ConnectionError):
                error = await member.beat()
            assert error not in ("UNKNOWN_MEMBER_ID", "FENCED_MEMBER_EPOCH")
    assert (len(old.owned), new.owned) == (4, set())
    assert (await settle(old, new), old.owned) == ([2, 2], kept)


@pytest.mark.exhaustive
@with_orders(partitions=300)
async def test_a_member_that_joins_a_group_of_100_stops_only_what_moves(cluster, consumer):
    members = [consumer(f"member{number}") for number in range(100)]
    assert await settle(*members) == [3] * 100
    before, new = [set(member.owned) for member in members], consumer("new")
    for _ in range(3):
        for member in (new, *members):
            member.revoke()
            assert await member.beat() == "NONE"
        stopped = [had - member.assigned for had, member in zip(before, members, strict=True)]
        assert sum(map(len, stopped)) == 2
    assert new.owned == set().union(*stopped)


@pytest.mark.longer
@secured
async def test_a_member_gets_only_the_topics_that_it_may_consume(setup):
    await setup.topic("shop/other", partitions=1)
    alice = await setup.user("alice", f"consume {TOPIC}")
    bob = await setup.user("bob", "consume shop/other")
    (node_id,) = await setup.api.groups.find_coordinators(["g"], alice())
    groups, epoch = api_of(setup.cluster, node_id).groups, 0

    async def topics(context=alice, member_id="a", **fields):
        nonlocal epoch
        await asyncio.sleep(0.5)
        owned = OwnedPartitions({})
        request = GroupHeartbeat(member_id=member_id, epoch=epoch, owned=owned, **fields)
        answer, _ = await groups.beat(
            "g", request, context(), machine=ConsumerGroupMachine, spelling=kafka_name
        )
        epoch = answer.epoch
        return sorted(topic.name for topic in answer.assignment)

    with fails("TOPIC_AUTHORIZATION_FAILED"):
        await topics(names=(TOPIC, "shop/other"))
    assert await topics(regex="shop/.*") == [TOPIC]
    for regex in (None, "shop/.*"):
        with refused("PERMISSION_DENIED"):
            await topics(bob, regex=regex)
    with refused("PERMISSION_DENIED"):
        await groups.describe_epochs("g", ConsumerGroupMachine, bob())
    await setup.grant("alice", "consume shop/other")
    assert await topics() == [TOPIC, "shop/other"]
    await setup.revoke("alice", f"consume {TOPIC}")
    assert await topics() == ["shop/other"]
    await setup.revoke("alice", "consume shop/other")
    assert await topics() == []
    await setup.grant("alice", f"consume {TOPIC}")
    assert await topics() == [TOPIC]


@pytest.mark.longer
@with_clients
async def test_a_member_continues_on_a_promoted_standby(source, standby, old, new):
    await old.kafka.create_topic("orders")
    first, member = ("orders", 0), EpochConsumer(source.cluster, "a")
    await settle(member)
    assert await member.commit({first: 0}, leader_epoch=3) == "NONE"
    await standby.mirror()
    await standby.caught_up()
    member.disconnect()
    member.cluster = standby.cluster
    assert (await member.beat(), await member.beat()) == (
        "UNKNOWN_MEMBER_ID",
        "POLICY_VIOLATION",
    )
    await standby.promote()
    assert await settle(member) == [1]
    assert (await member.committed([first]))[first].committed_leader_epoch == 3


@pytest.mark.longer
@with_orders(partitions=2)
async def test_a_transaction_cannot_commit_for_the_partition_of_another_member(cluster, consumer):
    old, new = consumer("old"), consumer("new")
    assert await settle(old, new) == [1, 1]
    ((_, own),), ((_, moved),) = old.owned, new.owned
    producer = SimulatedProducer(cluster.connect())
    await succeed(producer.init())
    claim = MemberClaim("old", None, old.epoch)
    stage = partial(producer.stage, 1, topic="orders", group="g", claim=claim)
    assert await stage(partition=moved) == "ILLEGAL_GENERATION"
    await succeed(stage(partition=own))
