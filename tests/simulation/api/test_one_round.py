"""Checks that unused features cost no log entries, and that they work as soon as they are used."""

import asyncio

import pytest

from node.delivery.push.source import Disposition
from node.delivery.queue.leader.activity import parked_activity
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared
from tests.simulation.api.pushed import numbers, settle
from tests.simulation.transient.harness import RecordingReceiver

EVERYTHING = {
    "priority_max": 9,
    "message_groups": True,
    "message_ttl_ms": 60_000,
    "length_max": 10_000,
    "length_bytes_max": 1 << 30,
    "dead_letter_exchange": "",
}
UNTIMED = {name: value for name, value in EVERYTHING.items() if name != "message_ttl_ms"}


@with_api(nodes=1).extend
async def with_queue(cluster, **config):
    yield await declared(cluster, **config)


def last_index(queue):
    return queue.cluster.leader(queue.group_id).group.last_index


def state_of(queue):
    (state,) = queue.cluster.leader(queue.group_id).store.machine.queues
    return state


async def consumer(queue, prefetch):
    api, receiver = api_of(queue.cluster, queue.via), RecordingReceiver(prefetch=prefetch)
    handle = await api.queues.open("q", ANYONE, None)
    receiver.consumption = await api.consuming.consume(handle, receiver, ANYONE)
    receiver.consumption.wake()
    await asyncio.sleep(0.3)
    return receiver


async def work(cluster, receiver, jobs):
    """Acknowledges a message every millisecond, and ends with the next one unsettled."""
    for _ in range(jobs):
        receipts, receiver.unsettled = receiver.unsettled, []
        receiver.consumption.source.settle(receipts, Disposition.ACKNOWLEDGE)
        receiver.consumption.wake()
        await asyncio.sleep(0.001)
        if not receiver.unsettled:
            await cluster.until(lambda: receiver.unsettled, "the next message")


async def hurried(queue, messages=600):
    """Returns a consumer with a prefetch of 1 that has worked long enough to be leased ahead."""
    await queue.publish(*(b"%d" % n for n in range(messages)), priority=4)
    receiver = await consumer(queue, 1)
    await work(queue.cluster, receiver, 250)
    return receiver


@pytest.mark.parametrize("config", [{}, EVERYTHING], ids=["plain", "everything"])
def test_a_waiting_consumer_is_leased_a_message_by_its_append(config):
    async def scenario(queue):
        receiver = await consumer(queue, 10)
        for sent, fields in enumerate([{}, {"priority": 4}, {"priority": 7}, {"ttl_ms": 5_000}], 1):
            before = last_index(queue)
            await queue.publish(b"job", **fields)
            await asyncio.sleep(0.1)
            assert (len(receiver.messages), last_index(queue) - before) == (sent, 1), fields

    with_queue.run(scenario, **config)


@pytest.mark.longer
@with_queue(nodes=3, priority_max=9)
async def test_such_a_message_keeps_its_priority_and_expiry_on_every_replica(queue):
    receiver = await consumer(queue, 4)
    await queue.publish(b"low", priority=1)
    await queue.publish(b"short", priority=9, ttl_ms=2_000)
    await queue.publish(b"high", priority=6)
    await queue.publish(b"usual", priority=4)
    await asyncio.sleep(0.1)
    assert len(receiver.messages) == 4
    await queue.publish(b"later", priority=4)
    group = queue.cluster.leader(queue.group_id).raft
    voters = group.configuration.voters
    group.transfer_leadership(next(one for one in voters if one != group.replica_id))
    await asyncio.sleep(3)
    receiver.consumption.cancel()
    await settle(receiver, Disposition.REQUEUE)
    assert await queue.values() == [b"high", b"usual", b"later", b"low"]


@with_queue(**UNTIMED)
async def test_a_backlog_of_one_priority_is_not_classified_until_another_arrives(queue):
    receiver = await consumer(queue, 1)
    before = last_index(queue)
    for n in range(5):
        await queue.publish(b"%d" % n, priority=4)
    await asyncio.sleep(0.1)
    assert last_index(queue) - before == 5 + 1  # A queue logs its dead-letter route once.
    await settle(receiver)
    await settle(receiver, Disposition.REQUEUE)
    assert not state_of(queue).waiting
    await queue.publish(b"5", priority=2)
    await queue.publish(b"6", priority=5)
    await queue.publish(b"7", priority=4)
    for _ in range(6):
        await settle(receiver)
    assert numbers(receiver) == [0, 1, 1, 6, 2, 3, 4, 7, 5]


@pytest.mark.longer
@with_queue(**EVERYTHING)
async def test_records_that_are_leased_ahead_make_way_for_a_more_urgent_one(queue):
    receiver = await hurried(queue)
    assert state_of(queue).leased_records > 8
    await queue.publish(b"1000", priority=5)
    await work(queue.cluster, receiver, 100)
    seen = numbers(receiver)
    assert seen.index(1_000) == 251
    assert [n for n in seen if n != 1_000] == list(range(len(seen) - 1))
    assert {one.delivery_count for one in receiver.messages} == {1}


@pytest.mark.longer
@with_queue(**EVERYTHING)
async def test_records_that_are_leased_ahead_return_when_a_group_appears(queue):
    receiver = await hurried(queue, 350)
    assert state_of(queue).leased_records > 8
    await queue.publish(*(Record(value=b"%d" % n, key=b"a", priority=4) for n in (350, 351)))
    await work(queue.cluster, receiver, 100)
    other = await consumer(queue, 5)
    await settle(receiver)
    assert (numbers(receiver), numbers(other)) == (list(range(352)), [])
    assert {one.delivery_count for one in receiver.messages} == {1}


@pytest.mark.parametrize("disposition", [Disposition.REQUEUE, Disposition.RETURN])
@with_queue()
async def test_messages_of_several_leases_return_in_order(queue, *, disposition):
    receiver = await consumer(queue, prefetch=10)
    for number in range(5):
        await queue.publish(b"%d" % number)
    await asyncio.sleep(0.3)
    before = last_index(queue)
    await settle(receiver, disposition)
    assert numbers(receiver) == [0, 1, 2, 3, 4] * 2
    assert last_index(queue) == before + 1


@with_queue()
async def test_messages_that_return_undelivered_count_as_delivered_once(queue):
    receiver = await consumer(queue, prefetch=10)
    for number in range(5):
        await queue.publish(b"%d" % number)
    await asyncio.sleep(0.3)
    await settle(receiver, Disposition.RETURN)
    assert len(receiver.messages) == 10
    store = queue.cluster.leader(queue.group_id).store
    store.count_deliveries()
    assert queue.cluster.brokers()[0].counters.delivered_records == 5
    assert parked_activity(store, state_of(queue), 0).delivered.total == 5
