"""Checks that a shared topic keeps its records and its clients when it gets a group of its own."""

import asyncio

import pytest

from cluster.controller import commands as c
from cluster.controller.model import CONTROLLER_GROUP_ID, OperationKind
from node.base.rpc.errors import RequestRefused
from node.store.metadata.shared import moving
from node.store.metadata.shared.commands import BeginMove
from node.store.metadata.topics import commands as t
from node.store.replica import instance
from node.store.shared import moves
from node.store.storage import keys
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.admin import NAME, Call, admin_of, alter, topic_of
from tests.simulation.shared.harness import restart_all, shared_replicas, until_parked


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(moves, "_BATCH_BYTES", 1)


async def fill(client, count):
    for number in range(1, count + 1):
        assert await client.call("XADD", "s", number, "f", number) == b"%d-0" % number


async def assert_entries(client, count):
    entries = [[b"%d-0" % n, [b"f", b"%d" % n]] for n in range(1, count + 1)]
    assert await client.call("XRANGE", "s", "-", "+") == entries


async def until_left(cluster, topic):
    def has_left():
        stores = [local.store for local in shared_replicas(cluster)]
        return not any(store.sealed or store.cache.exists(topic.number) for store in stores)

    await cluster.until(has_left, "the deletion of the instance")


async def until_equal(cluster, topic, next_offset):
    def offsets():
        replicas = cluster.replicas(topic.group_ids[0])
        return [local.store.machine.next_offset for local in replicas]

    await cluster.until(lambda: offsets() == [next_offset] * 3, "three equal replicas")
    for local in cluster.replicas(topic.group_ids[0]):
        assert len(local.store.read(0, bytes_max=1 << 20)) == next_offset


@pytest.mark.longer
@with_redis
async def test_a_stream_keeps_its_entries_its_group_and_its_blocked_reader(cluster):
    client = cluster.connect(1)
    await fill(client, 5)
    await client.call("XGROUP", "CREATE", "s", "g", 0)
    await client.call("XREADGROUP", "GROUP", "g", "me", "COUNT", 2, "STREAMS", "s", ">")
    readers = [cluster.connect(n).send("XREAD", "BLOCK", 0, "STREAMS", "s", 5) for n in (1, 2)]
    before = topic_of(cluster)
    epoch = cluster.brokers()[0].router.leadership(before.group_ids[0])[1]
    preview = await alter(cluster, placement=pb.PLACEMENT_DEDICATED, validate_only=True)
    assert not preview.config.placement
    assert topic_of(cluster).is_shared

    moved = await alter(cluster, placement=pb.PLACEMENT_DEDICATED)
    assert (moved.topic_id, moved.config.placement) == (before.topic_id, 0)
    assert await client.call("XADD", "s", 6, "f", 6) == b"6-0"
    assert cluster.brokers()[0].router.leadership(before.group_ids[0])[1] > epoch
    for reader in readers:
        assert await asyncio.wait_for(reader, 5) == [[b"s", [[b"6-0", [b"f", b"6"]]]]]
    await until_left(cluster, before)
    await until_equal(cluster, before, 6)
    await restart_all(cluster)
    await assert_entries(client := cluster.connect(3), 6)
    assert await client.call("XACK", "s", "g", "1-0", "2-0", "3-0") == 2
    with pytest.raises(RequestRefused, match="cannot become shared"):
        await alter(cluster, placement=pb.PLACEMENT_SHARED)


@pytest.mark.longer
@with_amqp
async def test_a_consumer_keeps_its_deliveries_while_partitions_are_added(cluster):
    channel = await cluster.channel(2)
    await channel.declare("s")
    await channel.consume("s")
    channel.publish("s", b"before")
    (first,) = await channel.take()
    assert (await alter(cluster, partitions=3)).config.partitions == 3
    channel.ack(first.delivery_tag)
    for number in range(6):
        channel.publish("s", b"%d" % number)
    bodies = [one.body for one in await channel.take(6)]
    assert sorted(bodies) == [b"%d" % number for number in range(6)]


@pytest.mark.longer
@with_redis
async def test_a_topic_without_any_command_moves_and_a_full_cluster_refuses(
    cluster, *, monkeypatch
):
    config = pb.TopicConfig(placement=pb.PLACEMENT_SHARED)
    for name in ("s", "t"):
        request = pb.CreateTopicRequest(name=name, config=config)
        await admin_of(cluster).topics.create_topic(request, Call())
    assert (await alter(cluster, compaction=True)).config.compaction
    await until_left(cluster, topic_of(cluster))
    assert (await alter(cluster, replication_factor=1)).config.replication_factor == 1
    group_id = topic_of(cluster).group_ids[0]
    await cluster.until(lambda: len(cluster.replicas(group_id)) == 1, "one replica")

    monkeypatch.setattr(moving, "TOPICS_MAX", 1)
    with pytest.raises(RequestRefused, match="topics_max of 1") as refused:
        await alter(cluster, "t", partitions=2)
    assert refused.value.reason == "QUOTA"
    assert topic_of(cluster, "default/t").is_shared


@with_redis
async def test_the_catalog_refuses_what_needs_a_group_that_a_topic_lacks(cluster):
    await fill(cluster.connect(), 1)
    topic, broker = topic_of(cluster), cluster.brokers()[0]

    for command in (
        t.BeginGrowth(topic_id=topic.topic_id, partitions=2, assignment=(1, 2, 3)),
        t.AlterTopic(
            topic_id=topic.topic_id,
            settings_version=1,
            settings=topic.settings,
            replication_factor=1,
        ),
        c.StartOperation(kind=OperationKind.MOVE_REPLICA, owner=topic.number, node_id=1),
        t.DeleteTopic(topic_id=broker.catalog.shared_groups().topic_id),
    ):
        assert isinstance(await broker.controller.propose(command), c.CatalogRefused)
    assert topic_of(cluster) == topic


@pytest.mark.exhaustive
@pytest.mark.parametrize("wipe", [False, True])
@with_redis
async def test_a_founder_that_misses_the_move_catches_up(cluster, *, wipe):
    await fill(cluster.connect(1), 5)
    await until_parked(cluster)
    await cluster.nodes[3].crash(wipe=wipe)
    await alter(cluster, placement=pb.PLACEMENT_DEDICATED)
    await until_left(cluster, topic_of(cluster))
    cluster.nodes[3].start()
    await until_equal(cluster, topic_of(cluster), 5)


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(12))
@with_redis(checkpoint_entries_max=5)
async def test_crashes_at_any_point_lose_nothing_and_a_deletion_leaves_nothing(cluster, *, seed):
    await fill(cluster.connect(1), 8)
    topic, is_deleted = topic_of(cluster), seed % 3 == 0
    await cluster.brokers()[0].controller.propose(BeginMove(topic_id=topic.topic_id))
    await asyncio.sleep(cluster.random.uniform(0, 0.15))
    if is_deleted:
        await cluster.nodes[3].crash()
        request = pb.DeleteTopicRequest(name=NAME)
        await admin_of(cluster).topics.delete_topic(request, Call())
        cluster.nodes[3].start()
        await asyncio.sleep(5)
    else:
        for _ in range(2):
            await restart_all(cluster)
            await asyncio.sleep(cluster.random.uniform(0, 0.5))
        await assert_entries(cluster.connect(2), 8)
        await until_equal(cluster, topic, 8)
    await until_left(cluster, topic)
    for broker in cluster.brokers() if is_deleted else ():
        stored = [key for key, _ in broker.engine.scan(*keys.group_bounds(topic.group_ids[0]))]
        assert stored in ([], [keys.group_key(topic.group_ids[0], keys.IDENTITY)])


@pytest.mark.exhaustive
@with_redis
async def test_appends_during_a_move_are_stored_once(cluster):
    client = cluster.connect(2)
    await client.call("XADD", "s", "0-1", "f", 0)
    await client.call("XDEL", "s", "0-1")
    writer = asyncio.create_task(fill(client, 200))
    await asyncio.sleep(0.05)
    await alter(cluster, placement=pb.PLACEMENT_DEDICATED)
    assert not writer.done()
    await writer
    await assert_entries(client, 200)


def test_segments_with_pages_of_their_own_move_too(monkeypatch):
    monkeypatch.setattr(instance, "_INLINE_BYTES_MAX", 0)

    async def scenario(cluster):
        client = cluster.connect()
        await fill(client, 3)
        await client.call("XGROUP", "CREATE", "s", "g", 0)
        await client.call("XREADGROUP", "GROUP", "g", "me", "STREAMS", "s", ">")
        await client.call("XTRIM", "s", "MAXLEN", 2)
        before = await client.pipeline(["XPENDING", "s", "g"], ["XRANGE", "s", "-", "+"])
        await alter(cluster, placement=pb.PLACEMENT_DEDICATED)
        assert await client.pipeline(["XPENDING", "s", "g"], ["XRANGE", "s", "-", "+"]) == before

    with_redis.run(scenario, nodes=1)


@pytest.mark.longer
@with_redis
async def test_a_founder_with_an_old_catalog_does_not_copy_a_deleted_instance(
    cluster, *, monkeypatch
):
    """A catch-up brings the sender's last checkpoint, but only the records that it still has."""
    await fill(cluster.connect(1), 5)
    topic = topic_of(cluster)
    ids = CONTROLLER_GROUP_ID, cluster.brokers()[0].catalog.host_of(topic.group_ids[0])
    groups = {one: [one.cluster.host.groups[n] for n in ids] for one in cluster.brokers()}
    late = next(one for one in groups if not any(group.is_leader for group in groups[one]))
    controller, shared = groups.pop(late)
    is_cut_off = True

    def drop_messages(patch, group, condition):
        step = group.step
        patch.setattr(group, "step", lambda message: condition() or step(message))

    with monkeypatch.context() as patch:
        drop_messages(patch, controller, late.catalog.moving_topics)
        drop_messages(patch, shared, lambda: is_cut_off or shared.machine.sealed)
        await cluster.connect(1).call("XADD", "s", 6, "f", 6)
        await asyncio.sleep(3)
        for broker, (_, group) in groups.items():
            await broker.cluster.checkpoint(group, lambda: None)
        await next(iter(groups)).controller.propose(BeginMove(topic_id=topic.topic_id))
        await cluster.until(
            lambda: (
                not any(group.machine.cache.exists(topic.number) for _, group in groups.values())
            ),
            "the deletion of the instance",
        )
        is_cut_off = False
        await cluster.until(lambda: shared.machine.sealed, "a catch-up")
        assert shared.checkpoint_index == shared.applied_index
        await asyncio.sleep(1)
    await until_left(cluster, topic)
    await until_equal(cluster, topic, 6)
