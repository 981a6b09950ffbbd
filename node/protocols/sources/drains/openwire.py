"""Drains ActiveMQ over OpenWire, which carries every part of a JMS message.

`JmsConnection` in jms.py and `QueueReader` in model.py describe the methods implemented here. A
message's *blocker* says why it cannot be moved. A connection has one session, and on the wire each
frame is its size, a type byte and the fields of a command.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import cast

from node.api.mirrors.queue_sink import UnstorableMessage, refuse_own_cluster
from node.api.mirrors.sources import SourceError
from node.base.records.ingest import BYTES_LIMIT
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import decode_frame, encode_frame
from node.protocols.activemq.openwire.encoding import INT, WireReader
from node.protocols.activemq.openwire.errors import JmsError, MalformedFrame
from node.protocols.activemq.openwire.frame_input import MESSAGE_FRAME_BYTES_MAX
from node.protocols.activemq.openwire.message_codec import (
    COMMAND_HEAD,
    read_message,
    read_message_head,
)
from node.protocols.activemq.openwire.message_content import decoding_steps
from node.protocols.activemq.openwire.negotiation import INACTIVITY_MS_MAX, WireFormat, negotiate
from node.protocols.sources.drains.driver import DrainDriver
from node.protocols.sources.drains.jms import Activemq, Advisory, JmsConnection, taken_message
from node.protocols.sources.drains.model import TakenMessage
from quorumq import __version__

_ADVISORY_PREFETCH = 32_766
_OTHER_PROTOCOL = "the source does not speak OpenWire here, or it expects TLS"


class _OpenWireConnection(JmsConnection[c.Structure]):
    """Acts as a client of ActiveMQ, with one request at a time."""

    HEARTBEAT = encode_frame(c.KeepAliveInfo())
    _has_consumer = False
    _skipping = 0  # the bytes of an oversized frame that are still to come

    @cached_property
    def _id(self) -> str:
        return f"ID:quorumq-mirror-{secrets.token_hex(8)}:1"

    @cached_property
    def _consumer(self) -> c.ConsumerId:
        return c.ConsumerId(self._id, 1, 1)

    async def _subscribe_twice(self, topic: str) -> None:
        consumer = c.OpenConsumer(destination=c.WireTopic(topic), prefetch=_ADVISORY_PREFETCH)
        await self._subscribe(consumer)
        await self._call(replace(consumer, consumer=c.ConsumerId(self._id, 1, 2)))

    async def _next_advisory(self, wait_s: float) -> Advisory | None:
        while dispatch := await self._next_dispatch(wait_s):
            info = dispatch.message and dispatch.message.structure
            if isinstance(info, c.DestinationInfo) and info.destination:
                return Advisory(
                    name=info.destination.name or "",
                    is_added=info.change == c.DestinationChange.ADD,
                    is_for_second_subscriber=dispatch.consumer != self._consumer,
                )
        return None

    async def browse(self, queue: str, count: int) -> list[str]:
        """Returns the blocker, or an empty string, for each of the first `count` messages."""
        await self._subscribe(
            c.OpenConsumer(is_browser=True, destination=c.WireQueue(queue), prefetch=count + 1)
        )
        blockers = list[str]()
        while len(blockers) < count:
            frame = self._early.popleft() if self._early else await self.answer()
            if isinstance(frame, c.MessageDispatch):
                if frame.message is None:  # the end of the queue
                    break
                blockers.append((await self._taken(frame.message, queue)).blocker)
        return blockers

    async def consume(self, queue: str, window: int) -> None:
        self._queue = queue
        consumer = c.OpenConsumer(destination=c.WireQueue(queue), prefetch=window)
        await self._subscribe(replace(consumer, is_exclusive=True, dispatch_async=True))

    async def take(self, wait_s: float) -> TakenMessage | None:
        try:
            dispatch = await self._next_dispatch(wait_s)
        except UnstorableMessage as error:  # The messages before it are still moved.
            return TakenMessage(None, blocker=str(error))
        if dispatch is None or dispatch.message is None:
            return None
        return await self._taken(dispatch.message, self._queue)

    async def acknowledge(self, messages: Sequence[TakenMessage]) -> None:
        common_fields = c.WireQueue(self._queue), None, self._consumer, c.AckType.INDIVIDUAL
        ids = (cast("c.MessageId", message.receipt) for message in messages)
        # The other fields are the first id, the last id and the number of messages.
        acks = [c.MessageAck(*common_fields, message_id, message_id, 1) for message_id in ids]
        self.send(b"".join(map(encode_frame, acks)))

    async def _taken(self, wire: c.WireMessage, queue: str) -> TakenMessage:
        """Converts a message by encoding it again and decoding it with the listener's codec."""
        receipt = wire.message_id
        if isinstance(wire, c.BlobMessage):
            return TakenMessage(receipt, blocker="it is a blob message, which is not supported")
        frame = encode_frame(wire)[INT.size :]
        try:
            reader = WireReader(frame, COMMAND_HEAD.size)
            head = read_message_head(reader)
            encoded = read_message(frame, head, reader.at, Destination(Kind.QUEUE, queue))
            message = await self.broker.api.work.run(decoding_steps(encoded))
        except (MalformedFrame, JmsError) as error:
            return TakenMessage(receipt, blocker=f"it is invalid here: {error}")
        if receipt is not None and receipt.text:
            message.message_id = receipt.text
        return taken_message(receipt, message)

    async def _next_dispatch(self, wait_s: float) -> c.MessageDispatch | None:
        until = self._loop.time() + wait_s
        while (frame := await self._next(until - self._loop.time())) is not None:
            if isinstance(frame, c.MessageDispatch):
                return frame
        return None

    async def _subscribe(self, consumer: c.OpenConsumer) -> None:
        self._has_consumer = True
        await self._call(replace(consumer, consumer=self._consumer))

    async def _call(self, command: c.WireCommand) -> None:
        """Awaits a command's response. Messages that precede a new consumer's go to `_early`."""
        self.send(encode_frame(replace(command, wants_response=True)))
        while True:
            frame = await self.answer()
            if isinstance(frame, c.Response):
                return
            if isinstance(frame, c.MessageDispatch) and isinstance(command, c.OpenConsumer):
                self._early.append(frame)

    async def _log_in(self) -> None:
        run = self.broker.run
        self.send(encode_frame(WireFormat(inactivity_ms=INACTIVITY_MS_MAX).offer(__version__)))
        try:
            negotiate(await self.answer())
        except MalformedFrame as error:
            raise SourceError(str(error)) from None
        secret = run.secrets.password or run.secrets.token or None
        user = run.config.user or None
        await self._call(c.OpenConnection(c.ConnectionId(self._id), self._id, secret, user))
        await self._call(c.SessionInfo(c.SessionId(self._id, 1)))

    async def _log_out(self) -> None:
        if self._has_consumer:  # The messages that it holds do not count as delivered.
            self.send(encode_frame(c.RemoveInfo(self._consumer, c.NONE_DELIVERED)))
        await self._call(c.RemoveInfo(c.ConnectionId(self._id), c.NONE_DELIVERED))
        self.send(encode_frame(c.ShutdownInfo()))

    def _feed(self, data: bytes) -> None:
        self._buffer.extend(data[self._skipping :])
        self._skipping = max(0, self._skipping - len(data))

    def _parse(self) -> c.Structure | None:
        buffer = self._buffer
        if len(buffer) <= INT.size:
            return None
        end = INT.size + INT.unpack_from(buffer)[0]
        if not INT.size < end <= MESSAGE_FRAME_BYTES_MAX:
            if end <= INT.size or buffer[INT.size] != c.MessageDispatch.TYPE:
                raise SourceError(_OTHER_PROTOCOL)
            # The message is too large. `_feed` drops the rest, so that later frames can be parsed.
            self._skipping = end - len(buffer)
            buffer.clear()
            raise UnstorableMessage(f"it exceeds the limit of {BYTES_LIMIT} bytes")
        if len(buffer) < end:
            return None
        payload = bytes(buffer[INT.size : end])
        del buffer[:end]
        try:
            return self._checked(decode_frame(payload))
        except MalformedFrame as error:
            if payload[0] == c.MessageDispatch.TYPE:
                raise UnstorableMessage(f"it is invalid here: {error}") from None
            raise SourceError(f"{_OTHER_PROTOCOL}: {error}") from None

    def _checked(self, frame: c.Structure) -> c.Structure:
        """Returns the frame, unless it reports an error or shows the source to be this cluster."""
        if isinstance(frame, c.ExceptionResponse | c.AsyncError):
            thrown = frame.exception or c.Throwable()
            raise SourceError(f"the source says: {thrown.message or thrown.class_name}")
        if isinstance(frame, c.ConsumerControl) and frame.close:
            raise SourceError("the source has closed the consumer")
        if isinstance(frame, c.BrokerInfo) and frame.broker and frame.broker.value:
            cluster_id = frame.broker.value.removeprefix(f"ID:{frame.name}-")
            refuse_own_cluster(self.broker.run, cluster_id)
        return frame


class _OpenWireBroker(Activemq):
    PORTS = (61616, 61617)
    OPTIONS = ("queues",)
    CONNECTION = _OpenWireConnection


class OpenWireSource(DrainDriver):
    """Serves openwire://HOST:PORT."""

    BROKER = _OpenWireBroker
