"""Runs the handlers of Redis commands on a node of a simulated cluster, without a connection."""

from __future__ import annotations

import io
from contextlib import nullcontext, suppress
from typing import Any

from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.protocols.redis import entry_adding
from node.protocols.redis.handlers import CommandError, Encoded, EncodedParts, NullArray, Pairs
from node.protocols.redis.server import COMMANDS
from node.store.metadata.partition_router import full_name
from node.store.replica.local import LocalReplica
from quorumq.v1 import admin_pb2
from tests.simulation.cluster import SimCluster


class Caller:
    """Implements `handlers.Session`. A key is a topic's name, and `#` precedes a partition."""

    may_block, has_room = True, False
    waiting = nullcontext

    def __init__(self, cluster: SimCluster, node_id: int = 1) -> None:
        self.api = cluster.nodes[node_id].services.api
        self.writers: dict[bytes, Any] = {}

    def new_context(self) -> RequestContext:
        return RequestContext()

    def stream(self, key: bytes) -> tuple[str, int]:
        topic, _, partition = key.decode().partition("#")
        return full_name(topic), int(partition or 0)

    def possible_topics(self, key: bytes) -> list[str]:
        return [self.stream(key)[0]]

    async def await_room(self) -> None:
        self.has_room = True

    async def release_room(self) -> None:
        self.has_room = False

    async def create_stream(self, key: bytes) -> None:
        with suppress(RequestRefused):
            request = admin_pb2.CreateTopicRequest(name=key.decode())
            request.config.placement = admin_pb2.PLACEMENT_SHARED
            await self.api.admin.create_topic(request, self.new_context())

    async def __call__(self, line: str, *more: bytes) -> Any:
        """Returns the reply as plain values, and an error as its text. Raises RequestRefused."""
        name, *words = line.split()
        args, command = [*map(str.encode, words), *more], COMMANDS[name.upper().encode()]
        try:
            return plain(
                await command.subcommands.get(args[0].lower(), command).handler(self, args)
            )
        except CommandError as error:
            return str(error)

    async def pipeline(self, lines: list[str]) -> list[Any]:
        """Overlaps XADDs as a connection does."""
        futures = []
        for args in map(arguments, lines):
            future = entry_adding.start_xadd(self, args)
            futures.append(future or await entry_adding.queue_xadd(self, args))
        return [plain(await future) for future in futures]

    async def multi(self, lines: list[str]) -> list[Any]:
        return plain(await entry_adding.add_atomically(self, list(map(arguments, lines))))

    async def ids(self, key: str) -> list[bytes]:
        return [entry_id for entry_id, _ in await self(f"XRANGE {key} - +")]


def arguments(line: str) -> list[bytes]:
    return line.encode().split()[1:]


def plain(reply: Any) -> Any:
    match reply:
        case RequestRefused():
            raise reply
        case Encoded():
            return _decoded(io.BytesIO(reply))
        case EncodedParts():
            return _decoded(io.BytesIO(b"".join(reply)))
        case CommandError():
            return str(reply)
        case NullArray():
            return None
        case Pairs():
            return {key: plain(value) for key, value in reply.pairs}
        case dict():
            return {key: plain(value) for key, value in reply.items()}
        case list():
            return list(map(plain, reply))
    return reply


def _decoded(data: io.BytesIO) -> Any:
    kind, line = data.read(1), data.readline()[:-2]
    if kind == b"*":
        return [_decoded(data) for _ in range(int(line))]
    if kind == b":":
        return int(line)
    return data.read(int(line) + 2)[:-2] if kind == b"$" else line


def numbers(entry_id: bytes) -> tuple[int, ...]:
    return tuple(map(int, entry_id.split(b"-")))


def assert_rising(ids: list[bytes]) -> None:
    assert list(map(numbers, ids)) == sorted(set(map(numbers, ids)))


def group_of(cluster: SimCluster, topic: str) -> int:
    return cluster.brokers()[0].controller.catalog.topic_by_name(f"default/{topic}").group_ids[0]


def leading(cluster: SimCluster, topic: str) -> tuple[int, LocalReplica]:
    """Returns the node that leads the first partition, and its replica."""
    local = cluster.leader(group_id := group_of(cluster, topic))
    nodes = (n for n, node in cluster.nodes.items() if node.is_up)
    return next(n for n in nodes if cluster.nodes[n].broker.replicas.get(group_id) is local), local
