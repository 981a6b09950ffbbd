"""Fuzzes the Redis request path: the parser, and a connection with all command handlers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import nullcontext
from logging.handlers import BufferingHandler
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from cluster.calls import PeerCalls
from cluster.load import LoadMeter
from cluster.tasks import TaskGroup
from node.api.access.ticket import Ticket
from node.api.auth.options import AuthMode
from node.api.auth.quotas import PrincipalQuotas
from node.api.channels import ChannelApi
from node.api.context import RequestContext
from node.base.config import NodeConfig
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.log.produce.flow_control import PublishWindow
from node.messaging.live.counts import SubscriptionCounts
from node.messaging.live.service import LiveFanOut
from node.protocols.connection.listener import Port
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.connection.server import ServerParts
from node.protocols.redis.parser import CommandParser, ProtocolError
from node.protocols.redis.server import COMMANDS, RedisServer
from node.store.metadata.catalog import TopicCatalog
from tests.fuzz.target import FuzzTarget
from tests.simulation.loop import run_simulation
from tests.simulation.redis.harness import WireClient, encode_command

# Each script is valid on an empty node.
SCRIPTS = (
    "HELLO 3 SETNAME a; CLIENT SETINFO LIB-NAME b; CLIENT LIST; SELECT 1; PING x; RESET; TIME",
    "INFO; CONFIG GET m*[a-z]?; COMMAND INFO xadd; COMMAND GETKEYS XREAD STREAMS a 0; WAIT 1 0",
    "EXISTS a b#1; TYPE a; KEYS [^a]*; SCAN 0 MATCH * COUNT 5; DEL c; DBSIZE; WAITAOF 1 1 0",
    "MULTI; XADD a NOMKSTREAM MAXLEN ~ 5 LIMIT 9 1-* f v; XACK a g 1-1; XLEN a; EXEC",
    "XRANGE a (1-1 + COUNT 2; XREAD COUNT 1 BLOCK 5 STREAMS a b $ 0; XTRIM a MINID = 4 ACKED",
    "XDEL a 1 2; XDEL a 3; XDELEX a DELREF IDS 1 1-1; XACK a g 1; XACK a g 2; QUIT",
    "HELLO 3; SUBSCRIBE a b; PSUBSCRIBE [a-c]*; PUBLISH a 1; PUBSUB NUMSUB a; UNSUBSCRIBE; RESET",
    "SSUBSCRIBE a; SUNSUBSCRIBE a; MULTI; SPUBLISH a 1; PUBSUB CHANNELS *; SUBSCRIBE a; EXEC",
)
_WORDS = (
    *COMMANDS,
    *(b"\r\n", b"*-1\r\n", b"$-1\r\n", b"*2147483647\r\n", b"$33554433\r\n", b'"\\x41"', b"'"),
    *(b"18446744073709551615", b"9223372036854775807", b"GROUP", b"IDLE", b"IDMP", b"CLAIM"),
)
_CONFIG = NodeConfig(node_id=1, data_dir=Path("unused"))


def parse_all(pieces: list[bytes]) -> tuple[list[list[bytes]], str]:
    """Returns the commands, and the error that ended them."""
    parser, commands = CommandParser(), list[list[bytes]]()
    try:
        for piece in pieces:
            parser.feed(piece)
            while parser.parse(is_trusted=True) or parser.has_used_turn:
                parser.begin_turn()
                commands += parser.ready
                parser.ready.clear()
    except ProtocolError as error:
        return commands, str(error)
    return commands, ""


def check_parser(data: bytes) -> bool:
    """Requires the same result from both paths of the parser, whatever the read boundaries."""
    commands, error = parse_all([data])
    assert parse_all([data[at : at + 3] for at in range(0, len(data), 3)]) == (commands, error)
    assert parse_all([encode_command(*command) for command in commands]) == (commands, "")
    return not error


class _NoStreams:
    """Stands for the API of a broker in which no stream exists or can be created."""

    def __getattr__(self, _name: str) -> Any:
        async def refuse(*_: object, **__: object) -> None:
            raise RequestRefused("TOPIC_NOT_FOUND", "there is no such topic")

        return refuse

    async def _nothing(self, *_: object) -> list[object]:
        return []

    async def find(self, names: list[str], _context: object) -> list[None]:
        return [None] * len(names)

    def partitions(self, *_: object) -> int:
        return 0

    def deleted_at_once(self, _topic: str) -> int:
        return 100

    def active_nodes(self, *_: object) -> list[object]:
        return []

    async def topics(self, *_: object) -> AsyncIterator[object]:
        for rows in await self._nothing():
            yield rows

    def resume(self, *_: object) -> str:
        return ""

    def watching(self, _names: object) -> nullcontext[asyncio.Event]:
        return nullcontext(asyncio.Event())

    join = catch_up = admit_listing = await_removals = _nothing
    uncounted, random_start = partitions, resume


async def _anyone(operation: str, context: RequestContext) -> Ticket:
    return Ticket(operation, context)


def _channels(work: WorkBudget, tasks: TaskGroup) -> ChannelApi:
    """Returns the real channels of a node that is alone, and has no authentication."""

    async def authorize(*_: object) -> None:
        pass

    calls = PeerCalls(1, cast("Any", None))
    catalog = SimpleNamespace(member=bool)
    cluster: Any = SimpleNamespace(node_id=1, peers=[], is_alive=bool, calls=calls, catalog=catalog)
    cluster.load = LoadMeter(busy_s=float)
    admission: Any = SimpleNamespace(
        quotas=PrincipalQuotas(TopicCatalog(), NodeCounters()), authorize=authorize
    )
    live = LiveFanOut(cluster, work, NodeCounters(), tasks)
    return ChannelApi(live, SubscriptionCounts(cluster, live, work), admission, work)


def _unlimited_window(_client: object) -> PublishWindow:
    """Needs no flow control, because no entry is ever stored."""
    return PublishWindow(cast("Any", None), int)


def check_connection(data: bytes) -> bool:
    """Requires that no handler fails with a bug, and that nothing is left after the client."""

    async def run(_random: Random) -> bool:
        failures, streams = list[BaseException](), _NoStreams()
        api = SimpleNamespace(
            callers=SimpleNamespace(auth_mode=AuthMode.DISABLED, connect=_anyone),
            admin=SimpleNamespace(stream_keys=streams, topology=streams),
            publisher=SimpleNamespace(new_window=_unlimited_window),
            stream_entries=streams,
            stream_groups=streams,
            wall_ms=int,
            work=(work := WorkBudget()),
            channels=_channels(work, TaskGroup("live")),
        )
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
        server = RedisServer(node, Port(connections_max=0))
        client = cast("Any", WireClient)(server, ("10.0.0.1", 1))
        client.write(data)
        await asyncio.sleep(1.0)
        client.close()
        await client.socket.connection.closed
        await server.tasks.join()
        assert not failures
        assert not bugs.buffer
        assert not api.channels._live.counters.live_subscriptions_now
        assert (server.budget.receiving.total, server.budget.sending.total) == (0, 0)
        return not server.counted.errors

    bugs, logger = BufferingHandler(1_000_000), logging.getLogger("node.base.rpc.errors")
    logger.addHandler(bugs)
    try:
        return bool(run_simulation(run, seed=1))
    finally:
        logger.removeHandler(bugs)


def _seeds() -> list[bytes]:
    scripts = [[line.split() for line in script.split(";")] for script in SCRIPTS]
    return [
        *(b"".join(encode_command(*command) for command in script) for script in scripts),
        encode_command("ECHO", b"\r\n$1\r\n") + b"\r\n*0\r\nECHO \"a\\x41\\n\"\r\nECHO 'b\\''\n",
    ]


PARSER = FuzzTarget(check_parser, _seeds, words=_WORDS)
CONNECTION = FuzzTarget(check_connection, _seeds, words=_WORDS)
