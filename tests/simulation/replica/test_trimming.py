"""What was trimmed leaves the logs of all replicas, written to or not; what is kept for replicas
that are behind is bounded (invariant 3)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.host_options import HostOptions
from node.partition.commands import Trim
from node.store.replica import codec
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation import reading_harness
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import at, with_topic
from tests.simulation.replication.writers import Writer, agreed, first_group
from tests.simulation.stream_harness import create_stream

KIB = 1 << 10
TAIL_BYTES = 20 * KIB
TRIMMED_BYTES = 8 * KIB
ENTRY_BYTES = 100  # at most, of the small records that writers write


@with_topic(
    checkpoint_entries_max=HostOptions().checkpoint_entries_max,
    host={"tail_bytes_max": TAIL_BYTES, "trimmed_bytes_max": TRIMMED_BYTES},
).extend
async def with_writer(cluster):
    """Checkpoints become due only through the bytes that they would free."""
    group_id = first_group(cluster, "default/t")
    yield cluster, group_id, Writer(cluster, group_id, 1)


async def trim(cluster: SimCluster, group_id: int, first_offset: int) -> None:
    leader = cluster.leader(group_id)
    assert leader is not None
    await leader.group.propose(codec.encode(Trim(leader.store.stamp(), first_offset)))


def log_bytes(cluster: SimCluster, group_id: int) -> list[int]:
    return [local.log.log_bytes for local in cluster.replicas(group_id)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_writer
async def test_an_idle_partition_keeps_nothing_of_what_was_trimmed(
    cluster, group_id, writer, *, seed
):
    await writer.write(500)
    assert min(log_bytes(cluster, group_id)) > 500 * ENTRY_BYTES // 2
    await trim(cluster, group_id, 490)
    await cluster.until(lambda: max(log_bytes(cluster, group_id)) < 20 * ENTRY_BYTES, "short logs")
    for node in cluster.nodes.values():
        await node.crash()
        node.start()
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    await Writer(cluster, group_id, 2).write(10)
    await agreed(cluster, group_id)
    leader = cluster.leader(group_id)
    assert leader is not None
    stored = leader.store.read(0, bytes_max=1 << 20)
    assert [found.row.base_offset for found in stored] == list(range(490, 510))


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_writer
async def test_a_busy_partition_keeps_a_bounded_tail(cluster, group_id, writer, *, seed):
    highest = 0
    for number in range(1, 60):
        await Writer(cluster, group_id, number).write(50)
        await trim(cluster, group_id, number * 50 - 10)
        highest = max(highest, *log_bytes(cluster, group_id))
    # Beside tail and threshold: what is appended while a sweep goes round once.
    assert highest < 60 * 50 * ENTRY_BYTES // 3, f"{highest} bytes at most"
    await agreed(cluster, group_id)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_topic
async def test_settlements_leave_the_log_though_a_record_before_them_stays(cluster, *, seed):
    """Of a log that one record holds up, only records are left, also after a restart."""
    await create_queue(cluster)
    writer = reading_harness.Writer(cluster, 0)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        for number in range(1, 200):
            await writer.write(1)
            await consumer.until(number)
            if number > 1:  # the first one stays leased
                await consumer.ack(consumer.received[-1])
            if number == 100:
                # A power cut can keep a checkpoint, but lose the deletions that follow it.
                await cluster.nodes[2].engine.sync()
                await cluster.nodes[2].crash()
                cluster.nodes[2].start()
    group_id = reading_harness.group_of(cluster)
    await agreed(cluster, group_id)
    for local in cluster.replicas(group_id):
        history = range(1, local.log.first_index)
        assert len(history) > 200
        stored = [index for index in history if local.log.entry(index) is not None]
        rows = {row.entry_index for row in local.store.index.rows(0)}
        assert [index for index in stored if index not in rows] == []
        assert local.log.log_bytes < 400 * ENTRY_BYTES


@pytest.mark.longer
@with_topic
async def test_records_go_when_every_subscription_is_done_with_them(cluster: SimCluster) -> None:
    await ask(
        cluster,
        1,
        methods.ALTER_TOPIC,
        admin.AlterTopicRequest(name="t", config=admin.TopicConfig(retention_consumed=True)),
    )
    await create_queue(cluster)
    await create_queue(cluster, "slow")
    writer = reading_harness.Writer(cluster, 0)
    group_id = reading_harness.group_of(cluster)

    def first_offset() -> int:
        local = cluster.leader(group_id)
        return 0 if local is None else local.store.machine.first_offset

    fast = SimConsumer(cluster, 1, window_records=10)
    slow = SimConsumer(cluster, 2, name="slow", window_records=10)
    async with fast, slow:
        await writer.write(10)
        for consumer, expected in ((fast, 0), (slow, 10)):
            await consumer.until(10)
            await consumer.ack()
            await asyncio.sleep(6.0)
            assert first_offset() == expected


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["QUEUE", "STREAM"])
@with_topic
async def test_records_stay_for_a_subscription_that_their_leader_has_not_heard_of(cluster, *, kind):
    """It is cut off from the controller's leader, and the third node from neither."""
    config = admin.TopicConfig(retention_consumed=True)
    await ask(cluster, 1, methods.ALTER_TOPIC, admin.AlterTopicRequest(name="t", config=config))
    await create_queue(cluster)
    await reading_harness.store_values(cluster, 10)
    controller = next(
        node
        for node in cluster.nodes.values()
        if node.broker.cluster.host.groups[CONTROLLER_GROUP_ID].is_leader  # type: ignore[union-attr]
    )
    if reading_harness.leading_node(cluster) is controller:
        await reading_harness.transfer_leadership(cluster)
        await cluster.until(lambda: cluster.leader(reading_harness.group_of(cluster)), "one")
    leader = reading_harness.leading_node(cluster)
    third = 6 - leader.node_id - controller.node_id
    async with SimConsumer(cluster, third, window_records=10) as consumer:
        await consumer.until(10)
        cluster.network.partition([leader.node_id], [controller.node_id])
        request = admin.CreateSubscriptionRequest(topic="t", name="new")
        request.config.kind = admin.SubscriptionKind.Value(f"SUBSCRIPTION_KIND_{kind}")
        request.start.earliest.SetInParent()
        await ask(cluster, third, methods.CREATE_SUBSCRIPTION, request)
        await consumer.ack()
    local = cluster.leader(reading_harness.group_of(cluster))
    assert local is not None
    assert leader.broker is not None
    assert local is leader.broker.replicas.get(local.group_id)
    leader.broker.maintenance.check(local)
    await asyncio.sleep(1.0)
    assert local.store.machine.first_offset == 0


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["queue", "stream"])
@with_topic
async def test_records_stay_for_a_subscription_that_is_about_to_go_back(cluster, *, kind):
    """Its leader looks what is consumed when the Seek is in the log, and not applied yet."""
    config = admin.TopicConfig(retention_consumed=True)
    await ask(cluster, 1, methods.ALTER_TOPIC, admin.AlterTopicRequest(name="t", config=config))
    await (create_queue if kind == "queue" else create_stream)(cluster, "q")
    await reading_harness.store_values(cluster, 10)
    leader = reading_harness.leading_node(cluster)
    local = cluster.leader(reading_harness.group_of(cluster))
    assert local is not None
    assert leader.broker is not None
    await ask(cluster, 1, methods.PURGE, admin.PurgeRequest(topic="t", subscription="q"))
    seek = admin.SeekRequest(topic="t", subscription="q", start=pb.StartPosition(offset=3))
    seeking = asyncio.ensure_future(ask(cluster, 1, methods.SEEK, seek))
    while not seeking.done():
        if local.group.last_index > local.store.machine.applied_index:
            leader.broker.maintenance.check(local)
        await asyncio.sleep(0.0001)
    assert [moved.position for moved in seeking.result().positions] == [3]
    await asyncio.sleep(1.0)
    assert local.store.machine.first_offset <= 3


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_writer
async def test_a_record_that_is_never_acknowledged_keeps_its_batch_alone(
    cluster, group_id, _, *, seed
):
    """On every replica, also on one that was away: some of what is gone by now it has, some not."""
    config = admin.TopicConfig(retention_consumed=True)
    await ask(cluster, 1, methods.ALTER_TOPIC, admin.AlterTopicRequest(name="t", config=config))
    await create_queue(cluster)
    batch = reading_harness.batch_of([reading_harness.record(b"x" * 200)] * 3)
    async with AsyncExitStack() as stack:
        holder = await stack.enter_async_context(SimConsumer(cluster, 1, window_records=1))
        await reading_harness.store(cluster, batch)
        await holder.until(1)
        consumer = await stack.enter_async_context(SimConsumer(cluster, 2, window_records=50))
        done = acked = 0
        for count in (30, 600):
            for _ in range(max(done + 1, 3), count, 3):
                await reading_harness.store(cluster, batch)
            while done < count - 1:
                await consumer.until(done + 1)
                taken, done = consumer.received[acked:], len(consumer.offsets())
                acked += len(taken)
                await consumer.ack(*taken)
            if count == 30:
                away_from = cluster.replicas(group_id)[0].log.last_index
                await cluster.nodes[3].crash()
        await cluster.until(lambda: left(cluster, group_id) == [6], "trimmed records")
        await cluster.until(
            lambda: max(log_bytes(cluster, group_id)) < 2 * TAIL_BYTES, "short logs"
        )
        assert all(local.log.first_index > away_from for local in cluster.replicas(group_id))
        cluster.nodes[3].start()
        await agreed(cluster, group_id)
        for node_id in cluster.nodes:
            found = await reading_harness.read(cluster, node_id, partitions=[at(0, offset=0)])
            ranges = [(r.delivery.base_offset, r.delivery.next_offset) for r in found[:-1]]
            assert ranges == [(0, 3), (597, 600)]
        rows = [list(local.store.index.rows(0)) for local in cluster.replicas(group_id)]
        assert rows == [rows[0]] * 3
        await create_queue(cluster, "late")
        async with SimConsumer(cluster, 3, name="late", window_records=50) as late:
            await late.until(6)
            await late.ack()
            assert late.offsets() == [0, 1, 2, 597, 598, 599]
        await holder.ack()
        await cluster.until(lambda: left(cluster, group_id) == [0], "an empty partition")


def left(cluster: SimCluster, group_id: int) -> list[int]:
    """How many records replicas have, each number once."""
    machines = [local.store.machine for local in cluster.replicas(group_id)]
    return sorted({machine.count_records() for machine in machines})


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_writer
async def test_a_replica_that_missed_more_than_the_tail_catches_up(
    cluster, group_id, writer, *, seed
):
    await writer.write(10)
    await cluster.nodes[2].crash()
    for number in range(1, 20):
        await Writer(cluster, group_id, 1 + number).write(50)
        await trim(cluster, group_id, number * 50)
    await cluster.until(
        lambda: all(local.log.first_index > 500 for local in cluster.replicas(group_id)),
        "a log without what the replica lacks",
    )
    cluster.nodes[2].start()
    await agreed(cluster, group_id)
