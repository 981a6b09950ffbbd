"""Implements the source `redis://` of mirrors, which it only reads."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager

from node.api.broker import BrokerApi
from node.api.mirrors.sources import MirrorRun
from node.api.mirrors.stream_sink import StreamSink
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.errors import bad_request
from node.protocols.sources.redis.link import Link
from node.protocols.sources.redis.plan import plan_items
from node.protocols.sources.redis.stream import Parts
from node.protocols.sources.redis.watch import SourceWatch
from quorumq.v1 import mirrors_pb2 as pb

_SIZE_OPTION, _RECORD_BYTES_MIN = "record_bytes_max", 1 << 20


class RedisSource:
    """Is the SourceDriver for the streams in one database of a Redis server."""

    def __init__(self, api: BrokerApi) -> None:
        self._api = api

    async def check(self, run: MirrorRun) -> str:
        for name in "namespaces", "include_security", "drain":
            if getattr(run.config, name):
                raise bad_request(f"config.{name}", "does not apply to a Redis source")
        async with self._connected(run) as parts:
            await parts.link.change_mark()
            await parts.link.call("TIME")
            await parts.link.call("SCAN", 0, "COUNT", 1, "TYPE", "stream")
        return ""

    async def plan(self, run: MirrorRun) -> AsyncGenerator[pb.MirrorPlanItem, None]:
        async with self._connected(run) as parts, aclosing(plan_items(parts)) as items:
            async for item in items:
                yield item

    async def copy(self, run: MirrorRun) -> None:
        async with self._connected(run) as parts:
            await SourceWatch(parts).copy()

    async def forget(self, run: MirrorRun) -> None:
        """Does nothing, because the mirror leaves nothing at the source."""

    @asynccontextmanager
    async def _connected(self, run: MirrorRun) -> AsyncIterator[Parts]:
        sink = StreamSink(self._api.mirrors, run, _record_bytes_max(run.config))
        async with aclosing(Link(run)) as link:
            yield Parts(run, link, sink, self._api.work)


def _record_bytes_max(config: pb.MirrorConfig) -> int | None:
    if unknown := sorted(set(config.options) - {_SIZE_OPTION}):
        text = f"a Redis source has no option {unknown[0][:100]!r}, only {_SIZE_OPTION}"
        raise bad_request("config.options", text)
    if (value := config.options.get(_SIZE_OPTION)) is None:
        return None
    if not (
        value.isdecimal() and len(value) < 10 and _RECORD_BYTES_MIN <= int(value) <= BYTES_LIMIT
    ):
        text = f"{_SIZE_OPTION} must be a number from {_RECORD_BYTES_MIN} to {BYTES_LIMIT}"
        raise bad_request("config.options", text)
    return int(value)
