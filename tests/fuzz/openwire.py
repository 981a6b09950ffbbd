"""Fuzzes OpenWire: single frames against both codecs, and a connection with all its commands."""

from __future__ import annotations

import asyncio
import itertools
import logging
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from logging.handlers import BufferingHandler
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from node.api.access.ticket import Ticket
from node.api.auth.options import AuthMode
from node.api.context import RequestContext
from node.base.config import NodeConfig
from node.base.counters import NodeCounters
from node.base.work.budget import WorkBudget
from node.base.work.steps import completed
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.feeds import Receiver, SubscribeOptions
from node.protocols.activemq.destinations.message import Message, Nested
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire import message_codec as fast
from node.protocols.activemq.openwire.addresses import destination_of
from node.protocols.activemq.openwire.bodies import BODY_TYPES, set_body
from node.protocols.activemq.openwire.command_codec import decode_frame, encode_frame, write_nested
from node.protocols.activemq.openwire.connection import OpenWireConnection
from node.protocols.activemq.openwire.errors import JmsError, MalformedFrame
from node.protocols.activemq.openwire.primitive_maps import read_map, write_map
from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.connection.server import ProtocolServer, ServerParts
from tests.fuzz.target import FuzzTarget
from tests.simulation.loop import run_simulation
from tests.simulation.openwire import client as simulated

_CONFIG = NodeConfig(node_id=1, data_dir=Path("unused"))
_ELSEWHERE = Destination(Kind.QUEUE, "q")
_CLIENT = cast("Any", simulated)


def check_frame(data: bytes) -> bool:
    """Requires that the hand-written codec agrees with the general one on what that accepts."""
    try:
        general: c.Structure | None = decode_frame(data)
    except MalformedFrame:
        general = None
    if general is not None:
        assert decode_frame(encode_frame(general)[4:]) == general
    if len(data) >= fast.COMMAND_HEAD.size:
        try:
            if data[0] in BODY_TYPES:
                _check_message(data, general)
            elif data[0] == c.MessageAck.TYPE:
                _check_ack(data, general)
        except MalformedFrame, JmsError:
            return False
    return general is not None


def _check_message(data: bytes, general: c.Structure | None) -> None:
    head, at = fast.HeadCache(fast.read_message_head).read(data)
    message, content, properties, is_compressed = fast.read_message(data, head, at, _ELSEWHERE)
    assert isinstance(general, c.WireMessage)
    assert (content, properties, is_compressed) == (
        *(general.content, general.properties, general.is_compressed),
    )
    assert (head.transaction, message.reply_to) == (
        *(general.transaction, destination_of(general.reply_to)),
    )
    message.properties = read_map(properties) if properties else {}
    if content is not None:
        set_body(message, content, is_compressed)
    identity = fast.wire_identity(message.message_id, 7)
    dispatch = decode_frame(completed(fast.dispatch_steps(b"\0", message, identity, 7, 1))[4:])
    assert isinstance(dispatch, c.MessageDispatch)
    assert type(got := dispatch.message) is type(general)
    kept = ("group_id", "group_sequence", "correlation_id", "is_persistent", "expiration_ms")
    for name in (*kept, "priority", "timestamp_ms", "jms_type", "user_id"):
        assert getattr(got, name) == getattr(general, name)
    assert got is not None
    assert repr(read_map(got.properties) if got.properties else {}) == repr(message.properties)


def _check_ack(data: bytes, general: c.Structure | None) -> None:
    head, at = fast.HeadCache(fast.read_ack_head).read(data)
    ack_type, _, last, count, _ = fast.read_ack(data, at)
    if isinstance(general, c.MessageAck):
        assert (head, ack_type, count) == (
            *((general.transaction, general.consumer), general.ack_type % 256, general.count),
        )
        assert (last and last[0]) == (general.last and general.last.broker_sequence)


class _Loopback:
    """Stands for the model and its subscriptions. It hands each message to every consumer."""

    def __init__(self) -> None:
        self._receivers: list[Receiver] = []
        self._tags = itertools.count(1)

    def connect(self, *_: object) -> _Loopback:
        return self

    def send(self, message: Message, done: Callable[[None], None], **_: object) -> None:
        for receiver in self._receivers:
            if receiver.room():
                receiver.deliver(message, next(self._tags), 0)
        done(None)

    async def subscribe(self, options: SubscribeOptions, receiver: Receiver) -> object:
        options.destination.parts()
        self._receivers.append(receiver)
        return SimpleNamespace(
            close=lambda **_: self._receivers.remove(receiver),
            wake=self._nothing,
            drain=self._wait,
            start_and_await_delivery=self._wait,
            withdraw=self._wait,
            **dict.fromkeys(("settle", "expire"), self._settle),
        )

    def watch_temporaries(self, listener: Callable[[Destination, bool], None]) -> object:
        listener(Destination(Kind.TEMPORARY_QUEUE, "c:1"), True)
        return self._nothing

    def _settle(self, tag: int, *_: object, cumulative: bool, first: int = 0, **__: object) -> int:
        return tag - first + 1 if cumulative else 1

    async def _wait(self, *_: object) -> None:
        await asyncio.sleep(0.001)

    def _nothing(self, *_: object) -> None:
        return None

    claim_client_id = prepare_producer = remove_durable = commit = close = _wait
    create_temporary = delete_destination = _wait
    hides_names = False
    client_id = ""
    flush = resume = begin = rollback = knows_temporary = _nothing


class _LoopbackServer(ProtocolServer):
    def new_connection(self) -> OpenWireConnection:
        return OpenWireConnection(self, cast("Any", _Loopback()))


async def _anyone(operation: str, context: RequestContext) -> Ticket:
    return Ticket(operation, context)


def check_connection(data: bytes) -> bool:
    """Requires valid output, no failure with a bug, and that nothing is left after the client."""

    async def run(_random: Random) -> bool:
        failures = list[BaseException]()
        callers = SimpleNamespace(auth_mode=AuthMode.DISABLED, connect=_anyone)
        node = ServerParts(
            config=_CONFIG,
            version="",
            api=cast("Any", SimpleNamespace(callers=callers, work=WorkBudget())),
            counters=NodeCounters(),
            registry=ConnectionRegistry(),
            cluster_id=str,
            wall_ms=int,
            random_bytes=bytes,
            on_failure=lambda _, error: failures.append(error),
        )
        budget = MemoryBudget(node.sending, node.input, receiving_bytes_max=1 << 30)
        server = _LoopbackServer("openwire", node, Port(connections_max=0), idle_s=1, budget=budget)
        client = _CLIENT.JmsClient("c")
        client.attach(server, ("10.0.0.1", 1))
        client.write(data)
        await asyncio.sleep(0.5)
        client.disconnect()
        await client.closed()
        with suppress(TimeoutError):
            async with asyncio.timeout(60):
                await server.tasks.join()
                assert (failures, bugs.buffer) == ([], [])
                assert (budget.receiving.total, budget.sending.total) == (0, 0)
                return not server.counted.errors
        raise AssertionError("a task has outlived the connection")

    bugs, logger = BufferingHandler(1_000_000), logging.getLogger("node.base.rpc.errors")
    logger.addHandler(bugs)
    try:
        return bool(run_simulation(run, seed=1))
    finally:
        logger.removeHandler(bugs)


def _scripts() -> list[list[c.WireCommand]]:
    """Each script is valid after a ConnectionInfo."""
    connection, queue, reply = c.ConnectionId("c"), c.WireQueue("q"), c.WireTempQueue("c:2")
    producer, consumer = c.ProducerId("c", 1, 1), c.ConsumerId("c", 1, 1)
    transaction = c.LocalTransactionId(1, connection)
    first, second = (c.MessageId(None, producer, n, n) for n in (1, 2))
    properties = write_map({"a": 1, "b": "é", "c": Nested(b"\x0b\0\0\0\x01\0\x01k\x0c\0\0\0\0")})
    text = c.TextMessage(producer, queue, message_id=first, content=_CLIENT.text_content("é😀"))
    full = replace(text, message_id=second, properties=properties, reply_to=reply, group_id="g")
    packed = c.BytesMessage(producer, queue, message_id=second, is_compressed=True, user_id="u")
    packed = replace(packed, content=b"\0\0\0\x01" + zlib.compress(b"x"), jms_type="t")
    subscribe = c.OpenConsumer(consumer, destination=queue, prefetch=2, selector="a = 1")
    watch = c.OpenConsumer(c.ConsumerId("c", -1, 1), destination=_CLIENT.TEMPORARY_ADVISORIES)
    ack = c.MessageAck(queue, None, consumer, c.AckType.STANDARD, first, second, 2)
    poison = replace(ack, ack_type=c.AckType.POISON, poison_cause=c.Throwable("a", "b"))
    begin, commit, rollback = (
        c.TransactionCommand(connection, transaction, step) for step in c.TransactionStep
    )
    inside = replace(ack, transaction=transaction)
    return [
        [watch, subscribe, text, full, replace(ack, ack_type=c.AckType.DELIVERED), ack],
        [subscribe, text, packed, begin, inside, rollback, begin, inside, commit],
        [c.ProducerInfo(producer, queue, window_bytes=9), subscribe, text, packed, poison],
        [
            *(replace(subscribe, prefetch=0), c.MessagePull(consumer, queue, 5), text),
            replace(ack, last=first, count=1),
            *(c.ConsumerControl(queue, consumer=consumer, prefetch=1), c.RemoveInfo(consumer, 1)),
        ],
        [
            *(c.DestinationInfo(connection, reply), c.RemoveSubscriptionInfo(connection, "s")),
            *(c.SessionInfo(c.SessionId("c", 1)), c.RemoveInfo(c.SessionId("c", 1))),
            *(c.KeepAliveInfo(), c.RemoveInfo(connection), c.ShutdownInfo()),
        ],
    ]


def _frame_seeds() -> list[bytes]:
    structures = [_CLIENT.wire_format(), c.BrokerInfo(peers=(c.BrokerInfo(),))]
    return [encode_frame(one)[4:] for one in itertools.chain(structures, *_scripts())]


def _connection_seeds() -> list[bytes]:
    seeds = []
    for number, script in enumerate(_scripts()):
        opening = c.OpenConnection(c.ConnectionId("c"), "app", is_reconnect=number == 1)
        commands = [
            replace(one, command_id=n, wants_response=n % 2 == 0)
            for n, one in enumerate([opening, *script])
        ]
        seeds.append(b"".join(map(encode_frame, [_CLIENT.wire_format(), *commands])))
    return seeds


_WORDS = (
    *(c.MAGIC, b"\xc0\x80", b"\xed\xa0\xbd\xed\xb8\x80", b"\x7f\xff\xff\xff", b"\xff\xff\xff\xff"),
    *(b"queue://", b"temp-topic://", write_nested(c.XaTransactionId(1, b"g", b"b"))),
)
FRAME = FuzzTarget(check_frame, _frame_seeds, words=_WORDS)
CONNECTION = FuzzTarget(check_connection, _connection_seeds, words=_WORDS)
