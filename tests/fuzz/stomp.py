"""Fuzzes STOMP: the frame parser, and a connection over TCP or WebSocket."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Hashable
from logging.handlers import BufferingHandler
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from cluster.cluster_time import ClusterTime
from node.api.access.ticket import Ticket
from node.api.auth.options import AuthMode
from node.api.context import RequestContext
from node.base.config import NodeConfig
from node.base.counters import NodeCounters
from node.base.work.budget import WorkBudget
from node.protocols.activemq.destinations.feeds import Receiver, SubscribeOptions
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.stomp.frames import FatalError, Frame, Version, encode_frame
from node.protocols.activemq.stomp.parser import FrameParser
from node.protocols.activemq.stomp.server import StompServer, StompWebSocketServer
from node.protocols.connection.listener import Port
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.connection.server import ServerParts
from tests.fuzz.target import FuzzTarget
from tests.simulation.loop import SimClock, run_simulation
from tests.simulation.stomp.client import StompClient

# In these scripts, `;` separates frames and a space separates lines.
SCRIPTS = (
    "CONNECT login:a passcode:b; SUB destination:/topic/a.> selector:a=1 ack:client;"
    " SEND destination:/topic/a.b,c expires:5 a:1 receipt:1; UNSUB destination:/topic/a.>",
    "STOMP accept-version:1.1 heart-beat:900,100 client-id:c; BEGIN transaction:t;"
    " SUBSCRIBE id:1 destination:/temp-queue/a ack:client activemq.prefetchSize:1;"
    " SEND destination:/temp-queue/a reply-to:/temp-topic/b transaction:t priority:9 a\\c:\\n;"
    " ACK subscription:1 message-id:m transaction:t; COMMIT transaction:t; DISCONNECT receipt:2",
    "CONNECT accept-version:1.0,1.2; SUBSCRIBE id:1 destination:/topic/a ack:client-individual"
    " activemq.subscriptionName:d; SEND destination:/queue/a content-length:0 JMSXGroupSeq:1;"
    " NACK id:1-1 requeue:true receipt:1; BEGIN transaction:t; ABORT transaction:t;"
    " UNSUBSCRIBE id:1 activemq.subscriptionName:d; SUBSCRIBE id:2 destination:a browser:true",
)
_HANDSHAKE = (
    b"GET / HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\nUpgrade: websocket\r\n"
    b"Connection: Upgrade\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    b"Sec-WebSocket-Protocol: v12.stomp\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
_WORDS = (
    *(b"\r\n", b"\n\n\0", b"\\r", b"content-length:16777216\n", b"9223372036854775808", b"?"),
    *(b"amq-msg-type:", b"transformation:", b"/remote-temp-queue/", b"ActiveMQ.Advisory.", b"://"),
)
_CONFIG = NodeConfig(node_id=1, data_dir=Path("unused"))


def parse_all(pieces: list[bytes], version: Version) -> tuple[list[Frame], str]:
    """Returns the frames, and the error that ended them."""
    parser, frames = FrameParser(), list[Frame]()
    parser.version = version
    try:
        for piece in pieces:
            parser.feed(piece)
            while (frame := parser.next_frame()) is not None:
                frames.append(Frame(frame.command, frame.headers, frame.body))
    except FatalError as error:
        return frames, str(error)
    return frames, ""


def check_frames(data: bytes) -> bool:
    """Requires the same frames whatever the read boundaries, and again after encoding them."""
    for version in Version:
        frames, error = parse_all([data], version)
        pieces = [data[at : at + 3] for at in range(0, len(data), 3)]
        assert parse_all(pieces, version) == (frames, error)
    encoded = [encode_frame(one.command, one.headers, one.body, Version.V1_2) for one in frames]
    assert parse_all(encoded, Version.V1_2) == (frames, "")
    return not error


class _Echo:
    """Stands for the destination model and its subscriptions, since a broker starts too slowly.

    It accepts everything, and delivers each message to all subscribers.
    """

    def __init__(self) -> None:
        self._receivers: list[Receiver] = []
        self.client_id = ""

    async def claim_client_id(self, client_id: str, *_: object) -> None:
        await self._wait()
        self.client_id = client_id

    def connect(self, *_: object) -> _Echo:
        return self

    def send(
        self, message: Message, done: Callable[[None], None], transaction: Hashable = None
    ) -> None:
        for receiver in self._receivers:
            receiver.deliver(message, 1, 0)
        asyncio.get_running_loop().call_soon(done, None)

    async def subscribe(self, options: SubscribeOptions, receiver: Receiver) -> SimpleNamespace:
        self._receivers.append(receiver)
        if options.is_browser:
            receiver.browsed()
        methods = ("wake", "close", "holds", "tag_of", "settle")
        return SimpleNamespace(unacknowledged=1, **dict.fromkeys(methods, self._one))

    def begin(self, _name: Hashable) -> SimpleNamespace:
        return SimpleNamespace(failure=None)

    def _one(self, *_: object, **__: object) -> int:
        return 1

    async def _wait(self, *_: object) -> None:
        await asyncio.sleep(0.001)

    rollback = resume = _one
    create_temporary = remove_durable = remove_shared = commit = flush = close = _wait


async def _anyone(operation: str, context: RequestContext) -> Ticket:
    return Ticket(operation, context)


def check_connection(data: bytes) -> bool:
    """Requires well-formed output, no failure with a bug, and nothing left after the client."""

    async def run(_random: Random) -> bool:
        failures = list[BaseException]()
        callers = SimpleNamespace(auth_mode=AuthMode.DISABLED, connect=_anyone)
        api = SimpleNamespace(callers=callers, destinations=None, work=WorkBudget())
        api.time = ClusterTime(SimClock(), grace_ms=0)
        node = ServerParts(
            config=_CONFIG,
            version="",
            api=cast("Any", api),
            counters=NodeCounters(),
            registry=ConnectionRegistry(),
            cluster_id=str,
            wall_ms=int,
            random_bytes=bytes,
            on_failure=lambda _, error: failures.append(error),
        )
        kind = StompWebSocketServer if data.startswith(b"G") else StompServer
        server = kind(node, Port(connections_max=0))
        server.destinations = cast("Any", _Echo())
        client = cast("Any", StompClient)(server, ("10.0.0.1", 1))
        client.write(data)
        await asyncio.sleep(1.0)
        client.drop()
        await client.socket.connection.closed
        await server.tasks.join()
        assert not failures
        assert not bugs.buffer
        assert (server.budget.receiving.total, server.budget.sending.total) == (0, 0)
        return b"CONNECTED" in client.raw and not server.counted.errors

    bugs, logger = BufferingHandler(1_000_000), logging.getLogger("node.base.rpc.errors")
    logger.addHandler(bugs)
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)  # The fuzzer disables all levels, which would hide the bugs.
    try:
        return bool(run_simulation(run, seed=1))
    finally:
        logging.disable(disabled)
        logger.removeHandler(bugs)


def _frame_seeds() -> list[bytes]:
    scripts = [["\n".join(frame.split()) for frame in one.split(";")] for one in SCRIPTS]
    return ["".join(f"{head}\n\n\0\n" for head in heads).encode() for heads in scripts]


def _connection_seeds() -> list[bytes]:
    seeds = _frame_seeds()
    # A mask of zeros keeps the payload readable for the fuzzer.
    message = b"\x81\xfe%b\0\0\0\0%b" % (len(seeds[0]).to_bytes(2), seeds[0])
    return [*seeds, _HANDSHAKE + b"\x89\x81\0\0\0\0p" + message + b"\x88\x80\0\0\0\0"]


FRAMES = FuzzTarget(check_frames, _frame_seeds, words=_WORDS)
CONNECTION = FuzzTarget(check_connection, _connection_seeds, words=_WORDS)
