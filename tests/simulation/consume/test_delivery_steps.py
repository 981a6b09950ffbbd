"""A leader is killed at each step of a delivery (invariant 7) and of a dead letter (invariant 9).
These moments last a millisecond, so kills at random hardly meet them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from node.partition.queues.queue import Queue
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import create
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.consume.dead_letter_harness import dead_letters, work_is_done
from tests.simulation.consume.redrive_harness import dead_group, leading, machine_of
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import (
    Writer,
    group_of,
    leading_node,
    store_values,
    with_topic,
)
from tests.tiers import tiered

HOUR_MS = 3_600_000


async def crash_when(node: SimNode, has_come: Callable[[], object]) -> None:
    """Before any message that the node sends then can arrive."""
    async with asyncio.timeout(1.0):
        while not has_come():  # noqa: ASYNC110
            await asyncio.sleep(0.00002)
    await node.crash()


def queue_of(cluster: SimCluster) -> Queue:
    (queue,) = machine_of(cluster, group_of(cluster)).queues
    return queue


@pytest.mark.longer
@pytest.mark.parametrize("ordered_by_key", tiered([True, False]))
@pytest.mark.parametrize("cause", ["append", "room", "release", "retry"])
def test_a_lease_that_was_committed_and_not_sent_comes_from_the_next_leader(
    cause: str, ordered_by_key: bool
) -> None:
    """It does not wait for its end, and it goes to nobody else."""

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster, lease_ms=HOUR_MS, ordered_by_key=ordered_by_key)
        await store_values(cluster, 2 if cause == "room" else 1)
        leader, queue = leading_node(cluster), queue_of(cluster)
        other = next(n for n in cluster.nodes if n != leader.node_id)
        async with SimConsumer(cluster, other, window_records=1 + (cause == "append")) as consumer:
            await consumer.until(1)
            (first,) = consumer.received
            actions = {
                "release": {"release": pb.Release()},
                "retry": {"retry": pb.Retry(delay_ms=20)},
            }
            await asyncio.gather(
                Writer(cluster, 0).write(1)
                if cause == "append"
                else consumer.say(
                    settle=pb.Settle(settlements=[settlement(first, **actions.get(cause, {}))])
                ),
                crash_unsent(leader, queue, consumer),
            )
            async with SimConsumer(cluster, other, window_records=10) as rival:
                await cluster.until(lambda: consumer.received[1:], "delivery", within_s=3.0)
                await asyncio.sleep(3.0)
                assert not rival.received
            _, second = consumer.received
            (leased,) = second.ranges
            assert second.lease_id == max(queue.leases), "as the dead leader had it"
            assert (leased.first, leased.delivery_count) == ((0, 2) if cause in actions else (1, 1))
            assert leased.failed_attempts == (cause == "retry")
            assert await consumer.ack(second) == [pb.SETTLEMENT_OUTCOME_SETTLED]

    async def crash_unsent(leader: SimNode, queue: Queue, consumer: SimConsumer) -> None:
        (first,) = consumer.received
        await crash_when(leader, lambda: max(queue.leases, default=0) > first.lease_id)
        await asyncio.sleep(0.05)  # longer than a message takes, and shorter than an election
        assert consumer.received == [first], "the leader was killed too late"

    with_topic.run(scenario)


@pytest.mark.longer
@pytest.mark.parametrize("victim", tiered(["source", "target"], longer=1))
@pytest.mark.parametrize(
    "step", ["proposed", "given up", "letter proposed", "letter stored", "end proposed", "settled"]
)
@with_topic
async def test_a_dead_letter_arrives_once_though_a_leader_is_killed_at_every_step(
    cluster, *, step, victim
):
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    await create_queue(cluster, dead_letter_topic="dead")
    await Writer(cluster, 0).write(1)
    groups = {"source": group_of(cluster), "target": dead_group(cluster)}
    leaders = {name: leading(cluster, group_id) for name, group_id in groups.items()}
    (other,) = (n for n, node in cluster.nodes.items() if node not in leaders.values())
    source, target = map(cluster.leader, groups.values())
    assert source is not None
    assert target is not None
    async with SimConsumer(cluster, other, window_records=1) as consumer:
        await consumer.until(1)
        queue, ends = queue_of(cluster), (source.group.last_index, target.group.last_index)
        steps: dict[str, Callable[[], object]] = {
            "proposed": lambda: source.group.last_index > ends[0],
            "given up": lambda: queue.dead_letters,
            "letter proposed": lambda: target.group.last_index > ends[1],
            "letter stored": lambda: target.store.machine.next_offset,
            "end proposed": lambda: source.group.last_index > ends[0] + 1,
            "settled": lambda: queue.settled.floor,
        }
        await asyncio.gather(
            consumer.settle([settlement(consumer.received[0], dead_letter=pb.DeadLetter())]),
            crash_when(leaders[victim], steps[step]),
        )
        await work_is_done(cluster, 1)
        leaders[victim].start()
        await asyncio.sleep(3.0)
        assert [letter.value for letter in await dead_letters(cluster)] == [b"0.0"]
        assert consumer.offsets() == [0]
