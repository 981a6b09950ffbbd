"""Tests a queue in memory without a cluster, on virtual time."""

import asyncio
import random

import pytest

from cluster.load import LoadMeter
from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.delivery.push.source import ConsumerConflict, Disposition
from node.messaging.queues.transient.budget import TransientBudget
from node.messaging.queues.transient.directory import (
    TransientTarget,
    new_reply_target,
    new_token,
    reply_target,
)
from node.messaging.queues.transient.memory_queue import InMemoryQueue
from node.messaging.queues.transient.spill import SpillStore
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.loop import run_simulation
from tests.simulation.spill_files import SimSpillFiles
from tests.simulation.transient.harness import RecordingReceiver


class RecordingHost:
    def __init__(self):
        self.counters = NodeCounters()
        self.load = LoadMeter(busy_s=float)
        self.budget = TransientBudget(self.counters)
        self.tasks = TaskGroup("host")
        self.files = SimSpillFiles()
        self.spill = SpillStore(self.files, self.counters, self.tasks)
        self.running_clock = asyncio.get_running_loop()
        self.has_room = True
        self.dead = []
        self.queues = []

    def queue(self, **config):
        target = TransientTarget(name="q", key="default/q", node_id=1, token=new_token())
        queue = InMemoryQueue(target, pb.QueueConfig(dead_letter_exchange="dlx", **config), self)
        self.queues.append(queue)
        return queue

    def wall_ms(self):
        return 1_000

    def has_dead_letter_room(self, _queue, _route):
        return self.has_room

    def dead_letter_wait_reason(self, _queue, _route):
        return ""

    def dead_letter(self, _queue, record, reason, _route, on_end=None, _explanation=""):
        if on_end is not None:
            on_end(True)
        self.dead.append((record.value, pb.DeathReason.Name(reason).removeprefix("DEATH_REASON_")))

    def report_drop(self, queue, cause, messages):
        assert messages > 0

    def report_end(self, settings, ending, messages):
        assert not any(queue.is_closed for queue in self.queues if queue.target is settings.target)

    def queue_closed(self, queue):
        pass


def hosted(scenario):
    async def run(_random):
        host = RecordingHost()
        await scenario(host)
        assert not any(one.balance().unaccounted for one in host.queues if not one.is_closed)
        await host.tasks.join()

    def test():
        run_simulation(run, seed=1)

    return test


def put(queue, *values, **fields):
    outcomes = [
        queue.intake.put(Record(value=value, **fields).SerializeToString()) for value in values
    ]
    return [refused and refused.reason for refused in outcomes]


async def drain(queue):
    return (await RecordingReceiver.of(queue, is_auto_ack=True)).values


@hosted
async def test_a_requeued_message_returns_to_its_place(host):
    queue = host.queue()
    put(queue, b"a", b"b", b"c", b"d")
    taken = [await queue.take() for _ in range(3)]
    assert [left for _, left in taken] == [3, 2, 1]
    a, b, c = (message.receipt for message, _ in taken)
    queue.settle([c], Disposition.REQUEUE)
    queue.settle([a, a], Disposition.REQUEUE)
    queue.settle([b], Disposition.REJECT)
    receiver = await RecordingReceiver.of(queue)
    delivered = [(one.record.value, one.delivery_count) for one in receiver.messages]
    assert delivered == [(b"a", 2), (b"c", 2), (b"d", 1)]
    assert host.dead == [(b"b", "REJECTED")]
    assert await queue.take() == (None, 0)


@hosted
async def test_priorities_count_up_to_the_maximum_only(host):
    for priority_max, expected in ((0, b"0 9 200 3"), (5, b"9 200 3 0"), (255, b"200 9 3 0")):
        queue = host.queue(priority_max=priority_max)
        for priority in (0, 9, 200, 3):
            put(queue, b"%d" % priority, priority=priority)
        assert await drain(queue) == expected.split()


@hosted
async def test_consumers_take_turns_within_their_prefetch(host):
    queue = host.queue()
    one, other = [await RecordingReceiver.of(queue, prefetch=n) for n in (1, 2)]
    put(queue, b"a", b"b", b"c", b"d", b"e")
    assert (one.values, other.values, queue.message_count) == ([b"a"], [b"b", b"c"], 2)
    one.settle()
    assert one.values == [b"a", b"d"]
    assert queue.purge() == 1
    other.settle(Disposition.REQUEUE)
    assert other.values == [b"b", b"c", b"b", b"c"]


@hosted
async def test_the_next_active_consumer_begins_with_the_requeued_message(host):
    queue = host.queue(single_active_consumer=True)
    first, second = [await RecordingReceiver.of(queue, prefetch=1) for _ in range(2)]
    put(queue, b"a", b"b")
    queue.detach(first)
    first.settle(Disposition.REQUEUE)
    assert second.values == [b"a"]


@hosted
async def test_single_active_and_exclusive_consumers(host):
    queue = host.queue(single_active_consumer=True)
    first, second = [await RecordingReceiver.of(queue, prefetch=1) for _ in range(2)]
    put(queue, b"a", b"b")
    assert (first.values, second.values, queue.consumer_count) == ([b"a"], [], 2)
    queue.detach(first)
    await asyncio.sleep(0.001)
    assert second.values == [b"b"]
    with pytest.raises(ConsumerConflict):
        await RecordingReceiver.of(queue, is_exclusive=True)
    queue.detach(second)
    alone = await RecordingReceiver.of(queue, is_exclusive=True)
    with pytest.raises(ConsumerConflict):
        await RecordingReceiver.of(queue)
    queue.detach(alone)
    await RecordingReceiver.of(queue)


@hosted
async def test_the_shorter_ttl_applies_at_the_head(host):
    queue = host.queue(message_ttl_ms=1_000)
    put(queue, b"own", ttl_ms=100)
    put(queue, b"queue's", ttl_ms=5_000)
    put(queue, b"behind", ttl_ms=100)
    await asyncio.sleep(0.2)
    assert (host.dead, queue.message_count) == ([(b"own", "EXPIRED")], 2)
    message, left = await queue.take()
    assert (message.record.value, left) == (b"queue's", 0)
    await asyncio.sleep(1)
    receiver = await RecordingReceiver.of(queue)
    queue.settle([message.receipt], Disposition.REQUEUE)
    assert not receiver.values
    assert [value for value, _ in host.dead] == [b"own", b"behind", b"queue's"]


@hosted
async def test_a_long_backlog_expires_over_several_turns(host):
    queue = host.queue(message_ttl_ms=10)
    put(queue, *[b""] * 4_500)
    await asyncio.sleep(0.02)
    assert (len(host.dead), host.counters.transient_bytes_now) == (4_500, 0)


@hosted
async def test_a_limit_of_zero_still_serves_a_waiting_consumer(host):
    rejecting = {"length_max": 0, "overflow": pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX}
    for config, fields in (
        ({"message_ttl_ms": 0}, {}),
        ({}, {"ttl_ms": 1}),
        ({"length_max": 0}, {}),
        (rejecting, {}),
    ):
        queue = host.queue(**config)
        receiver = await RecordingReceiver.of(queue, prefetch=1)
        put(queue, b"now", b"never", **fields)
        assert (receiver.values, queue.message_count) == ([b"now"], 0)
        assert host.dead.pop()[0] == b"never"


@hosted
async def test_overflow_modes(host):
    for limit in ({"length_max": 2}, {"length_bytes_max": 5}):
        for overflow, outcome, kept, dead in (
            (pb.QUEUE_OVERFLOW_DROP_HEAD, None, [b"bb", b"cc"], [(b"aa", "MAXLEN")]),
            (pb.QUEUE_OVERFLOW_REJECT_PUBLISH, "QUOTA", [b"aa", b"bb"], []),
            (pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX, "QUOTA", [b"aa", b"bb"], [(b"cc", "MAXLEN")]),
        ):
            host.dead = []
            queue = host.queue(overflow=overflow, **limit)
            assert put(queue, b"aa", b"bb", b"cc") == [None, None, outcome]
            assert (await drain(queue), host.dead) == (kept, dead)


@hosted
async def test_delivery_limit(host):
    queue = host.queue(delivery_limit=2)
    receiver = await RecordingReceiver.of(queue)
    put(queue, b"a")
    while receiver.unsettled:
        receiver.settle(Disposition.REQUEUE)
    assert (len(receiver.values), host.dead) == (3, [(b"a", "DELIVERY_LIMIT")])


@hosted
async def test_an_unused_queue_ends(host):
    expiring, automatic = host.queue(idle_expiry_ms=1_000), host.queue(auto_delete=True)
    expiring.touch()
    await asyncio.sleep(0.9)
    await expiring.take()
    await asyncio.sleep(0.9)
    for queue in (expiring, automatic):
        first, second = [await RecordingReceiver.of(queue) for _ in range(2)]
        queue.detach(first)
        await asyncio.sleep(5)
        assert not queue.is_closed
        queue.detach(second)
        assert queue.is_closed == (queue is automatic)
    assert expiring.is_closed


@hosted
async def test_stalled_consumers_leave_room_for_other_queues(host):
    host.budget = TransientBudget(host.counters, node_bytes_max=4 << 20, queue_bytes_max=1 << 20)
    host.spill.node_bytes_max = 0
    stalled = [host.queue() for _ in range(5)]
    for queue in stalled:
        await RecordingReceiver.of(queue)
        assert put(queue, *[bytes(10_000)] * 120)[-1] == "QUOTA"
        assert queue._storage.memory_bytes <= 1 << 20
    assert host.counters.transient_bytes_now <= 4 << 20
    accepted = sum(queue.unsettled_count for queue in stalled)
    assert host.counters.transient_refused_messages == 600 - accepted
    healthy = host.queue()
    receiver = await RecordingReceiver.of(healthy, is_auto_ack=True)
    put(healthy, *[bytes(10_000)] * 500)
    assert len(receiver.messages) == 500


@hosted
async def test_every_message_is_accounted_for_after_random_operations(host):
    draw = random.Random(1)
    queue = host.queue(message_ttl_ms=50, length_max=8, priority_max=3, delivery_limit=2)
    receivers = [await RecordingReceiver.of(queue, prefetch=n) for n in (1, 3)]
    acknowledged = purged = 0
    for _ in range(1_000):
        put(queue, bytes(draw.randrange(50)), priority=draw.randrange(5))
        if draw.random() < 0.3:
            receiver, disposition = draw.choice(receivers), draw.choice(list(Disposition))
            acknowledged += len(receiver.unsettled) * (disposition is Disposition.ACKNOWLEDGE)
            receiver.settle(disposition)
        purged += queue.purge() if draw.random() < 0.02 else 0
        await asyncio.sleep(draw.uniform(0, 0.01))
        assert queue.message_count <= 8
    assert len({reason for _, reason in host.dead}) == 4
    held = queue.message_count + queue.unsettled_count
    assert acknowledged + purged + len(host.dead) + held == 1_000
    queue.close()
    for receiver in receivers:
        receiver.settle()
        assert receiver.cancellation == "SUBSCRIPTION_NOT_FOUND"
    assert host.counters.transient_bytes_now == 0


def test_only_a_whole_reply_address_names_a_mailbox():
    target = new_reply_target(7)
    assert reply_target(target.name) == target != new_reply_target(7)
    of_a_queue = f"amq.rabbitmq.reply-to.7.{new_token().hex()}"
    for address in ("amq.rabbitmq.reply-to", target.name[:-1], target.name + "\n", of_a_queue):
        assert reply_target(address) is None
