"""Sends OpenWire commands as ActiveMQ's JMS client does, through a simulated socket."""

import asyncio
import itertools
from collections import deque
from contextlib import contextmanager
from dataclasses import replace

from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import decode_frame, encode_frame
from node.protocols.activemq.openwire.java_text import decode_java, encode_java
from node.protocols.activemq.openwire.primitive_maps import read_map, write_map
from tests.simulation.sockets import ClientEnd

TEMPORARY_ADVISORIES = c.WireTopic("ActiveMQ.Advisory.TempQueue,ActiveMQ.Advisory.TempTopic")


class Thrown(Exception):
    """Stands for the Java exception of an ExceptionResponse."""

    def __init__(self, throwable):
        super().__init__(f"{throwable.class_name}: {throwable.message}")


def wire_format(release="6.3.3", inactivity_ms=0, version=12):
    options = {
        "TightEncodingEnabled": True,
        "CacheEnabled": True,
        "MaxInactivityDuration": inactivity_ms,
        "ProviderName": "ActiveMQ",
        "ProviderVersion": release,
    }
    return c.WireFormatInfo(version=version, options=write_map(options))


def text_content(text):
    data = encode_java(text)
    return len(data).to_bytes(4) + data


def text_of(dispatch):
    return decode_java(dispatch.message.content[4:])


def properties_of(dispatch):
    return read_map(dispatch.message.properties) if dispatch.message.properties else {}


class JmsConsumer:
    """Collects the dispatches of one consumer."""

    def __init__(self, client, info):
        self.client, self.info = client, info
        self.dispatches = deque()
        self.arrived = asyncio.Event()

    async def receive(self, timeout_s=30.0):
        async with asyncio.timeout(timeout_s):
            while not self.dispatches:
                if self.client.is_closed:
                    raise ConnectionError("the connection is closed")
                self.arrived.clear()
                await self.arrived.wait()
        return self.dispatches.popleft()

    async def take(self, count):
        return [await self.receive() for _ in range(count)]

    async def rest(self):
        """Returns what arrives until the broker has been quiet for a while."""
        await asyncio.sleep(2.0)
        taken, self.dispatches = list(self.dispatches), deque()
        return taken

    def ack_command(self, dispatches, ack_type=c.AckType.STANDARD, **fields):
        first, last = (dispatches[at].message.message_id for at in (0, -1))
        ack = c.MessageAck(
            self.info.destination, None, self.info.consumer, ack_type, first, last, len(dispatches)
        )
        return replace(ack, **fields)

    def ack(self, dispatches, ack_type=c.AckType.STANDARD, **fields):
        self.client.tell(self.ack_command(dispatches, ack_type, **fields))

    async def pull(self, timeout_ms):
        self.client.tell(c.MessagePull(self.info.consumer, self.info.destination, timeout_ms))
        return await self.receive()

    def close(self, last_delivered=None):
        tag = last_delivered.message.message_id.broker_sequence if last_delivered else -1
        self.client.tell(c.RemoveInfo(self.info.consumer, tag))


class JmsClient(ClientEnd):
    """Holds one connection. A call fails with ConnectionError if its socket closes."""

    def __init__(self, connection_id):
        self.id = c.ConnectionId(connection_id)
        self.producer = c.ProducerId(connection_id, 1, 1)
        self.others = []  # These frames are neither responses nor dispatches.
        self.consumers = {}
        self._command_ids, self._numbers = itertools.count(1), itertools.count(1)
        self._sequences = itertools.count(1)
        self._expected = {}

    def attach(self, server, peer):
        """Opens a socket. Identifiers continue across sockets, as they do in a failover."""
        for consumer in self.consumers.values():
            consumer.dispatches.clear()
        super().attach(server, peer)

    async def open(self, offer=None, **fields):
        self.write(encode_frame(offer or wire_format()))
        if fields.get("is_fault_tolerant"):
            self.write(encode_frame(c.ConnectionControl(is_fault_tolerant=True)))
        fields.setdefault("client_id", "ID:host-1-1700000000000-0:1")
        await self.call(c.OpenConnection(self.id, **fields))

    @property
    def errors(self):
        """Returns what the ExceptionListener has been given."""
        return [str(Thrown(one.exception)) for one in self.others if isinstance(one, c.AsyncError)]

    # --- JMS

    def message(self, destination, text="", *, kind=c.TextMessage, properties=None, **fields):
        fields.setdefault("content", text_content(text))
        fields.setdefault("is_persistent", True)
        fields.setdefault("priority", 4)
        fields.setdefault("message_id", c.MessageId(None, self.producer, next(self._sequences)))
        encoded = write_map(properties) if isinstance(properties, dict) else properties
        return kind(self.producer, destination, properties=encoded, **fields)

    async def send(self, destination, *texts, **fields):
        answers = [self.ask(self.message(destination, text, **fields)) for text in texts]
        for answer in answers:
            await answer

    async def consume(self, destination, prefetch=100, *, session=1, **fields):
        consumer_id = c.ConsumerId(self.id.value, session, next(self._numbers))
        info = c.OpenConsumer(consumer_id, destination=destination, prefetch=prefetch, **fields)
        consumer = self.consumers[consumer_id] = JmsConsumer(self, info)
        await self.call(info)
        return consumer

    def begin(self):
        """Returns the transaction's id, and the command that a failover would repeat."""
        transaction = c.LocalTransactionId(next(self._numbers), self.id)
        return transaction, self.tell(c.TransactionCommand(self.id, transaction))

    async def commit(self, transaction):
        await self.call(c.TransactionCommand(self.id, transaction, c.TransactionStep.COMMIT))

    async def rollback(self, transaction):
        await self.call(c.TransactionCommand(self.id, transaction, c.TransactionStep.ROLLBACK))

    async def temporary(self, kind=c.WireTempQueue):
        destination = kind(f"{self.id.value}:{next(self._numbers)}")
        await self.call(c.DestinationInfo(self.id, destination))
        return destination

    async def delete(self, destination):
        await self.call(c.DestinationInfo(self.id, destination, c.DestinationChange.REMOVE))

    async def close(self, last_delivered=-1):
        await self.call(c.RemoveInfo(self.id, last_delivered))
        self.tell(c.ShutdownInfo())

    # --- commands

    @contextmanager
    def repeating(self):
        """Numbers the commands of a failover's replay, which keep their earlier, lower ids."""
        fresh, self._command_ids = self._command_ids, itertools.count(-1_000_000)
        try:
            yield
        finally:
            self._command_ids = fresh

    def number(self, command, wants_response=False):
        return replace(command, command_id=next(self._command_ids), wants_response=wants_response)

    def tell(self, command):
        self.write(encode_frame(command := self.number(command)))
        return command

    def ask(self, command):
        command = self.number(command, True)
        future = self._expected[command.command_id] = asyncio.get_running_loop().create_future()
        self.write(encode_frame(command))
        if self.is_closed:
            self.lost()
        return future

    async def call(self, command):
        await self.ask(command)

    async def sync(self):
        """Returns when the node has taken all earlier commands."""
        await self.call(c.FlushCommand())

    # --- the socket

    disconnect = ClientEnd.drop

    async def closed(self):
        async with asyncio.timeout(60):
            await self.socket.connection.closed
        await asyncio.sleep(0)

    def incoming(self, data):
        at = 0
        while at < len(data):
            end = at + 4 + int.from_bytes(data[at : at + 4])
            self._take(decode_frame(data[at + 4 : end]))
            at = end

    def _take(self, frame):
        if isinstance(frame, c.MessageDispatch) and frame.consumer in self.consumers:
            consumer = self.consumers[frame.consumer]
            consumer.dispatches.append(frame)
            consumer.arrived.set()
        elif isinstance(frame, c.Response) and frame.correlation_id in self._expected:
            if (future := self._expected.pop(frame.correlation_id)).done():
                return
            if isinstance(frame, c.ExceptionResponse):
                future.set_exception(Thrown(frame.exception))
                future.exception()  # A test may abandon a command.
            else:
                future.set_result(None)
        else:
            self.others.append(frame)

    def lost(self):
        super().lost()
        for consumer in self.consumers.values():
            consumer.arrived.set()
        while self._expected:
            if not (future := self._expected.popitem()[1]).done():
                future.set_exception(ConnectionError("the connection is closed"))
                future.exception()
