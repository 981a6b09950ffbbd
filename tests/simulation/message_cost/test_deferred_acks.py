"""Checks that an acknowledgement waits for another flush only while nothing can observe that."""

import asyncio

import pytest

from cluster.deferred import DEFERRAL_S_MAX
from node.messaging.mqtt.sessions.writer import LINGER_S
from tests.simulation.message_cost.clients import Amqp, Mqtt, Native, Stomp
from tests.simulation.message_cost.shapes import with_fixed_delays
from tests.simulation.shared.harness import lead_on
from tests.tiers import tiered

PROMPT_S = DEFERRAL_S_MAX / 5
on_one_and_three_nodes = pytest.mark.parametrize("nodes", tiered([1, 3], longer=1))


async def open_on_follower(cluster, protocol, name="jobs", **options):
    queue = protocol(cluster, name, **options)
    await queue.create()
    await queue.open(await queue.leader_id() % len(cluster.nodes) + 1)
    await asyncio.sleep(0.5)
    return queue


def unsettled(queue):
    machine = queue.cluster.leader(queue.group_id).store.machine
    (stored,) = machine.queues
    return machine.next_offset - stored.done_below


async def defer_an_ack(queue):
    await queue.send(b"job")
    await queue.consume()
    await asyncio.sleep(PROMPT_S + (LINGER_S if isinstance(queue, Mqtt) else 0))
    assert unsettled(queue) == 1


async def assert_flushed_by(queue, observe):
    await defer_an_ack(queue)
    async with asyncio.timeout(PROMPT_S):
        await observe()
    assert unsettled(queue) == 0


@on_one_and_three_nodes
@with_fixed_delays
async def test_counts_reads_and_closes_see_an_acknowledgement(cluster, *, nodes):
    queue = await open_on_follower(cluster, Amqp)
    other = await cluster.channel(await queue.leader_id())
    await assert_flushed_by(queue, lambda: other.count("jobs"))
    await assert_flushed_by(queue, cluster.leader(queue.group_id).group.read_index)
    await assert_flushed_by(queue, queue.consumer.close)


@on_one_and_three_nodes
@with_fixed_delays
async def test_a_native_caller_does_not_wait_for_the_delay(cluster, *, nodes):
    queue = await open_on_follower(cluster, Native)
    await assert_flushed_by(queue, queue.consumer.flush)
    await queue.send(b"job")
    record = await anext(queue.consumer)
    record.ack()
    async with asyncio.timeout(PROMPT_S):
        await record.settled()
    await assert_flushed_by(queue, queue.consumer.close)
    await queue.close()


@pytest.mark.longer
@with_fixed_delays
async def test_a_receipt_and_an_mqtt_disconnection_end_the_delay(cluster):
    queue = await open_on_follower(cluster, Stomp)
    await assert_flushed_by(queue, lambda: queue.consumer.call("DISCONNECT"))
    session = await open_on_follower(cluster, Mqtt, "session")
    await defer_an_ack(session)
    await session.consumer.disconnect()
    await cluster.until(lambda: not unsettled(session), "report", within_s=PROMPT_S)


@on_one_and_three_nodes
@with_fixed_delays
async def test_a_full_window_holds_no_message_back(cluster, *, nodes):
    queue = await open_on_follower(cluster, Amqp, window=1)
    await defer_an_ack(queue)
    async with asyncio.timeout(PROMPT_S):
        await asyncio.gather(*(queue.send(b"job") for _ in range(3)))
        for _ in range(3):
            await queue.consume()
    await cluster.until(lambda: not unsettled(queue), "ack", within_s=DEFERRAL_S_MAX + PROMPT_S)


@on_one_and_three_nodes
@with_fixed_delays
async def test_a_later_acknowledgement_shortens_the_delay(cluster, *, nodes):
    queue = await open_on_follower(cluster, Amqp)
    await asyncio.gather(queue.send(b"job"), queue.send(b"job"))
    await queue.consume()
    await asyncio.sleep(PROMPT_S)
    assert unsettled(queue) == 2
    await queue.consume()
    await asyncio.sleep(PROMPT_S)
    assert unsettled(queue) <= 1


@with_fixed_delays(nodes=1)
async def test_one_message_settles_the_acknowledgements_of_its_whole_group(cluster):
    queues = [await open_on_follower(cluster, Amqp, f"q{number}") for number in range(12)]
    raft = cluster.leader(queues[0].group_id).raft
    queues = [queue for queue in queues if cluster.leader(queue.group_id).raft is raft]
    assert len(queues) > 1
    await asyncio.gather(*(queue.send(b"job") for queue in queues))
    await asyncio.gather(*(queue.consume() for queue in queues))
    await asyncio.sleep(PROMPT_S)
    assert all(unsettled(queue) == 1 for queue in queues)
    last_index = raft.last_index
    await queues[0].send(b"job")
    assert raft.last_index == last_index + 1
    assert [unsettled(queue) for queue in queues] == [1] + [0] * (len(queues) - 1)


@with_fixed_delays(nodes=1)
async def test_a_graceful_stop_keeps_an_acknowledgement(cluster):
    queue = await open_on_follower(cluster, Native)
    await defer_an_ack(queue)
    (stored,) = cluster.leader(queue.group_id).store.machine.queues
    await cluster.nodes[1].stop()
    assert stored.done_below == 1
    cluster.nodes[1].start()
    await queue.close()


@pytest.mark.longer
@with_fixed_delays
async def test_an_acknowledgement_survives_a_transfer_and_the_crash_of_its_leader(cluster):
    queue = await open_on_follower(cluster, Amqp)
    successor_id = (await queue.leader_id() + 1) % 3 + 1  # It does not serve the consumer.
    host_id = cluster.leader(queue.group_id).raft.group_id
    await assert_flushed_by(queue, lambda: lead_on(cluster, host_id, successor_id))
    await asyncio.sleep(0.5)
    await defer_an_ack(queue)
    await cluster.nodes[successor_id].crash()
    await cluster.until(lambda: cluster.leader(queue.group_id) and not unsettled(queue), "ack")
    assert not queue.consumer.events
