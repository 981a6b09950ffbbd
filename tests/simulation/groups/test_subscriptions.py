"""Checks that a group's offsets and members are those of ordinary stream subscriptions."""

import asyncio

import pytest

from node.api.topics.groups import GroupState
from node.delivery.kafka_groups import coordinator
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.secured import refused
from tests.simulation.api.subscriber import subscribe
from tests.simulation.groups.harness import (
    TOPIC,
    SimulatedMember,
    coordinator_for,
    fails,
    filled_topic,
)

NAMED = {"topic": TOPIC, "subscription": "billing"}
OTHER = "shop/refunds"


async def subscriptions(cluster):
    listed = await api_of(cluster).admin.list_subscriptions(
        admin.ListSubscriptionsRequest(), ANYONE
    )
    return [(row.topic, row.name) for row in listed.subscriptions]


@pytest.mark.longer
@with_api
async def test_lag_and_members_appear_in_the_subscription_of_each_topic(cluster):
    api = api_of(cluster, 2)
    for name in (TOPIC, OTHER):
        await filled_topic(cluster, name)
    members = [SimulatedMember(cluster, "billing", TOPIC, OTHER) for _ in range(2)]
    await asyncio.gather(*(member.enter() for member in members))
    ids = [member.claim.member_id for member in members]
    assert await members[0].committed() == {}
    await members[0].commit(3)
    await members[1].commit(99, 1, OTHER)
    assert await members[0].committed() == {(TOPIC, 0): 3, (OTHER, 1): 99}
    for topic, lags in ((TOPIC, [2, None]), (OTHER, [None, 0])):
        request = admin.DescribeSubscriptionRequest(topic=topic, name="billing")
        rows = (await api.admin.describe_subscription(request, ANYONE)).partitions
        assert [None if row.has_no_offset else row.backlog_records for row in rows] == lags
        assert [row.session_id for row in rows] == ids
    sessions = (await api.admin.list_sessions(admin.ListSessionsRequest(**NAMED), ANYONE)).sessions
    assert {one.session_id: one.partitions for one in sessions} == {ids[0]: [0], ids[1]: [1]}
    sampled = await api.admin.get_statistics(admin.GetStatisticsRequest(topics=[TOPIC]), ANYONE)
    assert [one.consumers for one in sampled.subscriptions] == [2]
    await api.admin.kick_session(admin.KickSessionRequest(**NAMED, session_id=ids[1]), ANYONE)
    with fails("UNKNOWN_MEMBER_ID"):
        await members[1].heartbeat()


@with_api(nodes=1)
async def test_native_consumers_and_members_take_turns_on_the_same_positions(cluster):
    api, member = api_of(cluster), SimulatedMember(cluster)
    await filled_topic(cluster, partitions=1)
    await member.enter()
    await member.commit(2)
    seek = admin.SeekRequest(**NAMED, start={"offset": 4}, allow_data_loss=True)
    with refused("OPERATION_CONFLICT", "Kafka"):
        await api.admin.seek(seek, ANYONE)
    with refused("OPERATION_CONFLICT", "Kafka"):
        await api.commit(pb.CommitRequest(**NAMED, positions=[{"position": 1}]), ANYONE)
    with refused("OPERATION_CONFLICT", "Kafka"):
        async with subscribe(api, pb.OpenSession(**NAMED, window_records=10), ANYONE):
            pass
    await member.leave()
    member = SimulatedMember(cluster)
    async with subscribe(api, pb.OpenSession(**NAMED, window_records=10), ANYONE):
        await asyncio.sleep(3)
        with fails("INCONSISTENT_GROUP_PROTOCOL"):
            await member.join()
        with fails("UNKNOWN_MEMBER_ID"):
            await member.commit(0)
        with fails("NON_EMPTY_GROUP"):
            await member.api.delete("billing", ANYONE)
        positions = (await api.get_positions(pb.GetPositionsRequest(**NAMED), ANYONE)).positions
        assert positions[0].position == 2
    await api.admin.seek(seek, ANYONE)
    await member.enter()
    assert await member.committed() == {(TOPIC, 0): 4}


@with_api(nodes=1)
async def test_a_seek_to_a_time_compares_the_timestamps_that_kafka_compares(cluster):
    api, member = api_of(cluster), SimulatedMember(cluster)
    await cluster.create_topic(TOPIC, partitions=1, replication_factor=1)
    records = [Record(value=b"", timestamp_ms=time_ms) for time_ms in (100, 300, 200, 400)]
    await api.publisher.publish(TOPIC, records, ANYONE)
    await coordinator_for(cluster)
    await member.enter()
    await member.commit(0)
    await member.leave()
    config = {"kind": admin.SUBSCRIPTION_KIND_STREAM}
    native = admin.CreateSubscriptionRequest(topic=TOPIC, name="native", config=config)
    await api.admin.create_subscription(native, ANYONE)
    for name, time_ms, offset in ("billing", 200, 1), ("billing", 401, 4), ("native", 401, 0):
        start = {"time_ms": time_ms}
        seek = admin.SeekRequest(topic=TOPIC, subscription=name, start=start, allow_data_loss=True)
        (moved,) = (await api.admin.seek(seek, ANYONE)).positions
        assert moved.position == offset


@with_api
async def test_a_queue_of_the_groups_name_is_left_alone(cluster):
    await filled_topic(cluster)
    config = {"kind": admin.SUBSCRIPTION_KIND_QUEUE}
    request = admin.CreateSubscriptionRequest(topic=TOPIC, name="billing", config=config)
    await api_of(cluster).admin.create_subscription(request, ANYONE)
    member = SimulatedMember(cluster)
    for request in (member.join(), member.commit(1)):
        with fails("INCONSISTENT_GROUP_PROTOCOL"):
            await request
    await member.api.delete("billing", ANYONE)
    assert await subscriptions(cluster) == [(TOPIC, "billing")]


@pytest.mark.parametrize("kind", ["QUEUE", "STREAM"])
@with_api(nodes=1)
async def test_a_subscription_that_others_use_keeps_a_member_from_that_topic_only(cluster, *, kind):
    api, free = api_of(cluster), "default/free"
    for name in (TOPIC, free):
        await filled_topic(cluster, name, partitions=1)
    config = {"kind": f"SUBSCRIPTION_KIND_{kind}"}
    request = admin.CreateSubscriptionRequest(topic=TOPIC, name="billing", config=config)
    await api.admin.create_subscription(request, ANYONE)
    member = SimulatedMember(cluster, "billing", free, TOPIC)
    async with subscribe(api, pb.OpenSession(**NAMED, window_records=10), ANYONE):
        await asyncio.sleep(3)
        await member.enter()
        await member.commit(2)
        assert await member.committed((free, 0)) == {(free, 0): 2}
        with fails("INCONSISTENT_GROUP_PROTOCOL"):
            await member.committed((TOPIC, 0))


@with_api(nodes=1)
async def test_offsets_follow_added_partitions_and_end_with_their_topic(cluster):
    api, member = api_of(cluster).admin, SimulatedMember(cluster, "ü/" * 300)
    await filled_topic(cluster, partitions=1)
    await member.commit(4)
    with fails("UNKNOWN_TOPIC_OR_PARTITION"):
        await member.commit(1, partition=1)
    mask = {"paths": ["partitions"]}
    grow = admin.AlterTopicRequest(name=TOPIC, config={"partitions": 2}, update_mask=mask)
    await api.alter_topic(grow, ANYONE)
    assert await member.committed() == {(TOPIC, 0): 4}
    await member.commit(1, partition=1)
    assert await member.committed() == {(TOPIC, 0): 4, (TOPIC, 1): 1}
    assert await member.listed() == [member.group]
    await api.delete_topic(admin.DeleteTopicRequest(name=TOPIC), ANYONE)
    await filled_topic(cluster, partitions=1)
    assert await member.committed((TOPIC, 0)) == {}


@pytest.mark.longer
@with_api(nodes=1)
async def test_offsets_do_not_expire_while_members_come_and_go_without_committing(cluster):
    await filled_topic(cluster, partitions=1)
    config = {"kind": admin.SUBSCRIPTION_KIND_STREAM, "idle_expiry_ms": 12_000}
    request = admin.CreateSubscriptionRequest(topic=TOPIC, name="billing", config=config)
    await api_of(cluster).admin.create_subscription(request, ANYONE)
    await SimulatedMember(cluster).commit(5)
    for _ in range(4):
        member = SimulatedMember(cluster)
        await member.enter()
        await member.leave()
        await asyncio.sleep(5.5)
        assert await member.committed() == {(TOPIC, 0): 5}
    await asyncio.sleep(14)
    assert await subscriptions(cluster) == []


@with_api
async def test_deleting_the_last_offset_of_a_topic_deletes_its_subscription(cluster):
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    for partition in (0, 1):
        await member.commit(3, partition)
    assert await member.api.delete_offsets("billing", [(TOPIC, 0)], ANYONE) == {}
    assert await member.committed() == {(TOPIC, 1): 3}
    assert await member.api.delete_offsets("billing", [(TOPIC, 1)], ANYONE) == {}
    assert await subscriptions(cluster) == []


def test_an_abandoned_group_is_deleted_unless_it_has_offsets(monkeypatch):
    monkeypatch.setattr(coordinator, "EMPTY_GROUP_MS", 5_000)
    monkeypatch.setattr(coordinator, "_SWEEP_S", 3.0)

    async def scenario(cluster):
        await filled_topic(cluster)
        members = [SimulatedMember(cluster, name) for name in ("console", "kept", "live")]
        config = {"kind": admin.SUBSCRIPTION_KIND_STREAM}
        native = admin.CreateSubscriptionRequest(topic=TOPIC, name="native", config=config)
        await api_of(cluster).admin.create_subscription(native, ANYONE)
        for partition in (0, 1):
            await SimulatedMember(cluster, "native").commit(-1, partition)
        await asyncio.gather(*(member.enter() for member in members))
        await members[1].commit(1)
        await members[2].stay(26)
        assert await members[0].listed() == ["kept", "live", "native"]
        assert [name for _, name in await subscriptions(cluster)] == ["kept", "live", "native"]
        assert (await members[1].describe()).state is GroupState.EMPTY
        assert [
            one.key for term in members[0].api._coordinator.terms() for one in term.hosted()
        ] == ["live"]

    with_api.run(scenario, nodes=1)


@with_api(nodes=1)
async def test_a_group_refuses_the_controls_that_only_native_consumers_obey(cluster):
    api, member = api_of(cluster), SimulatedMember(cluster)
    await filled_topic(cluster, partitions=1)
    await member.enter()
    await member.commit(2)
    cancellation = admin.CancelRecordsRequest(**NAMED, records=[{"offset": 3}])

    def alter(**config):
        request = admin.AlterSubscriptionRequest(topic=TOPIC, name="billing", config=config)
        return api.admin.alter_subscription(request, ANYONE)

    async def check_refusals():
        with refused("BAD_CONFIG", "Kafka consumer group.*cannot be paused"):
            await alter(paused=True)
        with refused("BAD_CONFIG", "reports no failed attempts"):
            await alter(dead_letter_topic="failed")
        with refused("BAD_REQUEST", "with a seek"):
            await api.admin.cancel_records(cancellation, ANYONE)

    await check_refusals()
    await member.leave()
    await check_refusals()  # A Kafka consumer can also read and commit without being a member.
    async with subscribe(api, pb.OpenSession(**NAMED, window_records=10), ANYONE):
        await asyncio.sleep(3)
        await api.admin.cancel_records(cancellation, ANYONE)
        assert (await alter(paused=True)).subscription.controls.paused
    await asyncio.sleep(40)  # The native consumer's session ends.
    member = SimulatedMember(cluster)
    with fails("INCONSISTENT_GROUP_PROTOCOL"):
        await member.join()
    await alter(paused=False)
    await member.enter()
