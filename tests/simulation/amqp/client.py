"""Talks to a simulated AMQP server in the wire format."""

import asyncio
from collections import deque
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from node.protocols.amqp import frames
from node.protocols.amqp import methods as m
from node.protocols.amqp.handshake import CAPABILITIES
from node.protocols.amqp.method_codec import AmqpMethod, decode_method, method_frame
from tests.simulation.sockets import ClientEnd

NO_PROPERTIES = b"\x00\x00"
_PATIENCE_S = 120.0
_WITH_CONTENT = (m.BasicDeliver, m.BasicGetOk, m.BasicReturn)
_UNSOLICITED = (
    m.BasicDeliver,
    m.BasicReturn,
    m.BasicAck,
    m.BasicNack,
    m.BasicCancel,
    m.ConnectionBlocked,
    m.ConnectionUnblocked,
)


class ClosedByServer(Exception):
    """`scope` is "channel" or "connection". The code is 0 if the socket closed without a reason."""

    def __init__(self, scope, close):
        super().__init__(f"{scope} {close.reply_code} {close.reply_text}")
        self.scope, self.code, self.text = scope, close.reply_code, close.reply_text
        self.ids = close.class_id, close.method_id


@contextmanager
def closes(scope, code, text=""):
    """Expects the block to raise ClosedByServer."""
    with pytest.raises(ClosedByServer) as caught:
        yield caught
    assert (caught.value.scope, caught.value.code) == (scope, code), caught.value
    assert text in caught.value.text


@dataclass
class ReceivedContent:
    """Offers the fields of its method too, such as `delivery_tag`."""

    method: AmqpMethod
    properties: bytes = b""
    body: bytes = b""
    size: int = 0

    def __getattr__(self, name):
        return getattr(self.method, name)


class ClientChannel:
    """Keeps replies apart from `events`, which the server sends on its own, in their order."""

    def __init__(self, client, number):
        self.client, self.number = client, number
        self.events = []
        self.closed = None
        self._replies = deque()
        self._content = None
        self._changed = asyncio.Event()

    def send(self, *methods):
        self.client.write(b"".join(method_frame(self.number, method) for method in methods))

    async def call(self, method):
        self.send(method)
        return await self.reply()

    async def reply(self):
        await self.until(lambda: self._replies)
        return self._replies.popleft()

    async def until(self, condition):
        """Raises ClosedByServer if the channel closes first."""
        async with asyncio.timeout(_PATIENCE_S):
            while not condition():
                if self.closed is not None:
                    raise self.closed
                self._changed.clear()
                await self._changed.wait()

    async def failure(self):
        """Waits for the ClosedByServer that it raises."""
        await self.until(lambda: False)

    def pending(self, kind=m.BasicDeliver):
        return [one for one in self.events if isinstance(getattr(one, "method", one), kind)]

    async def take(self, count=1, kind=m.BasicDeliver):
        """Waits for events of a kind, and removes them."""
        await self.until(lambda: len(self.pending(kind)) >= count)
        taken = self.pending(kind)[:count]
        ids = set(map(id, taken))
        self.events = [one for one in self.events if id(one) not in ids]
        return taken

    def message(self, routing_key, body=b"", *, exchange="", properties=NO_PROPERTIES, **flags):
        """Returns the frames of a publish."""
        method = m.BasicPublish(exchange=exchange, routing_key=routing_key, **flags)
        content = frames.content_frames(self.number, properties, body, self.client.frame_max)
        return method_frame(self.number, method) + content

    def publish(self, routing_key, body=b"", **options):
        self.client.write(self.message(routing_key, body, **options))

    async def declare(self, queue="", arguments=None, **flags):
        return await self.call(m.QueueDeclare(queue=queue, arguments=arguments or {}, **flags))

    async def count(self, queue):
        return (await self.declare(queue, passive=True)).message_count

    async def consume(self, queue, **fields):
        return (await self.call(m.BasicConsume(queue=queue, **fields))).consumer_tag

    async def get(self, queue, *, no_ack=False):
        reply = await self.call(m.BasicGet(queue=queue, no_ack=no_ack))
        return None if isinstance(reply, m.BasicGetEmpty) else reply

    def ack(self, tag, *, multiple=False):
        self.send(m.BasicAck(delivery_tag=tag, multiple=multiple))

    async def close(self):
        assert await self.call(m.ChannelClose(reply_code=200)) == m.ChannelCloseOk()

    def end(self, closed):
        self.closed = self.closed or closed
        self._changed.set()

    def take_frame(self, kind, payload):
        content = self._content
        if kind == frames.METHOD_FRAME:
            assert content is None, "a method interrupts a message"
            self._take_method(decode_method(payload))
            return
        if kind == frames.HEADER_FRAME:
            content.size, content.properties = int.from_bytes(payload[4:12]), payload[12:]
        else:
            assert len(payload) + frames.FRAME_OVERHEAD <= self.client.frame_max
            content.body += payload
        if len(content.body) == content.size:
            self._content = None
            self._file(content.method, content)

    def _take_method(self, method):
        if isinstance(method, _WITH_CONTENT):
            self._content = ReceivedContent(method)
        elif isinstance(method, m.ChannelClose):
            self.send(m.ChannelCloseOk())
            self.end(ClosedByServer("channel", method))
        elif isinstance(method, m.ConnectionClose):
            self.send(m.ConnectionCloseOk())
            self.client.end(method)
        elif self.closed is None:
            self._file(method, method)

    def _file(self, method, item):
        (self.events if isinstance(method, _UNSOLICITED) else self._replies).append(item)
        self._changed.set()


class AmqpClient(ClientEnd):
    """Holds one connection. `control` is its channel 0. It sends no heartbeats."""

    def __init__(self, server, peer):
        self.control = ClientChannel(self, 0)
        self.channels = {0: self.control}
        self.frame_max = 131_072
        self.heartbeats = 0
        self.refusal = b""  # This is the protocol header with which the server has answered.
        self.gone = asyncio.Event()
        self._input = b""
        self.attach(server, peer)

    async def open(
        self,
        *,
        user="guest",
        password="guest",
        mechanism="PLAIN",
        response=None,
        vhost="/",
        capabilities=CAPABILITIES,
        **tuning,
    ):
        self.write(frames.PROTOCOL_HEADER)
        self.start = await self.control.reply()
        tune = await self.control.call(
            m.ConnectionStartOk(
                client_properties={"capabilities": dict.fromkeys(capabilities, True)},
                mechanism=mechanism,
                response=f"\0{user}\0{password}".encode() if response is None else response,
            )
        )
        tuned = m.ConnectionTuneOk(**{**vars(tune), "heartbeat": 0, **tuning})
        self.frame_max = tuned.frame_max
        self.control.send(tuned)
        await self.control.call(m.ConnectionOpen(virtual_host=vhost))

    async def channel(self, number=None):
        number = number or max(self.channels) + 1
        channel = self.channels[number] = ClientChannel(self, number)
        channel.closed = self.control.closed
        await channel.call(m.ChannelOpen())
        return channel

    async def close(self):
        assert await self.control.call(m.ConnectionClose(reply_code=200)) == m.ConnectionCloseOk()
        self.drop()

    def incoming(self, data):
        if data.startswith(b"AMQP") and not self._input:
            self.refusal = data
            return
        data, at = self._input + data, 0
        while at + 7 <= len(data):
            kind, number, size = frames.FRAME_HEAD.unpack_from(data, at)
            if (end := at + 7 + size) >= len(data):
                break
            assert data[end] == 0xCE
            if kind == frames.HEARTBEAT_FRAME:
                self.heartbeats += 1
            else:
                self.channels[number].take_frame(kind, data[at + 7 : end])
            at = end + 1
        self._input = data[at:]

    def end(self, close):
        for channel in self.channels.values():
            channel.end(ClosedByServer("connection", close))

    def lost(self):
        super().lost()
        self.end(m.ConnectionClose())
        self.gone.set()
