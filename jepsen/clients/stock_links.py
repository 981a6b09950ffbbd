"""Implements `BystanderLink` with the usual library of each protocol, and its default timeouts."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import cache, partial
from itertools import count
from typing import Any

import aiohttp
import boto3
import botocore.config
import botocore.exceptions
import confluent_kafka
import confluent_kafka.admin
import paho.mqtt.client
import paho.mqtt.enums
import pika
import pika.exceptions
import redis.asyncio
import stomp

from jepsen.clients import amqp, mqtt
from jepsen.clients import redis as redis_link
from jepsen.clients import stomp as stomp_link
from jepsen.clients.bystanders import Received
from jepsen.clients.client_thread import ClientThread
from jepsen.clients.destinations import InboxMessage, LinkFailed, LinkOptions
from jepsen.clients.jms import JmsClients, JmsLibrary
from jepsen.cluster import TestedCluster
from jepsen.hosts import address_of

HTTP_PORT = 9480
SQS_PORT = 9324
_WINDOW = 50
_POLL_S = 2
_SUBSCRIPTION = "queue"
_SHUTTING_DOWN = "shutting down"
_CONNECTION_FORCED = 320


class Refused(Exception):
    """Stands for an error that a library reports without raising it."""


class StockLink:
    """Whatever a subclass adds to `resources` is closed with the link."""

    def __init__(self, cluster: TestedCluster, node_id: int, queue: str, client_name: str) -> None:
        self.cluster = cluster
        self.host = address_of(node_id)
        self.queue = queue
        self.client_name = client_name
        self.resources = AsyncExitStack()

    def new_thread(self) -> ClientThread:
        thread = ClientThread()
        self.resources.push_async_callback(thread.close, self.close_in_thread)
        return thread

    def close_in_thread(self) -> None:
        """Closes a blocking client."""

    async def subscribe(self) -> None:
        """A consumer that pulls needs no subscription."""

    async def close(self) -> None:
        await self.resources.aclose()


class NativeLink(StockLink):
    """The library knows all nodes and moves by itself, so it must report no error at all."""

    async def connect(self) -> None:
        self._client = await self.resources.enter_async_context(await self.cluster.connect())

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        routing = self._client.routing
        await routing.declare_queue(name, placement="shared" if is_temporary else "dedicated")

    async def delete(self, name: str) -> None:
        await self._client.routing.delete_queue(name)

    async def publish(self, bodies: Sequence[bytes]) -> None:
        await asyncio.gather(*(self._client.send(self.queue, body) for body in bodies))

    async def subscribe(self) -> None:
        self._consumer = self._client.consumer(self.queue, _SUBSCRIPTION, window_records=_WINDOW)
        await self._consumer.start()

    async def receive(self) -> list[Received]:
        return [Received(one.value or b"", one) for one in await self._consumer.getmany(_WINDOW)]

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        for record in handles:
            record.ack()
        for record in handles:
            await record.settled()

    def is_closure(self, error: Exception) -> bool:
        return False


class HttpLink(StockLink):
    async def connect(self) -> None:
        session = aiohttp.ClientSession(f"http://{self.host}:{HTTP_PORT}")
        self._session = await self.resources.enter_async_context(session)

    async def _post(self, path: str, **document: object) -> Any:
        async with self._session.post(f"/api/v1/{path}", json=document) as response:
            if response.status != 200:
                raise Refused(response.status, await response.text())
            return await response.json()

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self._post("admin/CreateTopic", name=name, config={"partitions": 1})
        config = {"kind": "SUBSCRIPTION_KIND_QUEUE"}
        await self._post("admin/CreateSubscription", topic=name, name=_SUBSCRIPTION, config=config)

    async def delete(self, name: str) -> None:
        await self._post("admin/DeleteTopic", name=name)

    async def publish(self, bodies: Sequence[bytes]) -> None:
        records = [{"value": body.decode()} for body in bodies]
        await self._post(f"topics/{self.queue}/records", records=records)

    async def receive(self) -> list[Received]:
        path = f"topics/{self.queue}/subscriptions/{_SUBSCRIPTION}/pull"
        pulled = await self._post(path, wait_ms=_POLL_S * 1000, max_records=_WINDOW)
        return [Received(one["value"].encode(), one["receipt"]) for one in pulled["records"]]

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        await self._post("settle", action="ack", receipts=handles)

    def is_closure(self, error: Exception) -> bool:
        is_broken = isinstance(error, aiohttp.ClientConnectionError)
        return (is_broken and not isinstance(error, TimeoutError)) or _SHUTTING_DOWN in str(error)


@cache
def _sqs_client(host: str) -> Any:
    """Creating a client takes so long that it would count as a wait."""
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    session = boto3.Session("unused", "unused", region_name="us-east-1")
    config = botocore.config.Config(proxies={})
    return session.client("sqs", endpoint_url=f"http://{host}:{SQS_PORT}", config=config)


class SqsLink(StockLink):
    async def connect(self) -> None:
        self._thread = self.new_thread()
        self._client = _sqs_client(self.host)

    async def _call(self, operation: str, queue: str = "", **parameters: object) -> Any:
        if queue:
            parameters["QueueUrl"] = f"http://{self.host}:{SQS_PORT}/123456789012/{queue}"
        result = await self._thread.call(partial(getattr(self._client, operation), **parameters))
        if result.get("Failed"):
            raise Refused(result["Failed"])
        return result

    async def _call_for_each(self, operation: str, field: str, values: Sequence[str]) -> None:
        entries = [{"Id": str(number), field: value} for number, value in enumerate(values)]
        for at in range(0, len(entries), 10):
            await self._call(operation, self.queue, Entries=entries[at : at + 10])

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self._call("create_queue", QueueName=name)

    async def delete(self, name: str) -> None:
        await self._call("delete_queue", name)

    async def publish(self, bodies: Sequence[bytes]) -> None:
        texts = [body.decode() for body in bodies]
        await self._call_for_each("send_message_batch", "MessageBody", texts)

    async def receive(self) -> list[Received]:
        wanted = {"MaxNumberOfMessages": 10, "WaitTimeSeconds": _POLL_S}
        messages = (await self._call("receive_message", self.queue, **wanted)).get("Messages", [])
        return [Received(one["Body"].encode(), one["ReceiptHandle"]) for one in messages]

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        await self._call_for_each("delete_message_batch", "ReceiptHandle", handles)

    def is_closure(self, error: Exception) -> bool:
        errors = botocore.exceptions
        is_broken = isinstance(error, errors.EndpointConnectionError | errors.ConnectionClosedError)
        return is_broken or _SHUTTING_DOWN in str(error)


class AmqpLink(StockLink):
    _connection: Any = None

    async def connect(self) -> None:
        def open_channel() -> None:
            parameters = pika.ConnectionParameters(self.host, amqp.PORT)
            self._connection = pika.BlockingConnection(parameters)
            self._channel: Any = self._connection.channel()
            self._channel.confirm_delivery()

        self._thread = self.new_thread()
        await self._thread.call(open_channel)

    def close_in_thread(self) -> None:
        if self._connection is not None:
            with suppress(pika.exceptions.AMQPError):
                self._connection.close()

    async def _call(self, method: str, *arguments: object, **named: object) -> None:
        await self._thread.call(partial(getattr(self._channel, method), *arguments, **named))

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self._call("queue_declare", name, durable=not is_temporary, exclusive=is_temporary)
        await self._call("queue_bind", name, "amq.direct", name)

    async def delete(self, name: str) -> None:
        await self._call("queue_delete", name)

    async def publish(self, bodies: Sequence[bytes]) -> None:
        for body in bodies:
            await self._call("basic_publish", "amq.direct", self.queue, body)

    async def subscribe(self) -> None:
        await self._call("basic_qos", prefetch_count=_WINDOW)
        self._deliveries = self._channel.consume(self.queue, inactivity_timeout=_POLL_S)

    async def receive(self) -> list[Received]:
        if (delivery := await self._thread.call(partial(next, self._deliveries, None))) is None:
            raise Refused("the node has cancelled the consumer")
        method, _, body = delivery
        return [Received(body, method.delivery_tag)] if method else []

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        await self._call("basic_ack", handles[-1], multiple=True)

    def is_closure(self, error: Exception) -> bool:
        errors = pika.exceptions
        if isinstance(error, errors.ConnectionClosedByBroker):
            return bool(error.reply_code == _CONNECTION_FORCED)
        return isinstance(error, errors.AMQPConnectionError)


class KafkaLink(StockLink):
    """The library knows all nodes and moves by itself, so it must report no error at all."""

    _admin: Any = None
    _producer: Any = None
    _consumer: Any = None

    async def connect(self) -> None:
        self._thread = self.new_thread()
        servers = self.cluster.kafka_bootstrap
        self._settings: dict[str, Any] = {"bootstrap.servers": servers, "log_level": 0}

    def close_in_thread(self) -> None:
        if self._consumer is not None:
            self._consumer.close()

    async def _administer(self, method: str, topic: object) -> None:
        self._admin = self._admin or confluent_kafka.admin.AdminClient(self._settings)
        (outcome,) = getattr(self._admin, method)([topic]).values()
        await self._thread.call(outcome.result)

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self._administer("create_topics", confluent_kafka.cimpl.NewTopic(name, 1))

    async def delete(self, name: str) -> None:
        await self._administer("delete_topics", name)

    async def publish(self, bodies: Sequence[bytes]) -> None:
        self._producer = self._producer or confluent_kafka.Producer(self._settings)
        errors: list[object] = []
        for body in bodies:
            self._producer.produce(self.queue, body, on_delivery=lambda e, _: errors.append(e))
        await self._thread.call(self._producer.flush)
        if any(errors):
            raise Refused(next(filter(None, errors)))

    async def subscribe(self) -> None:
        own = {"group.id": self.queue, "auto.offset.reset": "earliest"}
        self._consumer = confluent_kafka.Consumer(self._settings | own)
        self._consumer.subscribe([self.queue])

    async def receive(self) -> list[Received]:
        if (first := await self._thread.call(partial(self._consumer.poll, _POLL_S))) is None:
            return []
        messages = [first, *self._consumer.consume(_WINDOW, timeout=0)]
        if errors := [one.error() for one in messages if one.error()]:
            raise Refused(errors)
        return [Received(one.value(), one) for one in messages]

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        await self._thread.call(partial(self._consumer.commit, handles[-1], asynchronous=False))

    def is_closure(self, error: Exception) -> bool:
        return False


class RedisLink(StockLink):
    """Its consumer reads only new entries, and so misses one that is pending but never arrived."""

    async def connect(self) -> None:
        client = redis.asyncio.Redis(host=self.host, port=redis_link.PORT, protocol=2)
        self._redis: Any = await self.resources.enter_async_context(client)

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self._redis.xgroup_create(name, "workers", "0", mkstream=True)

    async def delete(self, name: str) -> None:
        await self._redis.delete(name)

    async def publish(self, bodies: Sequence[bytes]) -> None:
        pipeline = self._redis.pipeline(transaction=False)
        for body in bodies:
            pipeline.xadd(self.queue, {"value": body})
        await pipeline.execute()

    async def receive(self) -> list[Received]:
        read = partial(self._redis.xreadgroup, count=10, block=_POLL_S * 1000)
        streams = await read("workers", self.client_name, {self.queue: ">"})
        entries = streams[0][1] if streams else ()
        return [Received(fields[b"value"], entry_id) for entry_id, fields in entries]

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        await self._redis.xack(self.queue, "workers", *handles)

    def is_closure(self, error: Exception) -> bool:
        return isinstance(error, redis.ConnectionError)


class JmsStockLink(StockLink):
    # The JVM passes on only the text of an exception.
    _CLOSURES = (
        *("ConnectException", "Connection refused", "Connection reset", "Broken pipe"),
        *("EOFException", "ConnectionFailedException", "IllegalStateException"),
        *("connection:forced", "Transport disposed", "remotely closed", _SHUTTING_DOWN),
        *("Disposed due to prior exception", "channel has already failed", "Socket closed"),
    )

    def __init__(self, clients: JmsClients, library: JmsLibrary, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._clients = clients
        self._library = library

    async def connect(self) -> None:
        options = LinkOptions(client_id="", prefetch=_WINDOW, is_transacted=False)
        opening = self._clients.link(self._library, self.host, self.cluster.access, options)
        self._link = await self.resources.enter_async_context(opening)
        self._link.timeout_s = None

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self._link.subscribe(f"{'topic' if is_temporary else 'queue'}://{name}")

    async def delete(self, name: str) -> None:
        await self._link.cancel()

    async def publish(self, bodies: Sequence[bytes]) -> None:
        await self._link.write([(f"queue://{self.queue}", int(body)) for body in bodies], (), None)

    async def subscribe(self) -> None:
        await self._link.subscribe(f"queue://{self.queue}")

    async def receive(self) -> list[Received]:
        messages = await self._link.receive(_POLL_S * 1000)
        return [Received(one.body.encode(), one) for one in messages]

    async def acknowledge(self, handles: Sequence[InboxMessage]) -> None:
        await self._link.write((), handles, None)

    def is_closure(self, error: Exception) -> bool:
        return isinstance(error, LinkFailed) and any(text in str(error) for text in self._CLOSURES)


class CallbackLink(StockLink):
    """Collects what a library reports from a thread of its own."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._answers: set[object] = set()
        self._messages: list[Received] = []
        self._failure: Exception | None = None

    def report(self, item: object) -> None:
        """Takes a message, an exception, or the key of an answer."""
        with suppress(RuntimeError):  # The thread may outlive the event loop.
            self._loop.call_soon_threadsafe(self._file, item)

    def _file(self, item: object) -> None:
        if isinstance(item, Received):
            self._messages.append(item)
        elif isinstance(item, Exception):
            self._failure = self._failure or item
        else:
            self._answers.add(item)
        self._changed.set()

    async def _await_change(self) -> None:
        if self._failure is not None:
            raise self._failure
        self._changed.clear()
        await self._changed.wait()

    async def answer(self, key: object) -> None:
        while key not in self._answers:
            await self._await_change()
        self._answers.remove(key)

    async def receive(self) -> list[Received]:
        while not self._messages:
            await self._await_change()
        messages, self._messages = self._messages, []
        return messages

    def is_closure(self, error: Exception) -> bool:
        return isinstance(error, ConnectionError) or _SHUTTING_DOWN in str(error).lower()


class StompLink(CallbackLink):
    async def connect(self) -> None:
        self._thread = self.new_thread()
        self._receipts = map(str, count())
        address = self.host, stomp_link.PORT
        self._connection = stomp.Connection12([address], auto_decode=False)
        self._connection.set_listener("link", self)
        await self._thread.call(self._connection.connect)
        await self.answer("connected")

    def close_in_thread(self) -> None:
        self._connection.transport.disconnect_socket()

    def on_connected(self, _frame: Any) -> None:
        self.report("connected")

    def on_receipt(self, frame: Any) -> None:
        self.report(frame.headers["receipt-id"])

    def on_message(self, frame: Any) -> None:
        self.report(Received(frame.body, frame.headers["ack"]))

    def on_error(self, frame: Any) -> None:
        self.report(Refused(frame.headers.get("message")))

    def on_disconnected(self) -> None:
        self.report(ConnectionResetError())

    async def _call(self, method: str, *arguments: object, **headers: object) -> None:
        receipt = next(self._receipts)
        send = partial(getattr(self._connection, method), *arguments, receipt=receipt, **headers)
        await self._thread.call(send)
        await self.answer(receipt)

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self._call("subscribe", f"/{'topic' if is_temporary else 'queue'}/{name}", name)

    async def delete(self, name: str) -> None:
        await self._call("unsubscribe", name)

    async def publish(self, bodies: Sequence[bytes]) -> None:
        send = partial(self._call, "send", f"/queue/{self.queue}", persistent="true")
        await asyncio.gather(*map(send, bodies))

    async def subscribe(self) -> None:
        headers = {"ack": "client", "activemq.prefetchSize": _WINDOW}
        await self._call("subscribe", f"/queue/{self.queue}", self.queue, **headers)

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        await self._call("ack", handles[-1])

    def is_closure(self, error: Exception) -> bool:
        closures = stomp.exception.NotConnectedException, stomp.exception.ConnectFailedException
        return isinstance(error, closures) or super().is_closure(error)


class MqttLink(CallbackLink):
    """The queue is the persistent session of the client that has subscribed to its name."""

    async def connect(self) -> None:
        self._thread = self.new_thread()
        client: Any = paho.mqtt.client.Client(
            paho.mqtt.enums.CallbackAPIVersion.VERSION2,
            self.client_name,
            clean_session=False,
            reconnect_on_failure=False,
            manual_ack=True,
        )
        client.on_connect = lambda _c, _data, _flags, reason, _p: self._answered("open", reason)
        client.on_publish = lambda _c, _data, mid, reason, _p: self._answered(mid, reason)
        client.on_subscribe = lambda _c, _data, mid, reasons, _p: self._answered(mid, *reasons)
        client.on_unsubscribe = client.on_subscribe
        client.on_message = lambda _c, _data, one: self.report(Received(one.payload, one))
        client.on_disconnect = self._disconnected
        self._client = client
        await self._thread.call(partial(client.connect, self.host, mqtt.PORT))
        client.loop_start()
        await self.answer("open")

    def close_in_thread(self) -> None:
        self._client.disconnect()
        self._client.loop_stop()

    def _answered(self, key: object, *reasons: Any) -> None:
        self.report(Refused(reasons) if any(one.is_failure for one in reasons) else key)

    def _disconnected(
        self, _client: Any, _data: Any, _flags: Any, reason: Any, _properties: Any
    ) -> None:
        is_timeout = reason == "Keep alive timeout"
        self.report(TimeoutError(str(reason)) if is_timeout else ConnectionResetError(str(reason)))

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        await self.answer(self._client.subscribe(name, qos=0 if is_temporary else 1)[1])

    async def delete(self, name: str) -> None:
        await self.answer(self._client.unsubscribe(name)[1])

    async def publish(self, bodies: Sequence[bytes]) -> None:
        for sent in [self._client.publish(self.queue, body, qos=1) for body in bodies]:
            await self.answer(sent.mid)

    async def acknowledge(self, handles: Sequence[Any]) -> None:
        for message in handles:
            self._client.ack(message.mid, message.qos)

    def is_closure(self, error: Exception) -> bool:
        return super().is_closure(error) or "Server unavailable" in str(error)
