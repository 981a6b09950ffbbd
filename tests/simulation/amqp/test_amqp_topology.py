"""Checks the methods that manage queues, exchanges and bindings against RabbitMQ's answers."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp


def queue(arguments=None, **fields):
    return m.QueueDeclare(**{"queue": "q", "durable": True, **fields}, arguments=arguments or {})


def exchange(**fields):
    return m.ExchangeDeclare(**{"exchange": "e", "type": "topic", **fields})


REFUSED = [
    (queue(queue="amq.mine"), 403, "queue name 'amq.mine' contains reserved prefix 'amq.*'"),
    (queue(queue="none", passive=True), 404, "no queue 'none' in vhost '/'"),
    (queue(queue="", passive=True), 404, "no queue ''"),
    (queue(queue="amq.rabbitmq.reply-to.x"), 404, "no queue"),
    (queue(durable=False), 406, "arg 'durable' for queue 'q' in vhost '/': received 'false' but"),
    (queue(auto_delete=True), 406, "inequivalent arg 'auto_delete'"),
    (queue({"x-message-ttl": 1}), 406, "inequivalent arg 'x-message-ttl'"),
    (queue({"x-message-ttl": -1}), 406, "invalid arg 'x-message-ttl' for queue 'q'"),
    (queue({"x-message-ttl": "1"}), 406, "{unacceptable_type,longstr}"),
    (queue({"x-max-length": True}), 406, "{unacceptable_type,bool}"),
    (queue({"x-expires": 0}), 406, "{value_zero,0}"),
    (queue({"x-max-priority": 256}), 406, "invalid arg 'x-max-priority'"),
    (queue({"x-overflow": "other"}), 406, "invalid arg 'x-overflow'"),
    (queue({"x-dead-letter-routing-key": "k"}), 406, "routing_key_but_no_dlx_defined"),
    (queue({"x-queue-type": "jms"}), 406, "invalid arg 'x-queue-type'"),
    (queue(exclusive=True), 405, "locked queue 'q'"),
    (queue(queue="theirs"), 405, "locked queue 'theirs'"),
    (queue(queue="theirs", passive=True), 405, ""),
    (m.QueuePurge(queue="theirs"), 405, ""),
    (m.QueueDelete(queue="theirs"), 405, ""),
    (m.QueueBind(queue="theirs", exchange="e"), 405, ""),
    (m.QueuePurge(queue="none"), 404, "no queue 'none'"),
    (m.QueuePurge(), 404, "no previously declared queue"),
    (m.QueueDelete(queue="q", if_empty=True), 406, "queue 'q' in vhost '/' not empty"),
    (m.QueueDelete(queue="used", if_unused=True), 406, "queue 'used' in vhost '/' in use"),
    (m.QueueBind(queue="none", exchange="e"), 404, "no queue 'none'"),
    (m.QueueBind(queue="none", exchange="none"), 404, "no exchange 'none'"),
    (m.QueueBind(queue="q"), 403, "operation not permitted on the default exchange"),
    (m.QueueBind(queue="q", exchange="amq.match", arguments={"x-match": "some"}), 406, ""),
    (m.ExchangeBind(source="e", destination="none"), 404, "no exchange 'none'"),
    (exchange(exchange="", passive=True), 403, "default exchange"),
    (exchange(exchange="amq.mine"), 403, "reserved prefix"),
    (exchange(exchange="none", passive=True), 404, "no exchange 'none' in vhost '/'"),
    (exchange(type="other"), 406, "unknown exchange type 'other'"),
    (exchange(type="direct"), 406, "received 'direct' but current is 'topic'"),
    (exchange(arguments={"alternate-exchange": "a"}), 406, "inequivalent arg 'alternate-exchange'"),
    (exchange(arguments={"alternate-exchange": 1}), 406, "invalid arg"),
    (m.ExchangeDelete(exchange="amq.direct"), 403, "deletion of system exchange"),
    (m.ExchangeDelete(exchange="e", if_unused=True), 406, "exchange 'e' in vhost '/' in use"),
]
ACCEPTED = [
    queue({"x-queue-type": "quorum", "x-quorum-initial-group-size": 3, "x-other": 1}),
    queue(queue="amq.rabbitmq.reply-to"),
    exchange(exchange="amq.topic", durable=True),
    m.QueueDelete(queue="none"),
    m.ExchangeDelete(exchange="none"),
    m.QueueUnbind(queue="none", exchange="none"),
    m.ExchangeUnbind(source="none", destination="e"),
]


@with_amqp(nodes=1)
async def test_refusals_have_the_codes_and_texts_of_rabbitmq(cluster):
    owner, client = await cluster.channel(), await cluster.connect()
    for method in (queue(), m.QueueBind(exchange="amq.direct"), exchange()):
        await owner.call(method)
    await owner.call(m.QueueBind(exchange="e"))
    await owner.declare("theirs", exclusive=True)
    await owner.declare("used")
    await owner.consume("used")
    owner.publish("q", exchange="amq.direct")
    assert await owner.count("q") == 1
    for method, code, text in REFUSED:
        with closes("channel", code, text) as caught:
            await (await client.channel()).call(method)
        assert caught.value.ids == method.IDS
    channel = await client.channel()
    for method in ACCEPTED:
        assert f"{method.NAME}-ok" == (await channel.call(method)).NAME


@pytest.mark.longer
@with_amqp
async def test_topology_methods_see_the_earlier_publishes_of_their_channel(cluster):
    channel = await cluster.channel(2)
    for name, is_exclusive in (("", True), ("", False), ("celery@host/ü|x", False)):
        name = (await channel.declare(name, exclusive=is_exclusive)).queue
        channel.send(m.QueueBind(exchange="amq.fanout", nowait=True))
        channel.publish("", exchange="amq.fanout")
        channel.send(m.QueueUnbind(exchange="amq.fanout"))
        channel.publish("", exchange="amq.fanout")
        assert await channel.reply() == m.QueueUnbindOk()
        channel.publish(name)
        assert await channel.count(name) == 2
        channel.publish(name)
        assert await channel.call(m.QueuePurge()) == m.QueuePurgeOk(message_count=3)
        channel.publish(name)
        assert await channel.call(m.QueueDelete()) == m.QueueDeleteOk(message_count=1)


@with_amqp(nodes=1)
async def test_vhosts_are_separate_and_exclusive_queues_end_with_their_connection(cluster):
    owner, other = await cluster.channel(vhost="/prod"), await cluster.channel(vhost="shop")
    await owner.declare("q", exclusive=True)
    assert (await other.declare("q")).queue == "q"
    await owner.client.close()
    with closes("channel", 404, "no queue 'q' in vhost '/prod'"):
        await (await cluster.channel(vhost="/prod")).count("q")


@pytest.mark.longer
@with_amqp
async def test_declarations_wait_for_an_election(cluster):
    leader = cluster.nodes[1].broker.controller.leader_node
    client = await cluster.connect(leader % 3 + 1)
    methods = [queue(), queue(queue="", exclusive=True), exchange()]
    channels = [await client.channel() for _ in methods]
    await cluster.nodes[leader].crash()
    answers = await asyncio.gather(*map(type(channels[0]).call, channels, methods))
    assert [answer.NAME for answer in answers] == [f"{one.NAME}-ok" for one in methods]
