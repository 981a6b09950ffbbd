"""Whatever operators do to a queue subscription while leaders die, no record is forgotten."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from cluster.tasks import TaskGroup
from quorumq import methods
from quorumq.channel import CallFailed
from quorumq.errors import QuorumqError
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2 as messaging
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import Writer, leading_node, with_topic

PARTITIONS = 2
Place = tuple[int, int]


async def work(cluster: SimCluster, node_id: int, done: set[Place]) -> None:
    """Consume for ever, in a new session whenever the last one was lost."""
    while True:
        with contextlib.suppress(CallFailed, QuorumqError):  # the node is down
            await consume(cluster, node_id, done)
        await asyncio.sleep(0.1)


async def consume(cluster: SimCluster, node_id: int, done: set[Place]) -> None:
    """As long as the stream lasts, acknowledging late."""
    window = cluster.random.choice((1, 7, 100))
    async with SimConsumer(
        cluster, node_id, window_records=window, session_timeout_ms=5_000
    ) as consumer:
        acked = 0
        while consumer.error is None:
            await asyncio.sleep(cluster.random.uniform(0.0, 0.3))
            deliveries, acked = consumer.received[acked:], len(consumer.received)
            if not deliveries:
                continue
            request = messaging.AckRequest(
                topic="t", subscription="q", settlements=map(settlement, deliveries)
            )
            done.update(
                (delivery.partition, offset)
                for delivery in deliveries
                for held in delivery.ranges
                for offset in range(held.first, held.last + 1)
            )
            await ask(cluster, node_id, methods.ACK, request)


async def operate(cluster: SimCluster, cancelled: set[Place]) -> None:
    """Kick, release and cancel at random."""
    node_id = cluster.random.choice((1, 2, 3))
    listed = pb.ListSessionsRequest(topic="t", subscription="q")
    sessions = (await ask(cluster, node_id, methods.LIST_SESSIONS, listed)).sessions
    match cluster.random.choice(("kick", "release", "cancel")):
        case "cancel":
            place = (cluster.random.randrange(PARTITIONS), cluster.random.randrange(6))
            request = pb.CancelRecordsRequest(topic="t", subscription="q")
            request.records.add(partition=place[0], offset=place[1])
            cancelled.add(place)
            await ask(cluster, node_id, methods.CANCEL_RECORDS, request)
        case "kick" if sessions:
            session_id = cluster.random.choice(list(sessions)).session_id
            kick = pb.KickSessionRequest(topic="t", subscription="q", session_id=session_id)
            await ask(cluster, node_id, methods.KICK_SESSION, kick)
        case "release" if sessions:
            session_id = cluster.random.choice(list(sessions)).session_id
            release = pb.ReleaseLeasesRequest(topic="t", subscription="q", session_id=session_id)
            await ask(cluster, node_id, methods.RELEASE_LEASES, release)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_topic(partitions=PARTITIONS)
async def test_every_record_is_processed_or_cancelled(cluster: SimCluster, *, seed: int) -> None:
    await create_queue(cluster)
    done: set[Place] = set()
    cancelled: set[Place] = set()
    writers = [Writer(cluster, partition) for partition in range(PARTITIONS)]
    async with TaskGroup("operating") as tasks:
        for node_id in (1, 2):
            tasks.start(work(cluster, node_id, done), name=f"worker {node_id}")
        for _ in range(10):
            for writer in writers:
                await writer.write(6)
            with contextlib.suppress(QuorumqError):  # a node is down, or a session was over
                await operate(cluster, cancelled)
            if cluster.random.random() < 0.3:
                leader = leading_node(cluster, cluster.random.randrange(PARTITIONS))
                await leader.crash()
                await asyncio.sleep(cluster.random.uniform(0.0, 1.0))
                leader.start()
        described = pb.DescribeSubscriptionRequest(topic="t", name="q")

        for _ in range(120):
            answer = await ask(cluster, 3, methods.DESCRIBE_SUBSCRIPTION, described)
            if [row.ack_floor for row in answer.partitions] == [60, 60]:
                break
            await asyncio.sleep(1.0)
        else:
            raise AssertionError(f"left: {answer.partitions}")
        tasks.cancel()
    everything = {(p, offset) for p in range(PARTITIONS) for offset in range(60)}
    assert everything - cancelled <= done
