"""Speaks AMQP 1.0 to a simulated node, and checks that it keeps to credit, windows and sizes."""

import asyncio
import itertools
from collections import deque
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from urllib.parse import quote

import pytest

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Decoder, Symbol
from node.protocols.amqp10.composites import composite_of
from node.protocols.amqp10.frames import (
    AMQP_HEADER,
    SASL_FRAME,
    SASL_HEADER,
    frame,
    serial_distance,
)
from node.protocols.amqp10.sections import Properties, Section, parse_message, section
from tests.simulation.sockets import ClientEnd

PATIENCE_S = 120


class Ended(Exception):
    """Reports the end of a `link`, `session`, `connection`, `login` or `socket`."""

    def __init__(self, scope, error=None):
        super().__init__(scope, error)
        self.scope = scope
        self.error = error
        self.condition = error and error.condition


@contextmanager
def ends(scope, condition=None, text=""):
    with pytest.raises(Ended) as caught:
        yield
    assert (caught.value.scope, caught.value.condition) == (scope, condition), caught.value
    assert not text or text in caught.value.error.description, caught.value


def address_of(key, exchange=""):
    """Returns RabbitMQ's address of a queue, or of a routing key of an exchange."""
    start = f"/exchanges/{quote(exchange, safe='')}" if exchange else "/queues"
    return f"{start}/{quote(key, safe='')}"


def message(body=b"", *, header=None, annotations=None, application=None, **properties):
    """Encodes a message. Bytes become a data section, and any other body a value."""
    parts = [header.encode()] if header else []
    if annotations:
        named = {Symbol(name): value for name, value in annotations.items()}
        parts.append(section(Section.MESSAGE_ANNOTATIONS, named))
    if properties:
        parts.append(Properties(**properties).encode())
    if application:
        parts.append(section(Section.APPLICATION_PROPERTIES, application))
    return b"".join(parts) + section(Section.DATA if type(body) is bytes else Section.VALUE, body)


@dataclass
class Delivery:
    id: int
    is_settled: bool
    payload: bytes

    @cached_property
    def message(self):
        return parse_message(self.payload)

    @property
    def body(self):
        return self.message.value()

    @property
    def content(self):
        """Returns a binary or a text as bytes."""
        return self.body.encode() if isinstance(self.body, str) else self.body


class Endpoint:
    """Is the base of connections, sessions and links. `reply` is the node's first frame."""

    def __init__(self, parent):
        self.parent = parent
        self.client = parent.client if parent else self
        self.reply = None
        self.is_ending = False
        self._ended = None

    @property
    def ended(self):
        return self._ended or (self.parent and self.parent.ended)

    async def until(self, condition):
        async with asyncio.timeout(PATIENCE_S):
            while not (result := condition()):
                if self.ended:
                    raise self.ended
                self.client.changed.clear()
                await self.client.changed.wait()
        return result

    async def failure(self):
        await self.until(lambda: False)

    async def _end(self, body):
        if not self.ended:
            self.is_ending = True
            self.write_frame(body)
        ended = await self.until(lambda: self._ended)
        if ended.error or ended.scope == "socket":
            raise ended

    def take_end(self, scope, error, answer):
        if not self.is_ending:
            self.write_frame(answer)
        self._ended = Ended(scope, error)


class Link(Endpoint):
    def __init__(self, session, attach):
        super().__init__(session)
        self.session = session
        self.write_frame = session.write_frame
        self.handle = attach.handle
        self.role = attach.role
        self.delivery_count = attach.initial_delivery_count or 0
        self.credit = 0
        self.flows = []
        self.deliveries = deque()
        self._limit = 0  # the highest delivery count that any flow has allowed
        self._partial = None

    async def detach(self, *, closed=True):
        await self._end(p.Detach(handle=self.handle, closed=closed))

    def take_flow(self, flow):
        self.flows.append(flow)
        ahead = serial_distance(self.delivery_count, flow.delivery_count)
        if self.role is p.SENDER:
            self.credit = flow.link_credit + ahead
        else:
            assert ahead == 0 or (ahead > 0 and flow.drain), flow
            self.delivery_count += ahead
            self.credit -= ahead

    # --- sending

    def transfer(self, payload, **fields):
        """Sends an encoded message without regard to credit, and returns the delivery's id."""
        delivery = next(self.session.delivery_ids) & p.UINT_MAX
        self.delivery_count += 1
        self.credit -= 1
        fields = {"delivery_id": delivery, "delivery_tag": b"%d" % delivery, **fields}
        size = self.client.reply.max_frame_size - 128
        for at in range(0, len(payload) or 1, size):
            own = {"message_format": 0, "more": at + size < len(payload), **fields}
            self.write_frame(p.Transfer(handle=self.handle, **own), payload[at : at + size])
        return delivery

    async def outcome(self, delivery):
        return (await self.until(lambda: self.session.outcomes.pop(delivery, None))).state

    async def send(self, body=b"", *, state=None, **parts):
        """Takes the arguments of `message`, and returns the outcome."""
        await self.until(lambda: self.credit > 0 and not self.ended)
        return await self.outcome(self.transfer(message(body, **parts), state=state))

    # --- receiving

    def flow(self, credit, **fields):
        self.credit = credit
        self._limit = max(self._limit, self.delivery_count + credit)
        count = self.delivery_count & p.UINT_MAX
        self.session.flow(handle=self.handle, delivery_count=count, link_credit=credit, **fields)

    async def echo(self, credit):
        self.flows.clear()
        self.flow(credit, echo=True)
        return (await self.until(lambda: self.flows))[0]

    async def drain(self, credit):
        """Returns all deliveries that precede the node's answer."""
        self.flows.clear()
        self.flow(credit, drain=True)
        await self.until(lambda: any(one.drain and not one.link_credit for one in self.flows))
        return await self.take(len(self.deliveries))

    async def take(self, count=1):
        await self.until(lambda: len(self.deliveries) >= count)
        return [self.deliveries.popleft() for _ in range(count)]

    def settle(self, first, state=p.ACCEPTED, *, last=None, settled=True):
        ids = {"first": first.id, "last": last and last.id}
        self.write_frame(p.Disposition(role=p.RECEIVER, **ids, settled=settled, state=state))

    def take_transfer(self, transfer, payload):
        if self._partial is None:
            self._partial = bytearray()
            self.delivery_count += 1
            self.credit -= 1
            assert self.delivery_count <= self._limit, "a transfer without credit"
        self._partial += payload
        if not transfer.more:
            whole = bytes(self._partial)
            self._partial = None
            self.deliveries.append(Delivery(transfer.delivery_id, transfer.settled, whole))


class Session(Endpoint):
    def __init__(self, client, channel, window, first_id):
        super().__init__(client)
        self.channel = channel
        self.window = window  # Each flow grants this many transfer frames.
        self.next_incoming_id = 0
        self.next_outgoing_id = first_id
        self.delivery_ids = itertools.count(first_id)
        self.links = {}
        self.flows = []  # without a handle
        self.dispositions = []
        self.outcomes = {}  # the disposition of each message that the client has sent
        self._limit = window
        self._handles = itertools.count()

    def write_frame(self, body, payload=b""):
        self.next_outgoing_id += isinstance(body, p.Transfer)
        if not self.ended:
            self.client.write(frame(self.channel, body.encode() + payload))

    def windows(self):
        return {
            "incoming_window": self.window,
            "next_outgoing_id": self.next_outgoing_id & p.UINT_MAX,
            "outgoing_window": p.UINT_MAX,
        }

    def flow(self, **fields):
        self._limit = max(self._limit, self.next_incoming_id + self.window)
        fields = {"next_incoming_id": self.next_incoming_id & p.UINT_MAX, **fields}
        self.write_frame(p.Flow(**self.windows(), **fields))

    async def sender(self, target, **fields):
        """`target` is an address, None, a Target or a Coordinator. `fields` are those of Attach."""
        if target is None or isinstance(target, str):
            target = p.Target(address=target)
        fields = {"source": p.Source(), "initial_delivery_count": 0, **fields}
        link = self.attach(role=p.SENDER, target=target, **fields)
        await link.until(lambda: link.flows)
        return link

    async def receiver(self, source, credit=0, **fields):
        """`source` is an address, a Source or None."""
        if isinstance(source, str):
            source = p.Source(address=source)
        link = self.attach(role=p.RECEIVER, source=source, **{"target": p.Target(), **fields})
        await link.until(lambda: link.reply and link.reply.source)
        if credit:
            link.flow(credit)
        return link

    def attach(self, **fields):
        handle = next(self._handles)
        attach = p.Attach(**{"name": f"link-{self.channel}-{handle}", "handle": handle, **fields})
        link = self.links[attach.handle] = Link(self, attach)
        self.write_frame(attach)
        return link

    async def end(self):
        await self._end(p.End())

    def take(self, body, payload):
        assert not self._ended, f"{body} follows the end"
        match body:
            case p.Begin():
                self.reply = body
                self.next_incoming_id = body.next_outgoing_id
                self._limit += body.next_outgoing_id
            case p.Attach():
                self.links[body.handle].reply = body
                if body.role is p.SENDER:
                    self.links[body.handle].delivery_count = body.initial_delivery_count or 0
            case p.Flow(handle=None):
                self.flows.append(body)
            case p.Flow():
                self.links[body.handle].take_flow(body)
            case p.Transfer():
                self.next_incoming_id += 1
                assert self.next_incoming_id <= self._limit, "a transfer beyond the window"
                self.links[body.handle].take_transfer(body, payload)
            case p.Disposition():
                self.dispositions.append(body)
                if body.role is p.RECEIVER:
                    last = body.last or body.first
                    self.outcomes.update(dict.fromkeys(range(body.first, last + 1), body))
            case p.Detach():
                answer = p.Detach(handle=body.handle, closed=body.closed)
                self.links.pop(body.handle).take_end("link", body.error, answer)
            case p.End():
                self.take_end("session", body.error, p.End())


class Transaction:
    @classmethod
    async def begin(cls, session):
        self = cls()
        self.link = await session.sender(p.Coordinator(), source=p.Source(outcomes=p.OUTCOMES))
        self.id = (await self.link.send(p.Declare().described())).txn_id
        self.sending = p.TransactionalState(txn_id=self.id)
        self.accepted = p.TransactionalState(txn_id=self.id, outcome=p.ACCEPTED)
        return self

    async def end(self, *, fail=False):
        return await self.link.send(p.Discharge(txn_id=self.id, fail=fail).described())


class Amqp10Client(Endpoint, ClientEnd):
    def __init__(self, server, peer):
        super().__init__(None)
        self.changed = asyncio.Event()
        self.sessions = {}
        self.others = []  # the protocol headers, and the frames of no known session
        self.heartbeats = 0
        self._frame_bytes_max = p.UINT_MAX
        self._channels = itertools.count()
        self._input = bytearray()
        self.attach(server, peer)
        if self.is_closed:
            self.lost()

    def write_frame(self, body):
        self.write(frame(0, body.encode()))

    @contextmanager
    def in_one_write(self):
        """The node would otherwise read each frame in a turn of its own."""
        collected = bytearray()
        self.write = collected.extend
        yield
        del self.write
        self.write(bytes(collected))

    async def open(self, *, user=None, password="", vhost=None, sends_heartbeats=True, **fields):
        """`fields` are those of Open."""
        response = f"\0{user}\0{password}".encode()
        init = p.SaslInit(mechanism="PLAIN" if user else "ANONYMOUS", initial_response=response)
        self.write(SASL_HEADER + frame(0, init.encode(), SASL_FRAME) + AMQP_HEADER)
        name = f"client-{self.socket.get_extra_info('peername')[1]}" if not self.is_closed else ""
        wanted = p.Open(**{"container_id": name, "hostname": vhost and f"vhost:{vhost}", **fields})
        self._frame_bytes_max = max(wanted.max_frame_size, 512)
        self.write_frame(wanted)
        await self.until(lambda: self.reply and self.reply.idle_time_out)
        if sends_heartbeats:
            self._beat()
        return self

    def _beat(self):
        if not self.ended:
            self.write(frame(0, b""))
            asyncio.get_running_loop().call_later(self.reply.idle_time_out / 1000, self._beat)

    async def session(self, *, window=1 << 30, first_id=0):
        session = Session(self, next(self._channels), window, first_id)
        self.sessions[session.channel] = session
        session.write_frame(p.Begin(**session.windows()))
        await session.until(lambda: session.reply)
        return session

    async def close(self):
        await self._end(p.Close())

    def incoming(self, data):
        self._input += data
        while self._input:
            is_header = self._input.startswith(b"AMQP")
            size = 8 if is_header else int.from_bytes(self._input[:4])
            assert size <= self._frame_bytes_max
            whole = bytes(self._input[:size])
            del self._input[:size]
            if is_header:
                self.others.append(whole)
            elif size == 8:
                self.heartbeats += 1
            else:
                decoder = Decoder(whole, 8)
                body = composite_of(decoder.read())
                self._take(int.from_bytes(whole[6:8]), body, whole[decoder.at :])
        self.changed.set()

    def _take(self, channel, body, payload):
        if isinstance(body, p.Open):
            self.reply = body
        elif isinstance(body, p.Close):
            self.take_end("connection", body.error, p.Close())
        elif channel in self.sessions:
            self.sessions[channel].take(body, payload)
        else:
            self.others.append(body)
            if isinstance(body, p.SaslOutcome) and body.code:
                self._ended = Ended("login")

    def lost(self):
        super().lost()
        self._ended = self._ended or Ended("socket")
        self.changed.set()
