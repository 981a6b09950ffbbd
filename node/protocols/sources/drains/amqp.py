"""Drains the queues of one virtual host of RabbitMQ. model.py defines the interfaces.

Queues and topology are read from the management API. Each queue is consumed over an AMQP 0-9-1
connection of its own.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import cast
from urllib.parse import unquote, urlsplit

from node.api.broker import BrokerApi
from node.api.mirrors.queue_sink import own_context, refuse_own_cluster
from node.api.mirrors.sources import MirrorRun, SourceError
from node.base.records.headers import exchange_field
from node.base.rpc.errors import bad_request
from node.protocols.amqp import methods as m
from node.protocols.amqp import vhosts
from node.protocols.amqp.content import PartialMessage
from node.protocols.amqp.envelopes import open_envelope
from node.protocols.amqp.errors import AmqpError
from node.protocols.amqp.frames import (
    FRAME_HEAD,
    FRAME_OVERHEAD,
    HEARTBEAT,
    HEARTBEAT_FRAME,
    METHOD_FRAME,
    PROTOCOL_HEADER,
)
from node.protocols.amqp.method_codec import AmqpMethod, decode_method, method_frame, method_ids
from node.protocols.amqp.options import FRAME_BYTES_MAX, MESSAGE_BYTES_MAX
from node.protocols.amqp.properties import (
    SHORT_STRING_BYTES_MAX,
    BasicProperty,
    join_properties,
    split_properties,
)
from node.protocols.amqp.tables import MalformedTable, raw_fields
from node.protocols.sources.drains.driver import DrainDriver
from node.protocols.sources.drains.model import QueueReader, SourceBroker, SourceQueue, TakenMessage
from node.protocols.sources.drains.rabbitmq_management import ImportTopology, RabbitmqManagement
from node.protocols.sources.drains.transport import HEARTBEAT_S, SourceConnection
from quorumq.v1.mirrors_pb2 import MirrorPlanItem
from quorumq.v1.records_pb2 import Record

_TOPOLOGY_INTERVAL_S = 30.0
_COUNT_INTERVAL_S = 1.0
# Quorum queues add these to a message that has returned, even if only a drain has held it.
_DELIVERY_COUNTS = (b"x-delivery-count", b"x-acquired-count")

_CHANNEL = 1
_CONNECTION_CHANNEL = 0
_CAPABILITIES = ("authentication_failure_close", "consumer_cancel_notify")


class AmqpConnection(SourceConnection[AmqpMethod | PartialMessage]):
    """A client connection with one channel, which receives methods and complete messages. It uses
    the listener's codec, which leaves properties as they were sent."""

    HEARTBEAT = HEARTBEAT
    _message: PartialMessage | None = None  # the delivery whose content frames are arriving

    def tell(self, method: AmqpMethod, channel: int = _CHANNEL) -> None:
        self.send(method_frame(channel, method))

    async def call[M: AmqpMethod](
        self, method: AmqpMethod, reply: type[M], channel: int = _CHANNEL
    ) -> M:
        """Discards the deliveries that precede the reply."""
        self.tell(method, channel)
        return await self._expect(reply)

    async def _expect[M: AmqpMethod](self, reply: type[M]) -> M:
        while True:
            frame = await self.answer()
            if isinstance(frame, reply):
                return frame

    async def _log_in(self) -> None:
        run = self.broker.run
        self.send(PROTOCOL_HEADER)
        start = await self._expect(m.ConnectionStart)
        refuse_own_cluster(run, start.server_properties.get("cluster_name"))
        secret = run.secrets.password or run.secrets.token
        mechanism = "PLAIN"
        response = f"\0{run.config.user}\0{secret}".encode()
        passwordless = "EXTERNAL" if run.config.certificate_pem else "ANONYMOUS"
        if not secret and passwordless.encode() in start.mechanisms.split():
            mechanism = passwordless
            response = b""
        properties = {
            "product": "quorumq",
            "connection_name": f"quorumq mirror {run.row.name}",
            "capabilities": dict.fromkeys(_CAPABILITIES, True),
        }
        login = m.ConnectionStartOk(
            client_properties=properties, mechanism=mechanism, response=response, locale="en_US"
        )
        tune = await self.call(login, m.ConnectionTune, _CONNECTION_CHANNEL)
        frame_max = min(tune.frame_max or FRAME_BYTES_MAX, FRAME_BYTES_MAX)
        tuned = m.ConnectionTuneOk(channel_max=1, frame_max=frame_max, heartbeat=3 * HEARTBEAT_S)
        self.tell(tuned, _CONNECTION_CHANNEL)
        vhost = self.broker.path or "/"
        await self.call(
            m.ConnectionOpen(virtual_host=vhost), m.ConnectionOpenOk, _CONNECTION_CHANNEL
        )
        await self.call(m.ChannelOpen(), m.ChannelOpenOk)

    async def _log_out(self) -> None:
        await self.call(m.ChannelClose(reply_code=200), m.ChannelCloseOk)
        await self.call(m.ConnectionClose(reply_code=200), m.ConnectionCloseOk, _CONNECTION_CHANNEL)

    def _parse(self) -> AmqpMethod | PartialMessage | None:
        buffer = self._buffer
        while len(buffer) >= FRAME_OVERHEAD:
            kind, _, size = FRAME_HEAD.unpack_from(buffer)
            if not METHOD_FRAME <= kind <= HEARTBEAT_FRAME or size > MESSAGE_BYTES_MAX:
                raise SourceError("the source does not speak AMQP 0-9-1, or it expects TLS")
            if len(buffer) < size + FRAME_OVERHEAD:
                break
            payload = bytes(buffer[FRAME_HEAD.size : FRAME_HEAD.size + size])
            del buffer[: size + FRAME_OVERHEAD]
            if kind == HEARTBEAT_FRAME:
                continue
            try:
                complete = self._assemble(kind, payload)
                if complete is not None:
                    return complete
            except AmqpError as error:
                raise SourceError(f"the source has sent an invalid frame: {error.text}") from None
        return None

    def _assemble(self, kind: int, payload: bytes) -> AmqpMethod | PartialMessage | None:
        """Returns the method or the message that this frame completes, if any."""
        message = self._message
        if kind != METHOD_FRAME and message is not None:
            message.add(kind, payload)
            if message.missing_bytes:
                return None
            self._message = None
            return message
        if method_ids(payload) == m.BasicDeliver.IDS:
            self._message = PartialMessage(payload)
            return None
        method = decode_method(payload)
        if isinstance(method, m.ConnectionClose | m.ChannelClose):
            raise SourceError(f"the source says: {method.reply_text}")
        if isinstance(method, m.BasicCancel):
            raise SourceError("the source has cancelled the consumer")
        return method


class _Rabbitmq(SourceBroker):
    PORTS = (5672, 5671)
    OPTIONS = ("management", "message_ids")

    def __init__(self, api: BrokerApi, run: MirrorRun, import_topology: ImportTopology) -> None:
        super().__init__(api, run)
        self._import_topology = import_topology
        if len(self.path.encode()) > SHORT_STRING_BYTES_MAX:
            raise bad_request("config.source", "has a virtual host of more than 255 bytes")
        self._has_unique_ids = self.option("message_ids", "arbitrary", "unique") == "unique"
        self._management = RabbitmqManagement(self)
        # The digest of the definitions and the names of the queues, as last imported.
        self._imported: tuple[bytes, set[str]] | None = None
        self._compare_at = 0.0  # when to look for changed definitions again
        self._notices: list[str] = []

    async def log_in(self) -> None:
        async with AmqpConnection.opened(self):
            await self._management.definitions()

    async def queues(self) -> list[SourceQueue]:
        return await self._management.queues()

    async def plan(self) -> AsyncGenerator[MirrorPlanItem]:
        queues = await self.queues()
        definitions = await self._management.definitions()
        topology = await self._import_topology(
            own_context(self.run), definitions, self._imported_names(queues), is_dry_run=True
        )
        lacking: dict[tuple[str, str], str] = {}  # the first problem of each item, by kind and name
        for kind, name, problem in topology.problems:
            lacking.setdefault((kind, name), problem)
        for queue in queues:
            problem = lacking.pop(("queue", queue.name), "")
            yield queue._replace(blocker=queue.blocker or problem).plan_item()
        for (kind, name), problem in lacking.items():
            yield MirrorPlanItem(kind=kind, name=name, obstacle=problem)
        for kind, name in topology.items:
            if (kind, name) not in lacking:
                yield MirrorPlanItem(kind=kind, name=name)

    async def copy_topology(self, queues: Sequence[SourceQueue]) -> list[str]:
        """Imports the definitions again if they or the selected queues have changed."""
        names = self._imported_names(queues)
        now = asyncio.get_running_loop().time()
        if self._imported is None or names != self._imported[1] or now >= self._compare_at:
            definitions = await self._management.definitions()
            state = hashlib.sha256(definitions).digest(), names
            if state != self._imported:
                topology = await self._import_topology(
                    own_context(self.run), definitions, names, is_dry_run=False
                )
                self._notices = [f"{kind} {name}: {text}" for kind, name, text in topology.problems]
            self._imported = state
            self._compare_at = now + _TOPOLOGY_INTERVAL_S
        return self._notices.copy()

    def _imported_names(self, queues: Sequence[SourceQueue]) -> set[str]:
        """Returns the queues to create here. Streams are not drained, but their publishers will
        need them."""
        names = {queue.name for queue in queues if not queue.blocker}
        names.update(queue.name for queue in queues if queue.config and queue.config.stream)
        return names

    async def create(self, name: str) -> str:
        if await self.api.queues.find(name, own_context(self.run)) is None:
            self._imported = None  # The next listing repeats the import.
        return name

    @asynccontextmanager
    async def reader(self, queue: SourceQueue, window: int) -> AsyncIterator[QueueReader]:
        name = queue.name
        # Such a queue refuses an exclusive consumer, and lets later consumers wait anyway.
        is_single = queue.config is not None and queue.config.single_active_consumer
        async with AmqpConnection.opened(self) as connection:
            state = await connection.call(
                m.QueueDeclare(queue=name, passive=True), m.QueueDeclareOk
            )
            if state.consumer_count:  # A quorum queue ignores the flag `exclusive`.
                raise SourceError("the queue has other consumers at the source; move them first")
            await connection.call(m.BasicQos(prefetch_count=window), m.BasicQosOk)
            connection.tell(m.BasicConsume(queue=name, exclusive=not is_single))
            yield _AmqpReader(connection, name, state.message_count, self._has_unique_ids)


class _AmqpReader(QueueReader):
    """Consumes a queue, and learns its length from passive declarations."""

    def __init__(
        self, connection: AmqpConnection, name: str, waiting: int, has_unique_ids: bool
    ) -> None:
        self.waiting = waiting
        self._connection = connection
        self._count_request = m.QueueDeclare(queue=name, passive=True)
        self._has_unique_ids = has_unique_ids
        self._early: deque[PartialMessage] = deque()  # These arrived during `is_empty`.
        self._unanswered_counts = 0  # passive declarations in flight
        self._count_at = 0.0  # when to send the next one

    async def take(self, wait_s: float) -> TakenMessage | None:
        while not self._early:
            if (frame := await self._connection.receive(wait_s)) is None:
                if wait_s:  # Nothing has arrived during a real wait, so the count is outdated.
                    self.waiting = 0
                return None
            self._handle_frame(frame)
        self.waiting = max(0, self.waiting - 1)
        return _taken(self._early.popleft(), self._has_unique_ids)

    async def keep(self) -> None:
        await self._connection.read_ahead()

    async def acknowledge(self, messages: Sequence[TakenMessage]) -> None:
        tag = cast("int", messages[-1].receipt)
        self._connection.tell(m.BasicAck(delivery_tag=tag, multiple=True))
        now = asyncio.get_running_loop().time()
        if now >= self._count_at:
            self._count_at = now + _COUNT_INTERVAL_S
            self._ask_for_count()

    async def is_empty(self) -> bool:
        """Counts twice. A count omits messages in transit, but those arrive before the second."""
        for _ in range(2):
            self._ask_for_count()
            while self._unanswered_counts and not self._early:
                self._handle_frame(await self._connection.answer())
            if self.waiting or self._early:
                return False
        return True

    def _ask_for_count(self) -> None:
        self._connection.tell(self._count_request)
        self._unanswered_counts += 1

    def _handle_frame(self, frame: object) -> None:
        if isinstance(frame, PartialMessage):
            self._early.append(frame)
        elif isinstance(frame, m.QueueDeclareOk):
            self._unanswered_counts -= 1
            self.waiting = frame.message_count


def _taken(message: PartialMessage, has_unique_ids: bool) -> TakenMessage:
    """Converts a delivery to a record, as if its message had been published here."""
    method = message.method
    # basic.deliver begins with 4 bytes of ids, and the consumer tag with 1 byte for its length.
    tag_at = 5 + method[4]
    tag = int.from_bytes(method[tag_at : tag_at + 8])
    is_redelivered = method[tag_at + 8]
    address = method[tag_at + 9 :]  # the exchange and the routing key
    if message.is_too_large:
        text = f"its {message.body_size} bytes exceed the limit of {MESSAGE_BYTES_MAX}"
        return TakenMessage(tag, blocker=text)
    if len(message.properties) > FRAME_BYTES_MAX:
        return TakenMessage(tag, blocker=f"its properties exceed {FRAME_BYTES_MAX} bytes")
    try:
        values = split_properties(message.properties)
        if is_redelivered and (table := values.get(BasicProperty.HEADERS)):
            kept = (raw for name, raw in raw_fields(table) if name not in _DELIVERY_COUNTS)
            values[BasicProperty.HEADERS] = b"".join(kept)
            if not values[BasicProperty.HEADERS]:
                del values[BasicProperty.HEADERS]
        envelope = open_envelope(
            # The payload of a basic.publish: its ids and a reserved field, the address, and flags.
            bytes(6) + address + bytes(1),
            join_properties(values),
            user=values.get(BasicProperty.USER_ID, b"").decode(errors="replace"),
            reply_address=lambda: None,
        )
    except (AmqpError, MalformedTable) as error:
        return TakenMessage(tag, blocker=f"it is invalid here: {error}")
    record = Record.FromString(envelope.record_fields + exchange_field(envelope.exchange))
    record.value = bytes(message.body)
    if has_unique_ids and (message_id := values.get(BasicProperty.MESSAGE_ID)):
        # A message that returns through a dead-letter exchange has the same id and a new history.
        identity = hashlib.blake2b(message_id + envelope.properties, digest_size=16)
        record.dedup_id = identity.hexdigest()
    return TakenMessage(tag, record)


class AmqpSource(DrainDriver):
    """Serves amqp://HOST:PORT/VHOST."""

    def __init__(self, api: BrokerApi, import_topology: ImportTopology) -> None:
        super().__init__(api)
        self._import_topology = import_topology

    def namespace_of(self, source: str) -> str:
        return vhosts.namespace_of(unquote(urlsplit(source).path[1:]) or "/")

    def _new_broker(self, run: MirrorRun) -> SourceBroker:
        return _Rabbitmq(self._api, run, self._import_topology)
