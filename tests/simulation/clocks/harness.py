"""Moves the clocks of a simulated cluster, and observes its queues."""

import asyncio

from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE
from tests.simulation.harness import Simulation, running_cluster

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
GRACE_S = 30
IGNORED_S = 5


def _start(random, *, ahead_ms=0, **options):
    return running_cluster(
        random,
        host={"clock_jump_grace_ms": GRACE_S * 1000},
        broker={"retention_interval_ms": 1_000},
        prepare=lambda cluster: move_clocks(cluster, ahead_ms),
        **options,
    )


with_clocks = Simulation(_start, nodes=1, until_s=3_600)


def move_clocks(cluster, by_ms):
    for node in cluster.nodes.values():
        node.clock.wall_offset_ms += by_ms


async def restart(cluster, *, move_ms=0, down_s=0.0):
    """Kills all nodes, and starts them again with their clocks moved."""
    for node in cluster.nodes.values():
        await node.crash()
    await asyncio.sleep(down_s)
    move_clocks(cluster, move_ms)
    for node in cluster.nodes.values():
        node.start()
    await cluster.until(lambda: all(b.controller.leader_node for b in cluster.brokers()), "leader")
    await asyncio.sleep(1)


async def set_topic(queue, **config):
    request = admin.AlterTopicRequest(name=queue.name, config=config, allow_data_loss=True)
    await queue.api.admin.alter_topic(request, ANYONE)


def store_of(queue):
    return queue.cluster.leader(queue.group_id).store


def time_error_ms(queue):
    """Returns how far the time of the queue's partition is ahead of the true time."""
    return store_of(queue).stamp().wall_time_ms - queue.cluster.clock.wall_ms()


async def reported(queue):
    return await queue.api.admin.get_cluster(admin.GetClusterRequest(), ANYONE)


async def assert_delay_works(queue):
    """Requires an empty queue."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    await queue.publish(b"reminder", delay_ms=2_000)
    delivered = await queue.get(wait_ms=10_000)
    assert [one.record.value for one in delivered] == [b"reminder"]
    assert 2 <= loop.time() - began < 3
    await queue.settle(delivered, ack={})
