"""Plays what clients do around each message: declare, connect, subscribe and await a reply."""

import asyncio
from functools import partial
from itertools import count

from node.protocols.activemq.openwire import commands as openwire
from node.protocols.amqp import methods as amqp
from node.protocols.amqp.properties import BasicProperty, join_properties, split_properties
from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.openwire.harness import OpenWireCluster
from tests.simulation.round_trips.clients import PROTOCOLS
from tests.simulation.stomp.harness import StompCluster

_REQUESTS, _REPLIES = openwire.WireQueue("t"), openwire.WireQueue("replies")
_REPLY_QUEUE = "amq.rabbitmq.reply-to"


async def _repeat_awaited(scene, operation):
    async def awaited():
        with scene.waiting():
            await operation()

    await scene.repeat(awaited)


async def _amqp_queue(scene):
    channel = await scene.cluster.channel(scene.node_id)
    await channel.declare("t", durable=True)
    await scene.place("t")
    return channel


async def _jms_client(scene):
    client = OpenWireCluster.socket(scene.cluster, scene.node_id)
    await client.open(client_id=client.id.value)
    return client


async def repeated_declaration(method, scene):
    channel = await _amqp_queue(scene)
    channel.publish("nowhere", exchange="amq.direct")  # A publisher's node has a routing lease.
    await channel.call(method)
    await _repeat_awaited(scene, partial(channel.call, method))


async def declaration_before_publishing(scene):
    producer = await _amqp_queue(scene)
    await producer.call(amqp.ConfirmSelect())
    consumer = await scene.cluster.channel(scene.node_id)
    await consumer.consume("t")

    async def operation():
        with scene.waiting():
            await producer.declare("t", durable=True)
            producer.publish("t", b"job")
            await producer.take(kind=amqp.BasicAck)
        (message,) = await consumer.take()
        consumer.ack(message.delivery_tag)

    await scene.repeat(operation)


async def amqp_consumer(scene):
    channel = await _amqp_queue(scene)

    async def operation():
        await channel.call(amqp.BasicCancel(consumer_tag=await channel.consume("t")))

    await _repeat_awaited(scene, operation)


async def jms_consumer(scene):
    client = await _jms_client(scene)
    (await client.consume(_REQUESTS)).close()
    await scene.place("t")

    async def operation():
        (await client.consume(_REQUESTS)).close()

    await _repeat_awaited(scene, operation)


async def stomp_consumer(scene):
    await PROTOCOLS["STOMP"](scene.cluster, scene.node_id).create()
    await scene.place("t")
    client = StompCluster.socket(scene.cluster, scene.node_id)
    await client.open()

    async def operation():
        await client.subscribe("/queue/t")
        await client.call("UNSUBSCRIBE", id="s")

    await _repeat_awaited(scene, operation)


async def native_consumer(scene):
    clients = PROTOCOLS["gRPC streams"](scene.cluster, scene.node_id)
    await clients.create()
    await scene.place("t")
    channel = scene.cluster.clients.channel(clients.node.client_endpoint)
    opening = pb.OpenSession(topic="t", subscription="q", window_records=100)

    async def operation():
        stream = channel.bidi_stream(methods.CONSUME)
        await stream.write(pb.ConsumeRequest(open=opening))
        assert (await anext(stream)).HasField("opened")
        await asyncio.sleep(0.001)  # An immediate close would overtake the opening.
        with scene.waiting():
            await stream.write(pb.ConsumeRequest(close={}))
            async for _ in stream:
                pass

    await scene.repeat(operation)


async def anonymous_mqtt_client(scene):
    async def operation():
        server = scene.cluster.nodes[scene.node_id].mqtt
        client = MqttClient(server, scene.cluster.new_peer(), version=4)
        await client.open("")
        await client.disconnect()

    await operation()
    await _repeat_awaited(scene, operation)


async def direct_reply(scene):
    asker = await _amqp_queue(scene)
    await asker.consume(_REPLY_QUEUE, no_ack=True)
    server = await scene.cluster.channel(scene.node_id)
    await server.consume("t")
    properties = join_properties({BasicProperty.REPLY_TO: _REPLY_QUEUE.encode()})

    async def operation():
        asker.publish("t", b"question", properties=properties)
        (request,) = await server.take()
        server.publish(split_properties(request.properties)[BasicProperty.REPLY_TO].decode())
        server.ack(request.delivery_tag)
        await asker.take()

    await _repeat_awaited(scene, operation)


async def _answer(requests):
    request = await requests.receive()
    message = request.message
    await requests.client.send(message.reply_to, "answer", correlation_id=message.correlation_id)
    requests.ack([request])


async def _take_reply(replies):
    reply = await replies.receive()
    replies.ack([reply])
    replies.close(reply)


async def temporary_reply(scene):
    """Does what `JmsTemplate.sendAndReceive` does."""
    requests = await (await _jms_client(scene)).consume(_REQUESTS)
    await scene.place("t")
    asker = await _jms_client(scene)

    async def ask():
        queue = await asker.temporary()
        replies = await asker.consume(queue)
        await asker.send(_REQUESTS, "question", reply_to=queue)
        await _take_reply(replies)
        await asker.delete(queue)

    await _repeat_awaited(scene, lambda: asyncio.gather(ask(), _answer(requests)))


async def selected_reply(scene):
    requests = await (await _jms_client(scene)).consume(_REQUESTS)
    asker = await _jms_client(scene)
    (await asker.consume(_REPLIES)).close()
    await scene.place("t", "replies")
    numbers = count()

    async def ask():
        key = f"request-{next(numbers)}"
        replies = await asker.consume(_REPLIES, selector=f"JMSCorrelationID = '{key}'")
        await asker.send(_REQUESTS, "question", reply_to=_REPLIES, correlation_id=key)
        await _take_reply(replies)

    await _repeat_awaited(scene, lambda: asyncio.gather(ask(), _answer(requests)))


PATTERNS = {
    "AMQP: declare a queue again": partial(
        repeated_declaration, amqp.QueueDeclare(queue="t", durable=True)
    ),
    "AMQP: declare an exchange again": partial(
        repeated_declaration, amqp.ExchangeDeclare(exchange="e", type="direct", durable=True)
    ),
    "AMQP: bind a queue again": partial(
        repeated_declaration, amqp.QueueBind(queue="t", exchange="amq.direct", routing_key="k")
    ),
    "AMQP: declare a queue and publish to its consumer": declaration_before_publishing,
    "AMQP: open and close a consumer": amqp_consumer,
    "OpenWire: open and close a consumer": jms_consumer,
    "STOMP: open and close a consumer": stomp_consumer,
    "gRPC streams: open and close a consumer": native_consumer,
    "MQTT 3.1.1: connect without a client id": anonymous_mqtt_client,
    "AMQP: request with direct reply-to": direct_reply,
    "OpenWire: request with a new temporary queue": temporary_reply,
    "OpenWire: request with a new selector": selected_reply,
}
