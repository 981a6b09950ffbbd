"""Fuzzes AMQP's tables, methods and properties, and the frames of a whole connection."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from decimal import Decimal
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from node.api.access.ticket import Ticket
from node.api.auth.options import AuthMode
from node.api.context import RequestContext
from node.base.config import NodeConfig
from node.base.counters import NodeCounters
from node.protocols.amqp import methods as m
from node.protocols.amqp.arguments import InvalidArgument, queue_config
from node.protocols.amqp.channel import AmqpModules
from node.protocols.amqp.connection import AmqpConnection, SharedByConnections
from node.protocols.amqp.envelopes import open_envelope
from node.protocols.amqp.errors import AmqpError
from node.protocols.amqp.frames import HEARTBEAT, PROTOCOL_HEADER, content_frames
from node.protocols.amqp.messages import outgoing
from node.protocols.amqp.method_codec import METHODS, decode_method, encode_method, method_frame
from node.protocols.amqp.parts import AmqpParts
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.record_headers import headers_of
from node.protocols.amqp.tables import EpochSeconds, MalformedTable, decode_table, encode_fields
from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.connection.server import ProtocolServer, ServerParts
from quorumq.v1.records_pb2 import Record
from tests.fuzz.target import FuzzTarget
from tests.simulation.loop import run_simulation

_TABLES: list[dict[str, Any]] = [
    {"text": "é", "bytes": b"\xff", "none": None, "yes": True, "n": -7, "large": 2**40, "f": 0.5},
    {"nested": {"list": [1, "a", {"b": []}]}, "at": EpochSeconds(5), "price": Decimal("1.25")},
    {"x-message-ttl": 5, "x-dead-letter-exchange": "dead", "x-overflow": "reject-publish"},
]
_CONFIG = NodeConfig(node_id=1, data_dir=Path("unused"))
_PUBLISH = m.BasicPublish(exchange="events", routing_key="a.b")
_WORDS = (b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff", b"\xce", b"x-max-length", b"CC", b"x-death")


def check_table(data: bytes) -> bool:
    try:
        table = decode_table(data)
    except MalformedTable:
        return False
    encoded = encode_fields(table)
    assert encode_fields(decode_table(encoded)) == encoded
    assert len(list(headers_of(table))) <= len(table)
    try:
        queue_config(table)
    except InvalidArgument as error:
        assert error.name in table  # noqa: PT017
    return True


def check_method(data: bytes) -> bool:
    try:
        method = decode_method(data)
    except AmqpError:
        return False
    encoded = encode_method(method)
    assert encode_method(decode_method(encoded)) == encoded
    return True


def _method_seeds() -> list[bytes]:
    values = {"str": "name", "bytes": b"\x00\xff", "bool": True, "Table": _TABLES[2]}
    return [
        encode_method(method(**{name: values.get(kind, 3) for name, kind in method.FIELDS}))
        for method in METHODS.values()
    ]


def check_message(properties: bytes) -> bool:
    """Requires that a consumer gets the properties that the broker has accepted."""
    try:
        envelope = open_envelope(
            encode_method(_PUBLISH), properties, user="ada", reply_address=lambda: None
        )
    except AmqpError:
        return False
    assert envelope.properties == properties or b"BCC" in properties
    record = Record.FromString(envelope.record_fields)
    assert outgoing(record).properties == envelope.properties
    assert b"x-delivery-count" in outgoing(record, delivery_count=2).properties
    return True


def _message_seeds() -> list[bytes]:
    scalars = {
        BasicProperty.CONTENT_TYPE: b"text/plain",
        BasicProperty.DELIVERY_MODE: b"\x02",
        BasicProperty.EXPIRATION: b"1000",
        BasicProperty.USER_ID: b"ada",
    }
    tables = [*_TABLES, {"CC": ["a"], "BCC": ["b"], "x-key": "k"}]
    with_headers = [{**scalars, BasicProperty.HEADERS: encode_fields(table)} for table in tables]
    return [join_properties(values) for values in ({}, scalars, *with_headers)]


class CommandLog(asyncio.Transport):
    """Stands for the socket and for all handlers. It logs commands, and delays some of them."""

    def __init__(self) -> None:
        super().__init__()
        self.commands: list[object] = []

    def _log(self, *command: object) -> Any:
        self.commands.append(repr(command))
        return asyncio.sleep(0.001) if len(self.commands) % 3 == 0 else None

    def _ignore(self, *_: Any, **__: Any) -> None:
        pass

    publish = settle = handle = _log
    delivered_messages = 0
    stored = settled = resume = _ignore
    write = set_write_buffer_limits = pause_reading = resume_reading = close = abort = _ignore

    def is_closing(self) -> bool:
        return False


async def _anyone(operation: str, context: RequestContext) -> Ticket:
    return Ticket(operation, context)


def bare_server(failures: list[BaseException], **api: object) -> tuple[ProtocolServer, AmqpParts]:
    """Returns a server without a broker, which lets anyone log in."""
    callers = SimpleNamespace(auth_mode=AuthMode.DISABLED, connect=_anyone)
    hosts = SimpleNamespace(
        is_certain=lambda _: True,
        may_open=lambda *_: asyncio.sleep(0, True),
        connections_max=lambda _: None,
        opening=lambda *_: nullcontext(),
    )
    node = ServerParts(
        config=_CONFIG,
        version="",
        api=cast("Any", SimpleNamespace(callers=callers, virtual_hosts=hosts, **api)),
        counters=NodeCounters(),
        registry=ConnectionRegistry(),
        cluster_id=str,
        wall_ms=int,
        random_bytes=bytes,
        on_failure=lambda _, error: failures.append(error),
    )
    budget = MemoryBudget(node.sending, node.input, receiving_bytes_max=128 << 20)
    server = ProtocolServer("amqp", node, Port(connections_max=0), idle_s=0, budget=budget)
    return server, AmqpParts(api=node.api, node=node, counted=server.counted, tasks=server.tasks)


async def _converse(pieces: list[bytes]) -> tuple[list[object], dict[str, int]]:
    log = CommandLog()
    failures: list[BaseException] = []
    server, parts = bare_server(failures)
    budget = server.budget
    handler: Any = log
    topology: Any = SimpleNamespace(handles=lambda _: False)
    shared = SharedByConnections(parts, AmqpModules(lambda _: handler, lambda _: handler, topology))
    connection = AmqpConnection(server, shared)
    connection.connection_made(log)
    connection.data_received(_GREETING)
    await asyncio.sleep(0.1)
    for piece in pieces:
        connection.data_received(piece)
    await asyncio.sleep(1.0)
    connection.connection_lost(None)
    await connection.closed
    await parts.tasks.join()
    assert not failures
    assert "INTERNAL_ERROR" not in parts.counted.errors
    assert (budget.receiving.total, budget.sending.total, shared.channels.held) == (0, 0, {})
    return log.commands, parts.counted.errors


def check_connection(data: bytes) -> bool:
    """Requires that nothing leaks, and that the commands do not depend on read boundaries."""

    async def run(_random: Random) -> bool:
        whole, errors = await _converse([data])
        pieces = [data[at : at + 5] for at in range(0, len(data), 5)]
        split, _ = await _converse(pieces)
        assert errors or sorted(map(str, whole)) == sorted(map(str, split))
        return not errors

    return bool(run_simulation(run, seed=1))


def _connection_seeds() -> list[bytes]:
    def message(channel: int, body: bytes, frame_max: int = 4_096) -> bytes:
        return method_frame(channel, _PUBLISH) + content_frames(channel, b"\0\0", body, frame_max)

    opening = method_frame(1, m.ChannelOpen()) + method_frame(2, m.ChannelOpen())
    settling = (
        m.BasicAck(delivery_tag=1),
        m.BasicNack(requeue=True),
        m.BasicReject(),
        m.BasicQos(),
    )
    return [
        opening + message(1, b"one") + message(2, b"") + HEARTBEAT + message(1, b"long" * 5, 16),
        opening + b"".join(method_frame(1, method) for method in settling) + message(1, b"x"),
        opening
        + message(2, b"last")
        + method_frame(2, m.ChannelClose())
        + method_frame(0, m.ConnectionClose()),
    ]


_GREETING = PROTOCOL_HEADER + b"".join(
    method_frame(0, method)
    for method in (
        m.ConnectionStartOk(mechanism="ANONYMOUS"),
        m.ConnectionTuneOk(channel_max=4, frame_max=4_096),
        m.ConnectionOpen(virtual_host="/"),
    )
)

TABLE = FuzzTarget(check_table, lambda: list(map(encode_fields, _TABLES)), words=_WORDS)
METHOD = FuzzTarget(check_method, _method_seeds, words=_WORDS)
MESSAGE = FuzzTarget(check_message, _message_seeds, words=_WORDS)
CONNECTION = FuzzTarget(check_connection, _connection_seeds, words=_WORDS)
