"""AdminService: stream subscriptions, from their first position to their last."""

from __future__ import annotations

import asyncio

import pytest
from google.protobuf.field_mask_pb2 import FieldMask

from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2
from quorumq.v1.messaging_pb2 import StartPosition
from tests.simulation.admin_harness import ask, create, produce, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import group_of, transfer_leadership

STREAM = pb.SubscriptionConfig(kind=pb.SUBSCRIPTION_KIND_STREAM)


async def subscribe(
    cluster: SimCluster,
    node_id: int,
    name: str,
    start: StartPosition | None = None,
    *,
    topic: str = "t",
) -> pb.CreateSubscriptionResponse:
    request = pb.CreateSubscriptionRequest(topic=topic, name=name, config=STREAM, start=start)
    return await ask(cluster, node_id, methods.CREATE_SUBSCRIPTION, request)


async def describe(cluster: SimCluster, node_id: int, name: str) -> list[pb.SubscriptionPartition]:
    request = pb.DescribeSubscriptionRequest(topic="t", name=name)
    described = await ask(cluster, node_id, methods.DESCRIBE_SUBSCRIPTION, request)
    assert described.subscription.name == name
    return list(described.partitions)


@pytest.mark.longer
@simulated
async def test_a_subscription_begins_where_it_was_created_whenever_it_is_first_read(cluster):
    topic = await create(cluster, 1, "t", partitions=2)
    await produce(cluster, "t", 1, b"a", b"b")
    await asyncio.sleep(1.0)
    between_ms = cluster.clock.wall_ms()
    await asyncio.sleep(1.0)
    await produce(cluster, "t", 1, b"c")
    made = await subscribe(cluster, 2, "late")
    assert not made.already_existed
    assert made.subscription.topic == "default/t"
    assert made.subscription.topic_id == topic.topic_id
    assert made.subscription.config == pb.SubscriptionConfig(
        kind=pb.SUBSCRIPTION_KIND_STREAM,
        revoke_timeout_ms=10_000,
        idle_expiry_ms=0,
        retry_delay_ms=1_000,
        retry_delay_ms_max=1_000,
    )
    await subscribe(cluster, 1, "first", StartPosition(earliest={}))
    await subscribe(cluster, 3, "between", StartPosition(time_ms=between_ms))
    await produce(cluster, "t", 1, b"d", b"e")
    for name, position in (("late", 3), ("first", 0), ("between", 2)):
        for node_id in cluster.nodes:
            empty, full = await describe(cluster, node_id, name)
            assert (empty.ack_floor, empty.backlog_records) == (0, 0)
            assert empty.oldest_unsettled_ms == 0
            assert (full.ack_floor, full.backlog_records) == (position, 5 - position)
            assert full.oldest_unsettled_ms >= (0 if name == "late" else 1)


@pytest.mark.longer
@simulated
async def test_the_same_subscription_again_is_fine_and_stays_where_it_is(cluster: SimCluster):
    await create(cluster, 1, "t")
    first = await subscribe(cluster, 1, "s")
    await produce(cluster, "t", 0, b"a")
    again = await subscribe(cluster, 2, "s", StartPosition(latest={}))
    assert again.already_existed
    assert again.subscription == first.subscription
    (partition,) = await describe(cluster, 3, "s")
    assert (partition.ack_floor, partition.backlog_records) == (0, 1)
    await produce(cluster, "t", 0, b"b")
    await subscribe(cluster, 3, "at-1", StartPosition(offset=1))
    (partition,) = await describe(cluster, 2, "at-1")
    assert (partition.ack_floor, partition.backlog_records) == (1, 1)
    other = pb.SubscriptionConfig(kind=pb.SUBSCRIPTION_KIND_STREAM, revoke_timeout_ms=5)
    request = pb.CreateSubscriptionRequest(topic="t", name="s", config=other)
    error = await refused(cluster, 1, methods.CREATE_SUBSCRIPTION, request)
    assert str(error) == "ALREADY_EXISTS: subscription s: revoke_timeout_ms is 10000, not 5"


@simulated
async def test_a_create_meets_the_end_of_a_leadership(cluster: SimCluster) -> None:
    await create(cluster, 1, "t")
    await subscribe(cluster, 1, "s", StartPosition(earliest={}))
    await produce(cluster, "t", 0, b"a")
    local = cluster.leader(group_of(cluster, 0))
    assert local is not None
    read_index = local.group.read_index

    async def read_and_lose() -> None:
        await read_index()
        await transfer_leadership(cluster)

    local.group.read_index = read_and_lose  # type: ignore[method-assign]
    assert (await subscribe(cluster, 1, "s", StartPosition(earliest={}))).already_existed


@simulated
async def test_settings_are_equal_however_they_are_written(cluster: SimCluster) -> None:
    await create(cluster, 1, "t")
    queue = pb.SubscriptionConfig(kind=pb.SUBSCRIPTION_KIND_QUEUE, dead_letter_topic="dead")
    request = pb.CreateSubscriptionRequest(topic="t", name="q", config=queue)
    await ask(cluster, 1, methods.CREATE_SUBSCRIPTION, request)
    request.config.MergeFrom(
        pb.SubscriptionConfig(ordered_by_key=False, filter="", dead_letter_topic="default/dead")
    )
    again = await ask(cluster, 2, methods.CREATE_SUBSCRIPTION, request)
    assert again.already_existed
    request.config.ordered_by_key = True
    error = await refused(cluster, 3, methods.CREATE_SUBSCRIPTION, request)
    assert str(error) == "ALREADY_EXISTS: subscription q: ordered_by_key is False, not True"


@simulated
async def test_what_a_create_is_refused_for(cluster: SimCluster) -> None:
    await create(cluster, 1, "t")

    async def why(**fields: object) -> tuple[str, str]:
        wanted = {"topic": "t", "name": "s", "config": STREAM, **fields}
        request = pb.CreateSubscriptionRequest(**wanted)  # type: ignore[arg-type]
        error = await refused(cluster, 2, methods.CREATE_SUBSCRIPTION, request)
        return error.reason, error.feature

    def config(**fields: object) -> pb.SubscriptionConfig:
        kind = {"kind": pb.SUBSCRIPTION_KIND_STREAM, **fields}
        return pb.SubscriptionConfig(**kind)  # type: ignore[arg-type]

    assert await why(topic="u") == ("TOPIC_NOT_FOUND", "")
    assert await why(topic="a/b/c") == ("BAD_NAME", "")
    assert await why(name="a/b") == ("BAD_NAME", "")
    assert await why(name="") == ("BAD_NAME", "")
    assert await why(config=pb.SubscriptionConfig()) == ("BAD_CONFIG", "")
    assert await why(config=config(revoke_timeout_ms=300_001)) == ("BAD_CONFIG", "")
    assert await why(start=StartPosition()) == ("BAD_REQUEST", "")
    assert await why(start=StartPosition(time_ms=-1)) == ("BAD_REQUEST", "")
    assert await why(start=StartPosition(offset=1)) == ("OFFSET_OUT_OF_RANGE", "")
    listed = await ask(cluster, 1, methods.LIST_SUBSCRIPTIONS, pb.ListSubscriptionsRequest())
    assert not listed.subscriptions
    not_yet = "FEATURE_NOT_ENABLED"
    assert await why(config=config(kind=9)) == (not_yet, "kind_9")
    for name, value in (
        ("lease_ms", 0),
        ("rate_limit", 5),
        ("subject_filter", "a"),
        ("ordered_by_key", True),
    ):
        assert await why(config=config(**{name: value})) == ("BAD_CONFIG", ""), "of a queue"
    queue = pb.SUBSCRIPTION_KIND_QUEUE
    for name, value in (
        ("lease_ms", 999),
        ("lease_ms", 43_200_001),
        ("retry_delay_ms", -1),
        ("leased_records_max", 0),
        ("revoke_timeout_ms", 5),
        ("filter", "key == 1" + " " * 1_000),
        ("subject_filter", "a" * 1_001),
    ):
        assert await why(config=config(kind=queue, **{name: value})) == ("BAD_CONFIG", ""), name
    no_topic = config(kind=queue, dead_letter_topic="no topic")
    assert await why(config=no_topic) == ("BAD_CONFIG", "")
    both = config(kind=queue, tenant_header="tenant", ordered_by_key=True)
    assert await why(config=both) == ("BAD_CONFIG", "")
    wrong = config(kind=queue, filter="headers.type = 'order'")
    request = pb.CreateSubscriptionRequest(topic="t", name="s", config=wrong)
    error = await refused(cluster, 2, methods.CREATE_SUBSCRIPTION, request)
    assert "config.filter: at character 14: '=' is no part of it" in error.message
    newer = config()
    newer.MergeFromString(b"\xf8\x01\x01")  # field 31
    assert await why(config=newer) == (not_yet, "config.31")


@simulated
async def test_altering_a_subscription(cluster: SimCluster) -> None:
    await create(cluster, 1, "t")
    made = (await subscribe(cluster, 1, "s")).subscription

    def request(config: pb.SubscriptionConfig, *paths: str) -> pb.AlterSubscriptionRequest:
        mask = FieldMask(paths=paths)
        return pb.AlterSubscriptionRequest(topic="t", name="s", config=config, update_mask=mask)

    longer = request(pb.SubscriptionConfig(revoke_timeout_ms=20_000))
    altered = (await ask(cluster, 2, methods.ALTER_SUBSCRIPTION, longer)).subscription
    assert altered.subscription_id == made.subscription_id
    assert altered.config.revoke_timeout_ms == 20_000
    back = request(pb.SubscriptionConfig(), "revoke_timeout_ms")
    altered = (await ask(cluster, 3, methods.ALTER_SUBSCRIPTION, back)).subscription
    assert altered == made

    async def why(wrong: pb.AlterSubscriptionRequest) -> str:
        return (await refused(cluster, 2, methods.ALTER_SUBSCRIPTION, wrong)).reason

    queue = pb.SubscriptionConfig(kind=pb.SUBSCRIPTION_KIND_QUEUE)
    assert await why(request(queue)) == "BAD_CONFIG"
    assert await why(request(pb.SubscriptionConfig(lease_ms=5_000))) == "BAD_CONFIG"
    assert await why(request(pb.SubscriptionConfig(), "nothing")) == "BAD_REQUEST"
    newer = pb.SubscriptionConfig.FromString(b"\xf8\x01\x01")  # field 31
    assert await why(request(newer)) == "FEATURE_NOT_ENABLED"
    unknown = pb.AlterSubscriptionRequest(topic="t", name="u")
    assert await why(unknown) == "SUBSCRIPTION_NOT_FOUND"
    guarded = pb.AlterSubscriptionRequest(topic="t", name="s", subscription_id="another")
    assert await why(guarded) == "TOPIC_REPLACED"


@simulated
async def test_a_deleted_subscription_leaves_nothing_behind(cluster: SimCluster) -> None:
    await create(cluster, 1, "t", partitions=2)
    await subscribe(cluster, 1, "s")
    kept = (await subscribe(cluster, 1, "kept")).subscription
    request = pb.DeleteSubscriptionRequest(topic="t", name="s", subscription_id="another")
    error = await refused(cluster, 2, methods.DELETE_SUBSCRIPTION, request)
    assert error.reason == "TOPIC_REPLACED"
    request = pb.DeleteSubscriptionRequest(topic="t", name="s")
    await ask(cluster, 2, methods.DELETE_SUBSCRIPTION, request)
    row = cluster.brokers()[0].controller.catalog.topic_by_name("default/t")
    assert row is not None
    for group_id in row.group_ids:
        leader = cluster.leader(group_id)
        assert leader is not None
        positions = leader.store.machine.positions
        assert positions.count == 1
        assert positions.get(kept.subscription_id) is not None
    error = await refused(cluster, 3, methods.DELETE_SUBSCRIPTION, request)
    assert error.reason == "SUBSCRIPTION_NOT_FOUND"
    described = pb.DescribeSubscriptionRequest(topic="t", name="s")
    error = await refused(cluster, 3, methods.DESCRIBE_SUBSCRIPTION, described)
    assert error.reason == "SUBSCRIPTION_NOT_FOUND"


@pytest.mark.longer
@simulated
async def test_a_subscription_is_deleted_though_the_controllers_answers_get_lost(cluster):
    await create(cluster, 1, "t")
    for name in "abcdef":
        await subscribe(cluster, 1, name)
    follower = 1 + cluster.brokers()[0].controller.leader_node % 3
    cluster.network.faults.call_loss = 0.3
    for name in "abcdef":
        request = pb.DeleteSubscriptionRequest(topic="t", name=name)
        # Several losses in a row would exhaust the default timeout.
        await ask(cluster, follower, methods.DELETE_SUBSCRIPTION, request, timeout_s=60)


@pytest.mark.longer
@simulated
async def test_what_a_subscription_leaves_in_a_partition_without_leader_goes_when_there_is_one(
    cluster,
):
    topic = await create(cluster, 1, "t", partitions=3, replication_factor=1)
    await subscribe(cluster, 1, "s")
    kept = (await subscribe(cluster, 1, "kept")).subscription
    await cluster.nodes[3].crash()
    await ask(
        cluster,
        1,
        methods.DELETE_SUBSCRIPTION,
        pb.DeleteSubscriptionRequest(topic="t", name="s"),
    )
    cluster.nodes[3].start()
    row = cluster.brokers()[0].controller.catalog.topic_by_name(topic.name)
    assert row is not None

    def only_what_is_left(group_id: int) -> bool:
        leader = cluster.leader(group_id)
        if leader is None:
            return False
        positions = leader.store.machine.positions
        assert positions.get(kept.subscription_id) is not None
        return positions.count == 1

    await cluster.until(lambda: all(map(only_what_is_left, row.group_ids)), "what is left")


@pytest.mark.longer
@simulated
async def test_listing_subscriptions_and_seeing_them_in_their_topic(cluster: SimCluster) -> None:
    for topic, name in (("b", "s"), ("a", "z"), ("a", "a"), ("a.b", "s")):
        await create(cluster, 1, topic)
        await subscribe(cluster, 2, name, topic=topic)
    found, token = [], ""
    while True:
        request = pb.ListSubscriptionsRequest(page_size=1, page_token=token)
        page = await ask(cluster, 3, methods.LIST_SUBSCRIPTIONS, request)
        found += [(row.topic, row.name) for row in page.subscriptions]
        token = page.next_page_token
        if not token:
            break
    assert found == [
        ("default/a", "a"),
        ("default/a", "z"),
        ("default/a.b", "s"),
        ("default/b", "s"),
    ]
    request = pb.ListSubscriptionsRequest(topic="a")
    page = await ask(cluster, 1, methods.LIST_SUBSCRIPTIONS, request)
    assert [row.name for row in page.subscriptions] == ["a", "z"]
    described = await ask(cluster, 2, methods.DESCRIBE_TOPIC, pb.DescribeTopicRequest(name="a"))
    assert list(described.subscriptions) == ["a", "z"]
    error = await refused(
        cluster, 1, methods.LIST_SUBSCRIPTIONS, pb.ListSubscriptionsRequest(topic="u")
    )
    assert error.reason == "TOPIC_NOT_FOUND"


@pytest.mark.longer
@simulated
async def test_a_partition_without_leader_leaves_the_create_in_doubt_and_a_repeat_finishes_it(
    cluster,
):
    await create(cluster, 1, "t", partitions=3, replication_factor=1)
    await cluster.nodes[3].crash()
    request = pb.CreateSubscriptionRequest(topic="t", name="s", config=STREAM)
    error = await refused(cluster, 1, methods.CREATE_SUBSCRIPTION, request, timeout_s=2.0)
    assert error.reason == "OUTCOME_UNKNOWN"
    assert error.retriable
    partitions = await describe(cluster, 1, "s")
    lost = [row for row in partitions if row.HasField("error")]
    assert len(lost) == 1
    assert lost[0].error.reason == errors_pb2.REASON_NO_LEADER
    cluster.nodes[3].start()
    again = await ask(cluster, 2, methods.CREATE_SUBSCRIPTION, request)
    assert again.already_existed
    assert not any(row.HasField("error") for row in await describe(cluster, 1, "s"))
