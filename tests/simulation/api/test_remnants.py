"""Tests rejections that race with a queue's deletion, and what a remnant tells an operator."""

import asyncio
from functools import partial

import pytest

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.session.settlement_sender import SettlementSender
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.protocols.amqp import methods as m
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.topics.commands import DeleteSubscription, DeleteTopic
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import bind, create, keyed, reject, remnants
from tests.simulation.events.harness import history

pytestmark = pytest.mark.longer

TO_MISSING_EXCHANGE = {"x-dead-letter-exchange": "late"}


async def arrivals(cluster):
    """Creates the missing exchange, and returns what it has routed when the remnants have gone."""
    dead = await declared(cluster, "dead")
    channel = await cluster.channel()
    await channel.call(m.ExchangeDeclare(exchange="parked", type="fanout"))
    await bind(cluster, "parked", "dead")
    alternate = {"alternate-exchange": "parked"}
    await channel.call(m.ExchangeDeclare(exchange="late", type="fanout", arguments=alternate))
    await cluster.until(lambda: not remnants(cluster), "the end of the remnants")
    return sorted(await dead.values())


def rejection(message):
    return m.BasicReject(delivery_tag=message.delivery_tag, requeue=False)


def before_deletion(monkeypatch, action):
    """Runs the action once, after a deletion has been decided and before it is proposed."""
    pending = [action]
    command = CatalogAccess.command

    async def delayed(self, make, *arguments, **options):
        if pending and isinstance(make(), DeleteTopic | DeleteSubscription):
            await pending.pop()()
        return await command(self, make, *arguments, **options)

    monkeypatch.setattr(CatalogAccess, "command", delayed)
    return pending


@with_amqp
async def test_a_rejection_just_before_the_last_consumer_leaves_is_not_lost(cluster):
    expected = []
    for step in range(24):
        name = f"q{step}"
        channel = await cluster.channel(1 + step % 3)
        await channel.declare(name, TO_MISSING_EXCHANGE, auto_delete=True)
        for value in numbers(3 * step, 3 * step + 3):
            channel.publish(name, value)
            expected.append(value)
        await channel.consume(name, consumer_tag="only")
        for message in await channel.take(3):
            channel.send(rejection(message))
            await asyncio.sleep(step // 3 * 0.0005)
        channel.send(m.BasicCancel(consumer_tag="only", nowait=True))
        # Another client looks for the queue, which deletes it as soon as that is due.
        for _ in range(1_000):
            if not await Declared(cluster, name).exists():
                break
            await asyncio.sleep(0.001)
        else:
            pytest.fail("the queue is still there")
    assert await arrivals(cluster) == sorted(expected)


@pytest.mark.parametrize("departure", ["cancel", "disconnect"])
@with_amqp(nodes=1)
async def test_a_departure_does_not_overtake_a_slow_rejection(cluster, *, monkeypatch, departure):
    channel = await cluster.channel()
    await channel.declare("q", TO_MISSING_EXCHANGE, auto_delete=True)
    channel.publish("q", b"job")
    await channel.consume("q", consumer_tag="only")
    (message,) = await channel.take()
    send = SettlementSender.send

    def send_late(*arguments, **options):
        asyncio.get_running_loop().call_later(4, partial(send, *arguments, **options))

    with monkeypatch.context() as patch:
        patch.setattr(SettlementSender, "send", send_late)
        channel.send(rejection(message))
        await asyncio.sleep(0.01)
    if departure == "cancel":
        channel.send(m.BasicCancel(consumer_tag="only", nowait=True))
    else:
        channel.client.drop()
    await asyncio.sleep(10)
    assert not await Declared(cluster, "q").exists()
    assert await arrivals(cluster) == [b"job"]


@pytest.mark.parametrize("deletion", ["auto_delete", "if_empty"])
@with_amqp(nodes=1)
async def test_a_held_message_is_rejected_during_the_deletion(cluster, *, monkeypatch, deletion):
    channel = await cluster.channel()
    await channel.declare("q", TO_MISSING_EXCHANGE, auto_delete=deletion == "auto_delete")
    channel.publish("q", b"job")
    await channel.consume("q", consumer_tag="only")
    (message,) = await channel.take()
    delete = QueueDeclarations.delete

    async def delete_after_rejection(*arguments, **options):
        monkeypatch.undo()
        channel.send(rejection(message))
        await asyncio.sleep(0.1)
        await delete(*arguments, **options)

    monkeypatch.setattr(QueueDeclarations, "delete", delete_after_rejection)
    if deletion == "if_empty":
        await (await channel.client.channel()).call(m.QueueDelete(queue="q", if_empty=True))
    else:
        channel.send(m.BasicCancel(consumer_tag="only", nowait=True))
    await asyncio.sleep(2)
    assert await arrivals(cluster) == [b"job"]


@with_api(nodes=1)
async def test_a_consumer_comes_and_rejects_during_an_idle_expiry(cluster, *, monkeypatch):
    settings = {"dead_letter_topic": "dead", "idle_expiry_ms": 5_000}
    await create(cluster, "t", queue=settings, partitions=2)
    queue = Declared(cluster, "t")
    await queue.publish(*keyed(6))
    pending = before_deletion(monkeypatch, lambda: reject(queue, 6))
    await cluster.until(lambda: not pending, "the expiry")
    await asyncio.sleep(5)
    dead = await declared(cluster, "dead")
    await cluster.until(lambda: not remnants(cluster), "the end of the remnant")
    assert sorted(await dead.values()) == numbers(6)


@with_amqp(nodes=1)
async def test_a_remnant_that_gets_no_letter_ends(cluster):
    channel = await cluster.channel()
    await channel.declare("q", TO_MISSING_EXCHANGE, auto_delete=True)
    channel.publish("q", b"job")
    await channel.consume("q", consumer_tag="only")
    await channel.take()
    await channel.call(m.BasicCancel(consumer_tag="only"))
    assert remnants(cluster)
    await asyncio.sleep(10)
    assert not remnants(cluster)
    assert await history(api_of(cluster)) == [("AutoDelete", 1), ("DeleteRemnant", 0)]


@with_amqp(nodes=1)
async def test_the_letters_of_a_remnant_need_a_destination(cluster):
    channel = await cluster.channel()
    await channel.declare("q", TO_MISSING_EXCHANGE)
    channel.publish("q", b"job")
    channel.send(rejection(await channel.get("q")))
    await channel.call(m.QueueDelete(queue="q", if_empty=True))
    ((topic, name),) = remnants(cluster)
    api = api_of(cluster).admin
    request = admin.RedriveRequest(dead_letter_topic=topic, kept_by=name)
    with pytest.raises(RequestRefused, match=r"the queue was deleted.*--to"):
        await api.redrive(request, ANYONE)

    await asyncio.sleep(5)
    statistics = await api.get_statistics(admin.GetStatisticsRequest(), ANYONE)
    assert f"dlq redrive {topic} --kept-by {name} --to " in str(statistics.problems)
    again = await declared(cluster)
    request.destination_topic = "q"
    request.destination_subscription = "queue"
    await api.redrive(request, ANYONE)
    await cluster.until(lambda: not remnants(cluster), "the end of the remnant")
    assert await again.values() == [b"job"]
