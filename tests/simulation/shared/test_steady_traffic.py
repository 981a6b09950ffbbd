"""Checks the work that steady traffic over many queues causes on leaders and followers."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest

from node.log.maintenance import SKIPPED_TRIMS_MAX
from node.protocols.amqp import methods as amqp
from node.store.metadata.shared import apply
from node.store.replica import instance_cache
from tests.simulation.message_cost.clients import Amqp
from tests.simulation.message_cost.shapes import with_fixed_delays
from tests.simulation.shared.harness import shared_replicas

ROUND_S = 0.2
with_quick_trims = with_fixed_delays(nodes=1, broker={"retention_interval_ms": 1000 * ROUND_S})


@pytest.fixture(autouse=True)
def one_group(small_limits, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)


async def open_queues(cluster, count):
    """Connects the clients to a follower, if there is one."""
    queues = [Amqp(cluster, f"q{number}") for number in range(count)]
    for queue in queues:
        await queue.create()
        await queue.open(await queue.leader_id() % len(cluster.nodes) + 1)
    return queues


async def pass_message(queue, size=10):
    await queue.send(bytes(size))
    await queue.consume()


def followers(cluster):
    return [broker for broker in cluster.brokers() if not broker.replicas.instances]


def machine_of(broker, queue):
    """Uses the instance on that node, as a reader does."""
    return broker.router.local(queue.group_id).store.machine


@pytest.mark.longer
@with_fixed_delays
async def test_commits_are_announced_only_while_a_follower_has_a_reader(cluster):
    async def announcements_of_ten():
        with patch.object(leader, "announce_commit", wraps=leader.announce_commit) as announce:
            for _ in range(10):
                await queue.send(b"x")
                await asyncio.sleep(0.008)
        return announce.call_count

    (queue,) = await open_queues(cluster, 1)
    (leader,) = (one.group for one in shared_replicas(cluster) if one.group.is_leader)
    follower = followers(cluster)[0]
    assert await announcements_of_ten() == 0
    await queue.send(b"x")
    machine = machine_of(follower, queue)
    assert machine.next_offset < 11
    await asyncio.sleep(0.001)
    assert machine.next_offset == 11, "the first reader does not wait for a heartbeat"

    assert await announcements_of_ten() == 10
    assert machine.next_offset == 21
    await cluster.until(lambda: not follower.replicas.instances, "an unloaded instance")
    assert await announcements_of_ten() == 0


@pytest.mark.longer
@with_fixed_delays
async def test_publishes_that_are_forwarded_together_share_a_flush(cluster):
    queues = await open_queues(cluster, 8)
    await asyncio.gather(*(queue.send(b"x") for queue in queues))
    await asyncio.sleep(0.1)
    engine = cluster.nodes[await queues[0].leader_id()].engine
    before = engine.syncs
    await asyncio.gather(*(queue.send(b"x") for queue in queues))
    assert engine.syncs == before + 1


@with_fixed_delays(broker={"instance_cache_bytes": 0})
async def test_followers_keep_the_queues_that_are_being_consumed(cluster, *, monkeypatch):
    async def loaded_after_checkpoint():
        await follower.cluster.checkpoint(host.group, lambda: None)
        host.store.cache.unload_unused()
        return host.store.cache.loaded_count

    monkeypatch.setattr(instance_cache, "REUSE_MS", 1_000)
    queues = await open_queues(cluster, 2)
    await asyncio.gather(*map(pass_message, queues))
    await Amqp(cluster, "unused").create()
    await asyncio.sleep(0.3)
    follower = followers(cluster)[0]
    (host,) = (
        one for one in shared_replicas(cluster) if one.store.budget is follower.instance_budget
    )
    assert await loaded_after_checkpoint() == 2
    await asyncio.sleep(1.5)
    assert await loaded_after_checkpoint() == 0


@pytest.mark.parametrize(("size", "trims"), [(10, 2), (100_000, 12)])
@with_quick_trims
async def test_only_a_small_queue_in_steady_use_skips_trims(cluster, *, size, trims):
    (queue,) = await open_queues(cluster, 1)
    machine = machine_of(cluster.brokers()[0], queue)
    first_offsets = set()
    for _ in range(4 * (SKIPPED_TRIMS_MAX + 1)):
        await pass_message(queue, size)
        await asyncio.sleep(ROUND_S / 2)
        first_offsets.add(machine.first_offset)
    assert len(first_offsets - {0}) == pytest.approx(trims, abs=1)
    await asyncio.sleep(2 * ROUND_S)
    assert machine.first_offset == machine.next_offset


@pytest.mark.longer
@with_quick_trims
async def test_the_trims_of_many_queues_are_spread_out(cluster):
    queues = await open_queues(cluster, 12)
    (broker,) = cluster.brokers()
    await asyncio.gather(*map(pass_message, queues))
    trims_by_time = Counter()
    now = asyncio.get_running_loop().time
    broker.replicas.attention.report_removals_to(lambda *_: trims_by_time.update([now()]))
    await asyncio.sleep(3 * ROUND_S)
    assert trims_by_time.total() == 12
    assert max(trims_by_time.values()) == 4


@pytest.mark.parametrize(("count", "sizes"), [(1, {1, 2, 6, 7}), (8, {8})])
@with_fixed_delays(nodes=1, sync_delay_s=lambda: 0.03)
async def test_a_congested_node_stores_a_window_as_one_batch(cluster, *, count, sizes):
    async def keep_window_full(name):
        channel = await cluster.channel()
        await channel.call(amqp.ConfirmSelect())
        confirmed = 0
        for sent in range(1, 42):
            channel.publish(name, b"x")
            await asyncio.sleep(0.0001)
            if sent - confirmed == 8:
                (ack,) = await channel.take(kind=amqp.BasicAck)
                confirmed = ack.delivery_tag

    queues = [Amqp(cluster, f"q{number}") for number in range(count)]
    for queue in queues:
        await queue.create()
    await asyncio.gather(*(keep_window_full(queue.name) for queue in queues))
    await asyncio.sleep(0.2)
    for queue in queues:
        store = cluster.brokers()[0].router.local(queue.group_id).store
        assert store.machine.next_offset == 41
        assert {row.record_count for row in list(store.live_rows(0))[1:-1]} == sizes
