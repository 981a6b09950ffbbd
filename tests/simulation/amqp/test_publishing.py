"""Tests publishing over AMQP: confirms, returns, transactions and back-pressure."""

import asyncio

import pytest

from node.api.auth.options import AuthMode
from node.api.transactions import buffer as transaction_buffer
from node.base.work.budget import LARGE_BYTES
from node.protocols.amqp import methods as m
from node.protocols.amqp.options import MESSAGE_BYTES_MAX
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import bodies, confirmed, confirming, leader, outcomes
from tests.simulation.api.secured import Secured
from tests.tiers import tiered


@with_amqp(nodes=1)
async def test_returns_precede_confirms_and_a_full_queue_refuses_only_its_own_messages(cluster):
    channel = await cluster.channel()
    await channel.declare("jobs", durable=True)
    await channel.declare("full", {"x-max-length": 1, "x-overflow": "reject-publish"})
    channel.publish("jobs", b"unnumbered")
    await channel.call(m.ConfirmSelect())
    channel.publish("full", b"fits")
    assert await confirmed(channel, 1) == [True]
    for key, mandatory in (("jobs", True), ("none", False), ("full", True), ("none", True)):
        channel.publish(key, key.encode(), mandatory=mandatory)
    assert await confirmed(channel, 5) == [True, True, True, False, True]
    returned = channel.pending(m.BasicReturn)[0]
    earlier = channel.events[: channel.events.index(returned)]
    assert max(confirm.delivery_tag for confirm in earlier) < 5
    assert returned.method == m.BasicReturn(
        reply_code=312, reply_text="NO_ROUTE", routing_key="none"
    )
    assert (returned.body, len(channel.pending(m.BasicReturn))) == (b"none", 1)
    assert await bodies(cluster, "jobs") == [b"unnumbered", b"jobs"]

    unconfirmed = await channel.client.channel()
    unconfirmed.publish("full", b"dropped")
    assert await unconfirmed.count("full") == 1


@pytest.mark.longer
@with_amqp
async def test_an_error_or_a_lost_socket_keeps_the_messages_before_it(cluster):
    channel = await cluster.channel()
    await channel.declare("jobs", durable=True)
    channel.publish("jobs", b"1")
    channel.publish("jobs", b"lost", exchange="missing")
    channel.publish("jobs", b"lost")
    with closes("channel", 404, "no exchange 'missing' in vhost '/'"):
        await channel.failure()
    channel = await channel.client.channel()
    channel.publish("jobs", bytes(MESSAGE_BYTES_MAX))
    with closes("channel", 406):
        await channel.failure()
    channel = await channel.client.channel()
    channel.client.write(channel.message("jobs", b"2") + channel.message("jobs", b"3"))
    channel.client.drop()
    await channel.client.gone.wait()
    observer = await cluster.channel(2)
    await observer.consume("jobs")
    assert [message.body for message in await observer.take(3)] == [b"1", b"2", b"3"]


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered([1, 2]))
@with_amqp
async def test_a_failover_neither_loses_nor_repeats_nor_reorders_messages(cluster, *, seed):
    await (await cluster.channel()).declare("jobs", durable=True)
    victim = await leader(cluster, "jobs")
    survivor = victim % 3 + 1
    channel, sent = await confirming(cluster, survivor), [b"%d" % n for n in range(200)]
    for number, body in enumerate(sent):
        channel.publish("jobs", body)
        await asyncio.sleep(cluster.random.random() / 1000)
        if number == 100:
            await cluster.nodes[victim].crash()
    assert all(await confirmed(channel, len(sent)))
    assert await bodies(cluster, "jobs", survivor) == sent


@pytest.mark.exhaustive
@with_amqp
async def test_nothing_is_confirmed_without_a_quorum(cluster):
    await (await cluster.channel()).declare("jobs", durable=True)
    alone = await leader(cluster, "jobs")
    with_confirms, without = await confirming(cluster, alone), await cluster.channel(alone)
    for channel in (with_confirms, without):
        channel.publish("jobs", b"early")
        await channel.count("jobs")
    with_confirms.events.clear()
    cluster.network.partition([alone], [n for n in cluster.nodes if n != alone])
    for channel in (with_confirms, without):
        channel.publish("jobs", b"late")
    assert await with_confirms.take(1, m.BasicNack) == [m.BasicNack(delivery_tag=2)]
    assert not with_confirms.events
    with closes("connection", 541):
        await without.failure()


def test_a_transaction_takes_effect_at_its_commit(monkeypatch):
    monkeypatch.setattr(transaction_buffer, "TRANSACTION_BYTES_MAX", 10_000)
    monkeypatch.setattr(transaction_buffer, "SERVER_TRANSACTION_BYTES_MAX", 15_000)

    async def scenario(cluster):
        channel = await cluster.channel()
        for queue in ("input", "output"):
            await channel.declare(queue, durable=True)
        channel.publish("input", b"job")
        await channel.call(m.TxSelect())
        job = await channel.get("input")
        for ending, results in ((m.TxRollback(), []), (m.TxCommit(), [b"result"])):
            channel.publish("output", b"result")
            channel.ack(job.delivery_tag)
            assert (await channel.count("output"), channel.events) == (0, [])
            await channel.call(ending)
            assert await bodies(cluster, "output") == results
        for ending, returns in ((m.TxRollback(), 0), (m.TxCommit(), 1)):
            channel.publish("none", mandatory=True)
            assert (await channel.count("input"), channel.events) == (0, [])
            await channel.call(ending)
            assert len(channel.pending(m.BasicReturn)) == returns
        with closes("channel", 406, "cannot switch from tx to confirm mode"):
            await channel.call(m.ConfirmSelect())
        channel = await channel.client.channel()
        assert await channel.count("input") == 0
        with closes("channel", 406, "channel is not transactional"):
            await channel.call(m.TxCommit())

        first, second, third = [await cluster.channel() for _ in range(3)]
        for one in (first, second, third):
            await one.call(m.TxSelect())
        first.publish("output", bytes(9_000))
        second.publish("output", bytes(9_000))
        with closes("connection", 506):
            await second.failure()
        first.publish("output", bytes(1_000))
        with closes("channel", 406, "limited"):
            await first.failure()
        third.publish("output", bytes(9_000))
        await third.call(m.TxCommit())
        assert await third.count("output") == 2

    with_amqp.run(scenario, nodes=1)


@with_amqp(auth=AuthMode.REQUIRED, nodes=1)
async def test_a_publisher_above_its_quota_is_blocked_and_loses_nothing(cluster):
    setup = Secured(cluster)
    await setup.user("ann", "admin default/jobs", "produce default/jobs")
    await setup.quota(principal="ann", produce_bytes_per_s=10_000)
    channel = await confirming(cluster, user=":token", password=setup.tokens["ann"].secret)
    await channel.declare("jobs", durable=True)
    channel.publish("jobs", bytes(50_000))
    await confirmed(channel, 1)
    channel.publish("jobs", b"waits")
    control = channel.client.control
    await control.take(1, m.ConnectionBlocked)
    assert outcomes(channel) == {1: True}
    await control.take(1, m.ConnectionUnblocked)
    assert await confirmed(channel, 2) == [True, True]
    channel.publish("key", exchange="amq.fanout")
    with closes("channel", 403):
        await channel.failure()


@pytest.mark.longer
def test_messages_that_are_costly_to_route_keep_their_order_and_have_a_limit(monkeypatch):
    async def scenario(cluster):
        channel = await confirming(cluster)
        await channel.declare("q")
        for pattern in ("#", "#.a." * 20 + "#"):
            await channel.call(m.QueueBind(queue="q", exchange="amq.topic", routing_key=pattern))
        sent = [b"%d" % n for n in range(20)]
        for n, body in enumerate(sent):
            channel.publish("a." * (n % 2 * 50) + str(n), body, exchange="amq.topic")
        assert await confirmed(channel, 20) == [True] * 20
        channel.publish("a." * 120, exchange="amq.topic")
        with closes("channel", 406, "steps"):
            await channel.failure()
        assert await bodies(cluster, "q") == sent

    monkeypatch.setattr("node.api.exchanges.publishing.STEPS_MAX", 3_000)
    with_amqp.run(scenario)


@with_amqp(nodes=1)
async def test_large_bodies_keep_their_content_and_order(cluster):
    channel, sent = await confirming(cluster), [b"a", b"b" * LARGE_BYTES, b"c" * 9_000, b"d"]
    await channel.declare("q")
    for body in sent:
        channel.publish("q", body)
    assert await confirmed(channel, 4) == [True] * 4
    assert await bodies(cluster, "q") == sent
