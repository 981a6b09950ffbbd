"""Implements `jepsen.clients.bystanders.BystanderLink` with each simulated client."""

import asyncio
from functools import partial

from jepsen.clients import mqtt_packets
from jepsen.clients.bystanders import Received
from node.protocols.activemq.openwire import commands as openwire
from node.protocols.amqp import methods as m
from node.protocols.amqp10 import performatives as p
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp10.client import Ended, message
from tests.simulation.matrix.receivers import dispatched_text
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import MqttCluster
from tests.simulation.openwire.harness import OpenWireCluster
from tests.simulation.redis.harness import ErrorReply, RedisCluster
from tests.simulation.sqs.harness import ACCOUNT
from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import StompCluster
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.operations.site import Refused
from tests.simulation.whole.ordinary_day.ports import HttpFailure

WINDOW = 50
_POLL_S = 20
_CONNECTION_FORCED = 320
_MQTT_UNAVAILABLE, _MQTT_SHUTTING_DOWN = 0x88, 0x8B


def is_serving(node):
    """A real node opens its ports only when it has found its cluster."""
    return node.is_listening and node.starting.done()


class Link:
    takes_token = False

    def __init__(self, cluster, node_id, queue, client_name, token=""):
        self.cluster = cluster
        self.node_id = node_id
        self.queue = queue
        self.client_name = client_name
        self.token = token
        self.login = {"user": ":token", "password": token} if token else {}
        self.socket = None

    async def connect(self):
        if not is_serving(self.cluster.nodes[self.node_id]):
            raise ConnectionRefusedError
        await self.open()

    async def subscribe(self):
        """A consumer that pulls needs no subscription."""

    async def close(self):
        if self.socket is not None:
            self.socket.drop()

    def is_closure(self, error):
        return isinstance(error, ConnectionError)


class Native(Link):
    """The library knows all nodes and moves by itself, so it must report no error at all."""

    takes_token = True
    _client = None

    def __init__(self, *arguments, new_client, **named):
        super().__init__(*arguments, **named)
        self._new_client = new_client

    async def connect(self):
        self._client = await self._new_client(token=self.token)

    async def declare(self, name, *, is_temporary):
        placement = "shared" if is_temporary else "dedicated"
        await self._client.routing.declare_queue(name, placement=placement)

    async def delete(self, name):
        await self._client.routing.delete_queue(name)

    async def publish(self, bodies):
        await asyncio.gather(*(self._client.send(self.queue, body) for body in bodies))

    async def subscribe(self):
        self._consumer = self._client.consumer(self.queue, SUBSCRIPTION, window_records=WINDOW)
        await self._consumer.start()

    async def receive(self):
        return [Received(one.value, one) for one in await self._consumer.getmany(WINDOW)]

    async def acknowledge(self, records):
        for record in records:
            record.ack()
        for record in records:
            await record.settled()

    async def close(self):
        if self._client is not None:
            await self._client.close()

    def is_closure(self, _error):
        return False


class Http(Link):
    """Keeps its server as a connection would, until a response closes that."""

    port = "http"

    async def open(self):
        self._server = getattr(self.cluster.nodes[self.node_id], self.port)

    async def _post(self, path, **document):
        call = partial(self._server.call, self.cluster.new_peer())
        return await call(f"POST /api/v1/{path}", document, "Content-Type: application/json")

    async def declare(self, name, *, is_temporary):
        await self._post("admin/CreateTopic", name=name, config={"partitions": 1})
        config = {"kind": "SUBSCRIPTION_KIND_QUEUE"}
        await self._post("admin/CreateSubscription", topic=name, name=SUBSCRIPTION, config=config)

    async def delete(self, name):
        await self._post("admin/DeleteTopic", name=name)

    async def publish(self, bodies):
        records = [{"value": body.decode()} for body in bodies]
        await self._post(f"topics/{self.queue}/records", records=records)

    async def receive(self):
        path = f"topics/{self.queue}/subscriptions/{SUBSCRIPTION}/pull"
        pulled = await self._post(path, wait_ms=_POLL_S * 1000, max_records=WINDOW)
        self._leave_if_asked(pulled["records"])
        return [Received(one["value"].encode(), one["receipt"]) for one in pulled["records"]]

    async def acknowledge(self, receipts):
        await self._post("settle", action="ack", receipts=receipts)

    def _leave_if_asked(self, messages):
        """A draining node answers a poll at once, with `Connection: close`."""
        if self._server.is_draining and not messages:
            raise ConnectionResetError

    def is_closure(self, error):
        is_refusal = isinstance(error, HttpFailure) and error.args[0] == 503
        return super().is_closure(error) or (is_refusal and "shutting down" in error.args[1])


class Sqs(Http):
    port = "sqs"

    async def _call(self, operation, queue=None, **parameters):
        if queue is not None:
            parameters["QueueUrl"] = f"http://localhost/{ACCOUNT}/{queue}"
        headers = f"X-Amz-Target: AmazonSQS.{operation}", "Content-Type: application/x-amz-json-1.0"
        result = await self._server.call(self.cluster.new_peer(), "POST /", parameters, *headers)
        if result.get("Failed"):
            raise Refused(result["Failed"])
        return result

    async def _call_for_each(self, operation, field, values):
        entries = [{"Id": str(number), field: value} for number, value in enumerate(values)]
        for at in range(0, len(entries), 10):
            await self._call(operation, self.queue, Entries=entries[at : at + 10])

    async def declare(self, name, *, is_temporary):
        await self._call("CreateQueue", QueueName=name)

    async def delete(self, name):
        await self._call("DeleteQueue", name)

    async def publish(self, bodies):
        await self._call_for_each("SendMessageBatch", "MessageBody", map(bytes.decode, bodies))

    async def receive(self):
        wanted = {"MaxNumberOfMessages": 10, "WaitTimeSeconds": _POLL_S}
        messages = (await self._call("ReceiveMessage", self.queue, **wanted)).get("Messages", [])
        self._leave_if_asked(messages)
        return [Received(one["Body"].encode(), one["ReceiptHandle"]) for one in messages]

    async def acknowledge(self, handles):
        await self._call_for_each("DeleteMessageBatch", "ReceiptHandle", handles)


class Amqp(Link):
    takes_token = True
    _published = 0

    async def open(self):
        self.socket = self.cluster.socket(self.node_id)
        await self.socket.open(**self.login)
        self._channel = await self.socket.channel()
        await self._channel.call(m.ConfirmSelect())

    async def declare(self, name, *, is_temporary):
        await self._channel.declare(name, durable=not is_temporary, exclusive=is_temporary)
        await self._channel.call(m.QueueBind(queue=name, exchange="amq.direct", routing_key=name))

    async def delete(self, name):
        await self._channel.call(m.QueueDelete(queue=name))

    async def publish(self, bodies):
        channel = self._channel
        frames = (channel.message(self.queue, body, exchange="amq.direct") for body in bodies)
        self.socket.write(b"".join(frames))
        waiting = set(range(self._published + 1, self._published + len(bodies) + 1))
        self._published += len(bodies)
        while waiting:
            (answer,) = await channel.take(kind=(m.BasicAck, m.BasicNack))
            if isinstance(answer, m.BasicNack):
                raise Refused(answer)
            first = min(waiting) if answer.multiple else answer.delivery_tag
            waiting -= set(range(first, answer.delivery_tag + 1))

    async def subscribe(self):
        await self._channel.call(m.BasicQos(prefetch_count=WINDOW))
        await self._channel.consume(self.queue)

    async def receive(self):
        await self._channel.until(lambda: self._channel.events)
        if cancellations := self._channel.pending(m.BasicCancel):
            raise Refused(cancellations)
        arrived = await self._channel.take(len(self._channel.pending()) or 1)
        return [Received(one.body, one.delivery_tag) for one in arrived]

    async def acknowledge(self, tags):
        self._channel.ack(tags[-1], multiple=True)

    def is_closure(self, error):
        if isinstance(error, ClosedByServer):
            return error.scope == "connection" and error.code in (0, _CONNECTION_FORCED)
        return super().is_closure(error)


class Amqp10(Link):
    takes_token = True
    _sender = None

    async def open(self):
        self.socket = self.cluster.socket10(self.node_id)
        await self.socket.open(**self.login)
        self._session = await self.socket.session()

    async def declare(self, name, *, is_temporary):
        source = p.Source(dynamic=True) if is_temporary else f"queue://{name}"
        self._declared = await self._session.receiver(source)

    async def delete(self, _name):
        await self._declared.detach()

    async def publish(self, bodies):
        sender = self._sender = self._sender or await self._session.sender(f"/queues/{self.queue}")
        deliveries = []
        for body in bodies:
            await sender.until(lambda: sender.credit > 0 and not sender.ended)
            deliveries.append(sender.transfer(message(body)))
        for delivery in deliveries:
            if (outcome := await sender.outcome(delivery)) != p.ACCEPTED:
                raise Refused(outcome)

    async def subscribe(self):
        self._receiver = await self._session.receiver(f"/queues/{self.queue}", WINDOW)

    async def receive(self):
        arrived = await self._receiver.take(len(self._receiver.deliveries) or 1)
        return [Received(one.content, one) for one in arrived]

    async def acknowledge(self, deliveries):
        self._receiver.settle(deliveries[0], last=deliveries[-1])
        self._receiver.flow(self._receiver.credit + len(deliveries))

    def is_closure(self, error):
        if isinstance(error, Ended):
            return error.scope == "socket" or error.condition == "amqp:connection:forced"
        return super().is_closure(error)


class Redis(Link):
    """Its consumer reads only new entries, and so misses one that is pending but never arrived."""

    takes_token = True

    async def open(self):
        self.socket = RedisCluster.connect(self.cluster, self.node_id)
        if self.token:
            await self.socket.call("AUTH", self.token)

    async def declare(self, name, *, is_temporary):
        await self.socket.call("XGROUP", "CREATE", name, "workers", "0", "MKSTREAM")

    async def delete(self, name):
        await self.socket.call("DEL", name)

    async def publish(self, bodies):
        commands = (("XADD", self.queue, "*", "value", body) for body in bodies)
        for reply in await self.socket.pipeline(*commands):
            if isinstance(reply, ErrorReply):
                raise reply

    async def receive(self):
        group = "GROUP", "workers", self.client_name, "COUNT", 10, "BLOCK", 2_000
        streams = await self.socket.call("XREADGROUP", *group, "STREAMS", self.queue, ">")
        entries = streams[0][1] if streams else ()
        return [Received(fields[1], entry_id) for entry_id, fields in entries]

    async def acknowledge(self, entry_ids):
        await self.socket.call("XACK", self.queue, "workers", *entry_ids)


class OpenWire(Link):
    takes_token = True

    async def open(self):
        self.socket = OpenWireCluster.socket(self.cluster, self.node_id)
        await self.socket.open(client_id=self.client_name, **self.login)

    async def declare(self, name, *, is_temporary):
        queue = await self.socket.temporary() if is_temporary else openwire.WireQueue(name)
        self._declared = await self.socket.consume(queue, 0)

    async def delete(self, _name):
        await self.socket.call(openwire.RemoveInfo(self._declared.info.consumer, -1))

    async def publish(self, bodies):
        await self.socket.send(openwire.WireQueue(self.queue), *map(bytes.decode, bodies))

    async def subscribe(self):
        self._consumer = await self.socket.consume(openwire.WireQueue(self.queue), WINDOW)

    async def receive(self):
        arrived = [await self._consumer.receive(timeout_s=None)]
        arrived += await self._consumer.take(len(self._consumer.dispatches))
        return [Received(dispatched_text(one).encode(), one) for one in arrived]

    async def acknowledge(self, dispatches):
        await self.socket.call(self._consumer.ack_command(dispatches))


class Stomp(Link):
    takes_token = True

    async def open(self):
        self.socket = StompCluster.socket(self.cluster, self.node_id)
        await self.socket.open(login=self.login.get("user"), passcode=self.login.get("password"))

    async def declare(self, name, *, is_temporary):
        kind = "topic" if is_temporary else "queue"
        await self.socket.subscribe(f"/{kind}/{name}", "client", id=name)

    async def delete(self, name):
        await self.socket.call("UNSUBSCRIBE", id=name)

    async def publish(self, bodies):
        await self.socket.publish(f"/queue/{self.queue}", *bodies, persistent="true")

    async def subscribe(self):
        options = {"prefetchSize": WINDOW}
        await self.socket.subscribe(f"/queue/{self.queue}", "client", activemq=options)

    async def receive(self):
        arrived = await self.socket.take(len(self.socket.messages) or 1)
        return [Received(one.body, one) for one in arrived]

    async def acknowledge(self, messages):
        await self.socket.ack(messages[-1])

    def is_closure(self, error):
        if isinstance(error, StompFailure):
            return str(error) == "closed" or "shutting down" in str(error)
        return super().is_closure(error)


class Mqtt(Link):
    """The queue is the persistent session of the client that has subscribed to its name."""

    async def open(self):
        self.socket = MqttCluster.socket(self.cluster, self.node_id, auto_ack=False)
        session = {"clean_start": False, "session_expiry": 3_600}
        await self.socket.open(self.client_name, receive_max=WINDOW, **session)

    async def declare(self, name, *, is_temporary):
        self._check(await self.socket.subscribe(name, qos=0 if is_temporary else 1))

    async def delete(self, name):
        self._check(await self.socket.unsubscribe(name))

    async def publish(self, bodies):
        window = self.socket.connack.properties.get("receive_max", len(bodies))
        for at in range(0, len(bodies), window):
            sent = [self.socket.send_publish(self.queue, one) for one in bodies[at : at + window]]
            for packet_id in sent:
                self._check((await self.socket.answer(mqtt_packets.PUBACK, packet_id)).reason)

    async def receive(self):
        arrived = await self.socket.take(len(self.socket.messages) or 1)
        return [Received(one.payload, one) for one in arrived]

    async def acknowledge(self, messages):
        for one in messages:
            self.socket.ack(one)

    def _check(self, reason):
        if reason >= mqtt_packets.FAILURE:
            raise Refused(hex(reason))

    def is_closure(self, error):
        if isinstance(error, MqttFailure):
            return error.reason in (None, _MQTT_UNAVAILABLE, _MQTT_SHUTTING_DOWN)
        return super().is_closure(error)
