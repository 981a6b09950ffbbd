"""Checks consumers that hold many messages, and methods that RabbitMQ accepts without an error."""

import asyncio

import pytest

from node.api.queues import ledger
from node.protocols.amqp import consuming, deliveries
from node.protocols.amqp import methods as m
from node.protocols.amqp.deliveries import STALLED_S_MAX
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.consumers import fill, numbers, qos, received
from tests.simulation.amqp.harness import with_amqp

BOTH_KINDS = pytest.mark.parametrize("exclusive", [False, True])


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(deliveries, "PREFETCH_MAX", 20)
    monkeypatch.setattr(deliveries, "NODE_UNACKNOWLEDGED_MAX", 50)
    for module in (deliveries, consuming):
        monkeypatch.setattr(module, "WATCHED_FROM", 10)
    for module in (ledger, consuming):
        monkeypatch.setattr(module, "SETTLED_PER_TURN", 7)


@pytest.mark.exhaustive
@with_amqp(nodes=1)
async def test_a_consumer_without_a_prefetch_count_gets_more_than_a_native_window(cluster):
    total = 101_000
    channel = await cluster.channel()
    await channel.declare("q")
    channel.client.write(channel.message("q") * total)
    assert await channel.count("q") == total
    await channel.consume("q")
    await channel.until(lambda: len(channel.events) == total)
    await channel.close()
    assert await (await cluster.channel()).count("q") == total


@pytest.mark.exhaustive
@BOTH_KINDS
@pytest.mark.usefixtures("small_limits")
@with_amqp(nodes=1)
async def test_at_the_limit_a_slow_consumer_continues_and_a_stuck_one_gets_an_error(
    cluster, *, exclusive
):
    channel = await cluster.channel()
    await fill(channel, "q", 60, exclusive=exclusive)
    await channel.consume("q")
    assert numbers(await received(channel)) == list(range(50))
    other = await cluster.channel()
    await fill(other, "other", 15)
    await other.consume("other")
    assert len(await received(other)) == 15
    await other.close()
    for tag in (1, 2):
        await asyncio.sleep(STALLED_S_MAX - 10)
        channel.ack(tag)
        assert numbers(await received(channel)) == [49 + tag]
    with closes("channel", 406, "has 50 unacknowledged messages"):
        await channel.failure()
    assert await (await channel.client.channel()).count("q") == 58


@pytest.mark.longer
@pytest.mark.usefixtures("small_limits")
def test_a_limit_at_the_leader_is_reported_too(monkeypatch):
    monkeypatch.setattr("node.store.metadata.topics.queue_settings.LEASED_RECORDS_MAX", 12)

    async def scenario(cluster):
        channel = await cluster.channel()
        await fill(channel, "q", 13)
        await channel.consume("q")
        with closes("channel", 406, "has 12 unacknowledged messages"):
            await channel.failure()

    with_amqp.run(scenario, nodes=1)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("small_limits")
@with_amqp(nodes=1)
async def test_a_consumer_may_hold_all_that_it_has_asked_for(cluster):
    channel = await cluster.channel()
    for queue, prefetch in (("drained", 0), ("limited", 15)):
        await fill(channel, queue, 25)
        await qos(channel, prefetch)
        await channel.consume(queue)
    await asyncio.sleep(2 * STALLED_S_MAX)
    assert (len(await received(channel)), await channel.count("limited")) == (40, 10)


@BOTH_KINDS
@pytest.mark.usefixtures("small_limits")
@with_amqp(nodes=1)
async def test_a_large_requeue_keeps_the_order(cluster, *, exclusive):
    channel = await cluster.channel()
    await fill(channel, "q", 70, exclusive=exclusive)
    await channel.consume("q")
    await channel.take(50)
    channel.send(
        m.BasicNack(delivery_tag=49, multiple=True, requeue=True), m.BasicAck(delivery_tag=50)
    )
    assert numbers(await received(channel)) == [*range(49), 50]


@with_amqp(nodes=1)
async def test_a_later_prefetch_count_does_not_stall_an_earlier_consumer(cluster):
    channel = await cluster.channel()
    for queue, prefetch in (("many", 5), ("few", 1)):
        await channel.declare(queue)
        await qos(channel, prefetch)
        await channel.consume(queue, consumer_tag=queue)
    for queue in ["many", "few"] * 9:
        channel.publish(queue)
    assert sorted(one.consumer_tag for one in await received(channel)) == ["few"] + ["many"] * 5


@with_amqp(nodes=1)
async def test_the_next_single_active_consumer_begins_with_the_returned_message(cluster):
    channels = [await cluster.channel() for _ in range(3)]
    await fill(channels[0], "q", 4, arguments={"x-single-active-consumer": True})
    for channel in channels:
        await qos(channel, 2)
        await channel.consume("q")
    for first, active in enumerate(channels):
        assert numbers(await received(active)) == [first, first + 1]
        active.ack(1)  # The message for which this makes room is on its way during the close.
        await active.close()


@pytest.mark.longer
@with_amqp
async def test_a_large_delivery_limit_and_a_needless_unbind_are_accepted(cluster):
    owner, other = await cluster.channel(1), await cluster.channel(2)
    for _ in range(2):
        await owner.declare("q", {"x-queue-type": "quorum", "x-delivery-limit": 2**31 - 1})
    await owner.declare("mine", exclusive=True)
    arguments = {"x-match": "any", "n": 1, "a": None, "s": "t", "f": 1.0, "l": [True]}
    bound = {"queue": "mine", "exchange": "amq.match", "arguments": arguments}
    await owner.call(m.QueueBind(**bound))
    for change in ({"routing_key": "other"}, {"arguments": {"n": 2}}, {"exchange": "none"}):
        assert await other.call(m.QueueUnbind(**bound | change)) == m.QueueUnbindOk()
    with closes("channel", 405):
        await other.call(m.QueueUnbind(**bound))


@pytest.mark.exhaustive
@pytest.mark.parametrize("exclusive", [False, True])
@with_amqp(nodes=1)
async def test_a_delivery_limit_of_ten_thousand_is_reached(cluster, *, exclusive):
    channel = await cluster.channel()
    await channel.declare("dead")
    target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    await channel.declare("q", {"x-delivery-limit": 10_000, **target}, exclusive=exclusive)
    await channel.consume("q")
    channel.publish("q", b"poison")
    for _ in range(10_001):
        (message,) = await channel.take()
        channel.send(m.BasicReject(delivery_tag=message.delivery_tag, requeue=True))
    await asyncio.sleep(2)
    assert await channel.count("dead") == 1
