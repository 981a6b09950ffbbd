"""Gives each client protocol the same few operations, on a queue or topic of a real node.

The clients speak the wire format, and do not retry. They raise `Retried` for what the libraries of
their protocol handle by connecting again or by repeating the request. Any other exception is one
that an application would see.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import grpc.aio
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from kafka.protocol.sasl import SaslAuthenticateRequest, SaslHandshakeRequest

from node.local_node import LocalNode
from node.protocols.activemq.openwire import commands as openwire
from node.protocols.amqp import methods as amqp
from node.protocols.amqp10 import performatives as amqp10
from node.protocols.connection.login import TOKEN_USER
from node.protocols.mqtt.reasons import Reason
from quorumq import Client, methods
from quorumq.v1 import messaging_pb2, records_pb2
from tests.integration.ports.wires import Wire
from tests.simulation.amqp.client import AmqpClient, ClosedByServer
from tests.simulation.amqp10.client import Amqp10Client, Ended, address_of, message
from tests.simulation.kafka import records as kafka
from tests.simulation.kafka.harness import WireClient as KafkaClient
from tests.simulation.mqtt.client import MqttClient, MqttFailure
from tests.simulation.openwire.client import JmsClient
from tests.simulation.redis.harness import WireClient as RedisClient
from tests.simulation.sockets import ClientEnd
from tests.simulation.stomp.client import StompClient, StompFailure

_LEASE_S = 2  # of the messages that do not belong to a connection
_POLL_S = 15


class Retried(Exception):
    """The client's library would try again."""


@dataclass
class Site:
    """Holds a node, a client of its root user, and the connections to close after a test."""

    node: LocalNode
    root: Client
    resources: AsyncExitStack

    @property
    def ca_file(self) -> str | None:
        return self.node.settings.get("tls_ca_file")


@dataclass
class Credential:
    token: str
    key: Credentials  # for SQS


class PortClient:
    """Holds one connection. A subclass provides these methods, as far as its protocol has them:

    - `_open` connects and logs in, and `_send` waits until a message is confirmed.
    - `write` sends a message without waiting for anything.
    - `hold` waits for messages, and does not acknowledge them. `poll` makes one long poll.
    """

    listener: str
    subprotocol = ""
    has_login = True  # Otherwise each request carries the current credential.
    has_unconfirmed = True  # `write` asks for no confirmation.
    wire: Wire | None = None

    def __init__(self, site: Site, name: str, credential: Credential) -> None:
        self.site = site
        self.name = name
        self.credential = credential

    async def create(self) -> None:
        """Creates the queue or topic."""
        await (await self._as(Amqp).open()).channel.declare(self.name, durable=True)

    async def stored(self) -> int:
        return await (await self._as(Amqp).open()).channel.count(self.name)

    async def open(self):
        with self._retrying():
            await self._open()
        return self

    async def send(self) -> None:
        with self._retrying():
            await self._send()

    async def close(self) -> None:
        if self.wire is not None:
            self.wire.close()

    def _is_retried(self, failure: Exception) -> bool:
        return False

    @contextmanager
    def _retrying(self):
        try:
            yield
        except Exception as failure:
            is_lost = isinstance(failure, OSError) and not isinstance(failure, TimeoutError)
            if is_lost or self._is_retried(failure):
                raise Retried(repr(failure)) from failure
            raise

    def _as(self, kind):
        return kind(self.site, self.name, self.credential)

    def _connect(self) -> tuple[Wire, tuple[str, int]]:
        """Returns the server and the address that a wire client takes."""
        endpoint = str(self.site.node.settings[f"{self.listener}_listen"])
        self.wire = Wire(endpoint, self.site.ca_file, self.subprotocol)
        self.site.resources.callback(self.wire.close)
        return self.wire, ("127.0.0.1", self.wire.port)


class TopicClient(PortClient):
    """Uses a topic with the queue subscription `q`."""

    async def create(self) -> None:
        await self.site.root.admin.create_topic(self.name, partitions=1)
        await self.site.root.admin.create_subscription(self.name, "q", kind="queue")

    async def stored(self) -> int:
        return (await self.site.root.admin.list_offsets(self.name, {0: "latest"}))[0].offset


class Grpc(TopicClient):
    listener = "grpc"
    has_login = False
    has_unconfirmed = False

    async def _open(self) -> None:
        endpoint = self.site.node.client_endpoint
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        if ca_file := self.site.ca_file:
            tls = grpc.ssl_channel_credentials(await asyncio.to_thread(Path(ca_file).read_bytes))
            self._channel = grpc.aio.secure_channel(endpoint, tls, options)
        else:
            self._channel = grpc.aio.insecure_channel(endpoint, options)
        self.site.resources.push_async_callback(self._channel.close)
        await self._call(self._channel.unary_unary, methods.GET_METADATA, None)

    def _call(self, kind, method, request):
        call = kind(
            method.path, lambda one: one.SerializeToString() if one else b"", method.decode_response
        )
        return call(request, metadata=[("authorization", f"Bearer {self.credential.token}")])

    async def _send(self) -> None:
        batch = records_pb2.RecordBatch(record_count=1, records={"records": [{"value": b"job"}]})
        request = messaging_pb2.ProduceRequest(topic=self.name, partition=0, batch=batch)
        await self._call(self._channel.unary_unary, methods.PRODUCE, request)

    async def poll(self) -> None:
        request = messaging_pb2.PullRequest(
            topic=self.name, subscription="q", max_records=1, wait_ms=1000 * _POLL_S
        )
        request.request_id = uuid4().hex
        with self._retrying():
            await self._call(self._channel.unary_unary, methods.PULL, request)

    async def hold(self, count: int = 1) -> None:
        """The session sends no heartbeats."""
        opened = messaging_pb2.OpenSession(topic=self.name, subscription="q", window_records=10)
        opened.session_timeout_ms = 5_000
        self._stream = self._call(self._channel.stream_stream, methods.CONSUME, None)
        await self._stream.write(messaging_pb2.ConsumeRequest(open=opened))
        offsets = set()
        while len(offsets) < count:
            for leased in (await self._stream.read()).delivery.ranges:
                offsets.update(range(leased.first, leased.last + 1))

    async def close(self) -> None:
        await self._channel.close()

    def _is_retried(self, failure: Exception) -> bool:
        if not isinstance(failure, grpc.aio.AioRpcError):
            return False
        is_draining = ("quorumq-reason", "NODE_DRAINING") in tuple(failure.trailing_metadata())
        return is_draining or failure.code() is grpc.StatusCode.UNAVAILABLE


class _HttpConnection(ClientEnd):
    """Sends one request at a time on a persistent connection."""

    def __init__(self, server: Wire, peer: tuple[str, int]) -> None:
        self._responses = asyncio.StreamReader()
        self.attach(server, peer)

    def incoming(self, data: bytes) -> None:
        self._responses.feed_data(data)

    def lost(self) -> None:
        super().lost()
        self._responses.feed_eof()

    async def post(self, path: str, headers: dict[str, str], body: str):
        lines = [f"{name}: {value}\r\n" for name, value in headers.items()]
        head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
        self.write(f"{head}{''.join(lines)}\r\n{body}".encode())
        try:
            answer = (await self._responses.readuntil(b"\r\n\r\n")).lower()
            size = int(answer.partition(b"content-length:")[2].split()[0])
            document = json.loads(await self._responses.readexactly(size))
        except asyncio.IncompleteReadError:
            raise ConnectionResetError from None
        if (status := int(answer.split()[1])) == 503:
            raise Retried(document)
        assert status == 200, document
        return document


class Http(TopicClient):
    listener = "http"
    has_login = False
    has_unconfirmed = False

    async def _open(self) -> None:
        self._connection = _HttpConnection(*self._connect())
        await self._post("admin/GetMetadata")

    async def _post(self, path: str, **body):
        token = self.credential.token
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token}"}
        return await self._connection.post(f"/api/v1/{path}", headers, json.dumps(body))

    async def _send(self) -> None:
        await self._post(f"topics/{self.name}/records", records=[{"value": "job"}])

    async def poll(self):
        path = f"topics/{self.name}/subscriptions/q/pull"
        return (await self._post(path, wait_ms=1000 * _POLL_S, lease_ms=1000 * _LEASE_S))["records"]

    async def hold(self, count: int = 1) -> None:
        offsets = set()
        while len(offsets) < count:
            offsets.update(record["offset"] for record in await self.poll())


class Sqs(PortClient):
    listener = "sqs"
    has_login = False
    has_unconfirmed = False

    async def create(self) -> None:
        await (await self.open())._call("CreateQueue", QueueName=self.name)

    async def _open(self) -> None:
        self._connection = _HttpConnection(*self._connect())
        await self._call("ListQueues")

    async def _call(self, operation: str, **body):
        headers = {
            "Content-Type": "application/x-amz-json-1.0",
            "X-Amz-Target": f"AmazonSQS.{operation}",
        }
        request = AWSRequest("POST", "http://localhost/", headers, json.dumps(body))
        SigV4Auth(self.credential.key, "sqs", "us-east-1").add_auth(request)
        return await self._connection.post("/", dict(request.headers), request.data)

    async def _on_queue(self, operation: str, **body):
        located = await self._call("GetQueueUrl", QueueName=self.name)
        return await self._call(operation, **located, **body)

    async def _send(self) -> None:
        await self._on_queue("SendMessage", MessageBody="job")

    async def poll(self):
        times = {"WaitTimeSeconds": _POLL_S, "VisibilityTimeout": _LEASE_S}
        return (await self._on_queue("ReceiveMessage", **times)).get("Messages", [])

    async def hold(self, count: int = 1) -> None:
        ids = set()
        while len(ids) < count:
            ids.update(received["MessageId"] for received in await self.poll())


class Kafka(TopicClient):
    listener = "kafka"

    async def _open(self) -> None:
        self._client = KafkaClient(*self._connect(), "test")
        await self._client.call(SaslHandshakeRequest(mechanism="PLAIN"), 1)
        login = f"\0{TOKEN_USER}\0{self.credential.token}".encode()
        answer = await self._client.call(SaslAuthenticateRequest(auth_bytes=login), 2)
        assert not answer.error_code, answer.error_message

    async def _send(self) -> None:
        outcome = await kafka.produce(self._client, kafka.batch_of(b"job"), topic=self.name)
        if outcome in ("closed", "NOT_LEADER_OR_FOLLOWER", "REQUEST_TIMED_OUT"):
            raise Retried(outcome)
        assert isinstance(outcome, int), outcome

    def write(self) -> None:
        kafka.produce(self._client, kafka.batch_of(b"job"), topic=self.name, acks=0)


class Redis(PortClient):
    listener = "redis"
    has_unconfirmed = False

    async def create(self) -> None:
        await (await self.open())._client.call("XGROUP", "CREATE", self.name, "g", "$", "MKSTREAM")

    async def stored(self) -> int:
        return await (await self.open())._client.call("XLEN", self.name)

    async def _open(self) -> None:
        self._client = RedisClient(*self._connect())
        await self._client.call("AUTH", TOKEN_USER, self.credential.token)

    async def _send(self) -> None:
        await self._client.call("XADD", self.name, "*", "body", "job")

    def write(self) -> None:
        self._client.send("XADD", self.name, "*", "body", "job")


class Amqp(PortClient):
    listener = "amqp"

    async def _open(self) -> None:
        client = AmqpClient(*self._connect())
        await client.open(user=TOKEN_USER, password=self.credential.token)
        self.channel = await client.channel()
        self._confirming = await client.channel()
        await self._confirming.call(amqp.ConfirmSelect())

    async def _send(self) -> None:
        self._confirming.publish(self.name, b"job")
        await self._confirming.take(kind=amqp.BasicAck)

    def write(self, body: bytes = b"job") -> None:
        self.channel.publish(self.name, body)

    async def hold(self, count: int = 1) -> None:
        await self.channel.consume(self.name)
        await self.channel.take(count)

    def _is_retried(self, failure: Exception) -> bool:
        is_closed = isinstance(failure, ClosedByServer) and failure.scope == "connection"
        return is_closed and failure.code in (0, 320)


class Amqp10(PortClient):
    listener = "amqp"

    async def _open(self) -> None:
        client = Amqp10Client(*self._connect())
        await client.open(user=TOKEN_USER, password=self.credential.token, sends_heartbeats=False)
        self._session = await client.session()
        self._link = await self._session.sender(address_of(self.name))

    async def _send(self) -> None:
        assert await self._link.send(b"job") == amqp10.ACCEPTED

    def write(self) -> None:
        self._link.transfer(message(b"job"), settled=True)

    async def hold(self, count: int = 1) -> None:
        await (await self._session.receiver(address_of(self.name), credit=10)).take(count)

    def _is_retried(self, failure: Exception) -> bool:
        retried = ("socket", None), ("connection", "amqp:connection:forced")
        return isinstance(failure, Ended) and (failure.scope, failure.condition) in retried


class OpenWire(PortClient):
    listener = "openwire"

    async def _open(self) -> None:
        self._client = JmsClient(f"ID:{uuid4().hex}-1-1700000000000-1:1")
        self._client.attach(*self._connect())
        self._queue = openwire.WireQueue(self.name)
        login = {"user": TOKEN_USER, "password": self.credential.token}
        await self._client.open(client_id=uuid4().hex, **login)

    async def _send(self) -> None:
        await self._client.send(self._queue, "job")

    def write(self) -> None:
        self._client.tell(self._client.message(self._queue, "job"))

    async def hold(self, count: int = 1) -> None:
        await (await self._client.consume(self._queue)).take(count)


class Stomp(PortClient):
    listener = "stomp"

    async def _open(self) -> None:
        self._client = StompClient(*self._connect())
        await self._client.open(login=TOKEN_USER, passcode=self.credential.token)

    async def _send(self) -> None:
        await self._client.publish(f"/queue/{self.name}", b"job")

    def write(self) -> None:
        self._client.send("SEND", b"job", destination=f"/queue/{self.name}")

    async def hold(self, count: int = 1) -> None:
        await self._client.subscribe(f"/queue/{self.name}", "client-individual")
        await self._client.take(count)

    def _is_retried(self, failure: Exception) -> bool:
        """An ERROR with a receipt id would reject one message."""
        is_refused = any("receipt-id" in error.headers for error in self._client.errors)
        return isinstance(failure, StompFailure) and not is_refused


class StompOverWebSocket(Stomp):
    listener = "stomp_websocket"
    subprotocol = "v12.stomp"


class Mqtt(TopicClient):
    """A mapping stores the messages in the topic. Consumers take them from a share."""

    listener = "mqtt"

    async def create(self) -> None:
        await super().create()
        await self.site.root.mqtt.set_mapping(self.name, topic=self.name, direction="in")
        await self._open(self.name, session_expiry=3_600)
        assert await self._client.subscribe(f"$share/g/{self.name}") == 1
        await self._client.disconnect()

    async def _open(self, client_id: str = "", **options) -> None:
        self._client = MqttClient(*self._connect())
        login = {"user": TOKEN_USER, "password": self.credential.token}
        await self._client.open(client_id or uuid4().hex, **login, **options)

    async def _send(self) -> None:
        assert await self._client.publish(self.name, b"job") == 0

    def write(self) -> None:
        self._client.send_publish(self.name, b"job", qos=0)

    async def hold(self, count: int = 1) -> None:
        self._client.auto_ack = False
        await self._client.subscribe(f"$share/g/{self.name}")
        await self._client.take(count)

    def _is_retried(self, failure: Exception) -> bool:
        retried = None, Reason.SERVER_SHUTTING_DOWN, Reason.MAXIMUM_CONNECT_TIME
        return isinstance(failure, MqttFailure) and failure.reason in retried


class MqttOverWebSocket(Mqtt):
    listener = "mqtt_websocket"
    subprotocol = "mqtt"


PROTOCOLS = (
    *(Grpc, Http, Sqs, Kafka, Redis, Amqp, Amqp10, OpenWire),
    *(Stomp, StompOverWebSocket, Mqtt, MqttOverWebSocket),
)
