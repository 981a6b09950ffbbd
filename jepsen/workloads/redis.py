"""Adds entries to Redis streams, follows them, and consumes and claims them in a group."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from time import monotonic
from typing import Any

from jepsen.clients.redis import (
    PORT,
    RedisIndeterminate,
    RedisLink,
    RedisRejected,
    entries_of,
    stream_entries_of,
)
from jepsen.cluster import TestedCluster
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.workloads.workload import ProcessEnded, Workload, WorkloadOptions, together

STREAMS = ("redis-a", "redis-b", "redis-c")
GROUP = "workers"
WRITERS, CONSUMERS, CONTENDERS = 2, 2, 3  # for each stream
BATCH_MAX, READ_COUNT, DRAIN_COUNT = 8, 50, 1_000
ADD_SHARE, READ_SHARE, CLAIM_SHARE = 0.15, 0.15, 0.05  # of the rate; a read is one of three
ATOMIC = 0.2  # of the pipelines
ABANDONED = 0.1  # of the deliveries
KEPT = 0.5  # of the claimed entries, which a later claim must not win again
LIFE_S = (2.0, 10.0)  # of a connection
BLOCK_MS, RETRY_S, DRAIN_S = 200, 0.1, 120.0
# An abandoned entry is made to look idle for ten days, and a claim requires five. No pause or
# clock fault lasts that long, so each such entry can be won once, however slow the machine is.
ABANDONED_IDLE_MS, CLAIM_IDLE_MS = 10 * 86_400_000, 5 * 86_400_000

Life = Callable[[int, RedisLink], Awaitable[None]]


class RedisWorkload(Workload):
    """Each connection is a process and a consumer. It goes to a random node, over RESP2 or RESP3.
    No value is sent twice."""

    actions = ("admin",)  # The clients create their streams and groups.
    client = "redis-py"
    milestones = frozenset({"redis-add", "redis-ack", "a won claim"})

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._values = count()
        self._followed = dict.fromkeys(STREAMS, "0-0")
        self._abandoned: dict[str, list[str]] = {stream: [] for stream in STREAMS}
        self._delivered: dict[str, deque[str]] = {s: deque(maxlen=READ_COUNT) for s in STREAMS}
        for node_id, node in cluster.nodes.items():
            node.settings["redis_listen"] = f"{address_of(node_id)}:{PORT}"

    async def set_up(self) -> None:
        async with asyncio.timeout(DRAIN_S):
            await together(*(self._until_done(partial(_create, stream)) for stream in STREAMS))

    async def run(self) -> None:
        roles = [*[self._add] * WRITERS, *[self._consume] * CONSUMERS, self._follow]
        lives = [partial(role, stream) for role in roles for stream in STREAMS]
        contests = [self._hold_contests(stream) for stream in STREAMS]
        await together(*map(self._reconnecting, lives), *contests)

    async def finish(self) -> None:
        async def drain() -> list[int]:
            async with asyncio.timeout(DRAIN_S):
                await together(*(self._until_done(partial(self._drain, s)) for s in STREAMS))
            return []

        with suppress(ProcessEnded):  # The history records it.
            await self.operate(self.recorder.new_process(), "drain", None, drain)

    @asynccontextmanager
    async def _link(self) -> AsyncIterator[RedisLink]:
        host = address_of(self.random.choice(list(self.cluster.nodes)))
        link = RedisLink(host, self.cluster.access, version=self.random.choice((2, 3)))
        try:
            await link.call("PING")
            yield link
        finally:
            await link.close()

    async def _attempt(self, live: Life) -> bool:
        try:
            async with self._link() as link:
                await live(self.recorder.new_process(), link)
        except RedisIndeterminate, RedisRejected:
            await asyncio.sleep(RETRY_S)
            return False
        return True

    async def _until_done(self, live: Life) -> None:
        while not await self._attempt(live):
            pass

    async def _reconnecting(self, live: Life) -> None:
        while not self.stopping:
            await self._attempt(live)

    async def _turns(self, processes: float) -> AsyncIterator[None]:
        """Paces the life of one connection."""
        ends_at = monotonic() + self.random.uniform(*LIFE_S)
        async for _ in self.pace(round(processes * len(STREAMS))):
            if monotonic() > ends_at:
                return
            yield

    @contextmanager
    def _operation(self, process: int, function: str, **asked: Any) -> Iterator[dict[str, Any]]:
        """Records the block as an operation. The block may add its results to the value."""
        self.recorder.write(process, "invoke", function, asked)
        try:
            yield asked
        except (RedisIndeterminate, RedisRejected) as error:
            kind = "fail" if isinstance(error, RedisRejected) else "info"
            self.recorder.write(process, kind, function, asked, str(error))
            raise
        self.recorder.write(process, "ok", function, asked)
        self.achieved.add(function)

    async def _add(self, stream: str, process: int, link: RedisLink) -> None:
        async for _ in self._turns(WRITERS / ADD_SHARE):
            values = [next(self._values) for _ in range(self.random.randint(1, BATCH_MAX))]
            is_atomic = self.random.random() < ATOMIC
            asked = {"stream": stream, "values": values, "atomic": is_atomic}
            with self._operation(process, "redis-add", **asked) as op:
                commands = [("XADD", stream, "*", "n", value) for value in values]
                op["ids"] = await link.pipeline(commands, is_atomic=is_atomic)

    async def _follow(self, stream: str, process: int, link: RedisLink) -> None:
        """Reads the newest entries, and the pending list where it has just changed."""
        async for _ in self._turns(3 / READ_SHARE):
            if entries := await self._read(stream, process, link, self._followed[stream]):
                self._followed[stream] = entries[-1][0]
            with self._operation(process, "redis-pending", stream=stream) as op:
                start = next(iter(self._delivered[stream]), "-")
                rows = await link.call("XPENDING", stream, GROUP, start, "+", READ_COUNT)
                op["ids"] = [row[0] for row in rows]

    async def _read(
        self, stream: str, process: int, link: RedisLink, after: str
    ) -> list[tuple[str, int]]:
        with self._operation(process, "redis-read", stream=stream, after=after) as op:
            reply = await link.call("XREAD", "COUNT", DRAIN_COUNT, "STREAMS", stream, after)
            entries = op["entries"] = stream_entries_of(reply)
            op["is_complete"] = len(entries) < DRAIN_COUNT
        return entries

    async def _consume(self, stream: str, process: int, link: RedisLink) -> None:
        async for _ in self._turns(3 * CONSUMERS / READ_SHARE):
            ids = await self._deliver(stream, process, link, "COUNT", READ_COUNT, "BLOCK", BLOCK_MS)
            self._delivered[stream].extend(ids)
            abandoned = [entry_id for entry_id in ids if self.random.random() < ABANDONED]
            await self._acknowledge(stream, process, link, [i for i in ids if i not in abandoned])
            if abandoned:
                with self._operation(process, "redis-abandon", stream=stream, ids=abandoned):
                    aging = ("IDLE", ABANDONED_IDLE_MS, "JUSTID")
                    await link.call("XCLAIM", stream, GROUP, f"c{process}", 0, *abandoned, *aging)
                self._abandoned[stream] += abandoned

    async def _deliver(
        self, stream: str, process: int, link: RedisLink, *options: str | int
    ) -> list[str]:
        with self._operation(process, "redis-deliver", stream=stream) as op:
            group = ("GROUP", GROUP, f"c{process}")
            reply = await link.call("XREADGROUP", *group, *options, "STREAMS", stream, ">")
            entries = op["entries"] = stream_entries_of(reply)
        return [entry_id for entry_id, _ in entries]

    async def _acknowledge(
        self, stream: str, process: int, link: RedisLink, ids: list[str]
    ) -> None:
        if ids:
            with self._operation(process, "redis-ack", stream=stream, ids=ids) as op:
                is_atomic = self.random.random() < ATOMIC
                command = ("XACK", stream, GROUP, *ids)
                (op["count"],) = await link.pipeline([command], is_atomic=is_atomic)

    async def _hold_contests(self, stream: str) -> None:
        """Lets several new connections claim the same entries at once. Some of these were already
        won, perhaps under another leader."""
        abandoned, contested = self._abandoned[stream], 0
        async for _ in self.pace(round(CONTENDERS * len(STREAMS) / CLAIM_SHARE)):
            ids = abandoned[max(0, contested - READ_COUNT) :]
            contested = len(abandoned)
            if ids:
                contend = partial(self._contend, stream, ids)
                await asyncio.gather(*(self._attempt(contend) for _ in range(CONTENDERS)))

    async def _contend(self, stream: str, ids: list[str], process: int, link: RedisLink) -> None:
        claim = (stream, GROUP, f"c{process}", CLAIM_IDLE_MS)
        with self._operation(process, "redis-claim", stream=stream) as op:
            if self.random.random() < 0.5:
                reply = await link.call("XCLAIM", *claim, *ids)
            else:
                reply = (await link.call("XAUTOCLAIM", *claim, ids[0]))[1]
            won = op["entries"] = entries_of(reply)
        if won:
            self.achieved.add("a won claim")
        done = [entry_id for entry_id, _ in won if self.random.random() >= KEPT]
        await self._acknowledge(stream, process, link, done)

    async def _drain(self, stream: str, process: int, link: RedisLink) -> None:
        """Reads the whole stream, and then acknowledges all that the group still offers."""
        stored: list[tuple[str, int]] = []
        with self._operation(process, "redis-scan", stream=stream) as op:
            start = "-"
            while page := await link.call("XRANGE", stream, start, "+", "COUNT", DRAIN_COUNT):
                stored += entries_of(page)
                start = f"({stored[-1][0]}"
            op["entries"] = stored
        while ids := await self._deliver(stream, process, link, "COUNT", DRAIN_COUNT):
            await self._acknowledge(stream, process, link, ids)
        while True:
            with self._operation(process, "redis-sweep", stream=stream) as op:
                claim = (stream, GROUP, f"c{process}", 0, "0-0", "COUNT", DRAIN_COUNT)
                swept = op["entries"] = entries_of((await link.call("XAUTOCLAIM", *claim))[1])
            if not swept:
                return
            await self._acknowledge(stream, process, link, [entry_id for entry_id, _ in swept])


async def _create(stream: str, _process: int, link: RedisLink) -> None:
    try:
        await link.call("XGROUP", "CREATE", stream, GROUP, "0", "MKSTREAM")
    except RedisRejected as error:
        if "BUSYGROUP" not in str(error):  # An earlier attempt may have succeeded.
            raise
