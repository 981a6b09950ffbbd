"""Creates, uses, moves, expires, deletes and recreates the same Redis keys and AMQP queues."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from itertools import count
from random import Random
from time import monotonic
from typing import Any

import quorumq
from jepsen.clients import amqp, redis
from jepsen.cluster import TestedCluster
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.security import USER
from jepsen.workloads.workload import Workload, WorkloadOptions, together

OWNERS = 3  # for each protocol
ADDS_MAX = 10  # in one generation
STEP_SHARE = 0.1  # of the rate
MOVED, EXPIRING = 0.2, 0.3  # of the generations
# In these generations, the first XADD creates a stream, or a queue has limits that it never
# reaches. Either is stored without being loaded.
VARIED = 0.5
DISTANT_LIMITS = {"x-expires": 3_600_000, "x-max-length": 1_000, "x-overflow": "reject-publish"}
RECONNECTING = 0.15  # of the steps
EXPIRIES_MS = (1_000, 1_000, 6_000)
RETRY_S = 0.2
# A message that a killed node held returns only when its session expires.
EMPTY_S, PATIENCE_S = 45.0, 120.0

_REJECTED = (redis.RedisRejected, amqp.AmqpRejected)
_FAILED = (*_REJECTED, redis.RedisIndeterminate, amqp.AmqpIndeterminate)
_FAILED_OR_NATIVE = (*_FAILED, quorumq.QuorumqError, TimeoutError)


class ReuseWorkload(Workload):
    """Each name has one owner, which takes it through one *generation* after another."""

    actions = ("admin",)
    client = "redis-py and pika"

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self.numbers = count()
        for node_id, node in cluster.nodes.items():
            node.settings["redis_listen"] = f"{address_of(node_id)}:{redis.PORT}"
            node.settings["amqp_listen"] = f"{address_of(node_id)}:{amqp.PORT}"

    async def set_up(self) -> None:
        """Nemeses that choose a topic need one that stays."""
        async with await self.cluster.connect() as client:
            await client.admin.create_topic("reuse")

    async def run(self) -> None:
        async with await self.cluster.connect() as client:
            kinds = [_RedisOwner, _AmqpOwner] * OWNERS
            await together(*(kind(self, client.admin).run() for kind in kinds))

    async def finish(self) -> None:
        """Every generation has ended with a read."""


class _Owner(ABC):
    """Holds at most one connection, which is a process."""

    protocol: str

    def __init__(self, workload: ReuseWorkload, admin: quorumq.Admin) -> None:
        self.cluster, self.random = workload.cluster, workload.random
        self.name = ""
        self.expiry_ms = 0
        self.confirmed: set[int] = set()
        self._workload = workload
        self._admin = admin
        self._generation = 0
        self._process: int | None = None
        self._connection = AsyncExitStack()
        self._turns = workload.pace(round(2 * OWNERS / STEP_SHARE))

    async def run(self) -> None:
        async with self._connection:
            while not self._workload.stopping:
                self.name, self._generation = self._new_name(), 0
                # A request without an answer may still delete or change a later generation.
                while await self._live() and not self._workload.stopping:
                    self._generation += 1

    def _new_name(self) -> str:
        return f"reuse-{self.protocol}-{next(self._workload.numbers)}"

    async def _live(self) -> bool:
        """Runs one generation. Returns whether the name can be used again."""
        random = self.random
        self.confirmed = set()
        self.expiry_ms = random.choice(EXPIRIES_MS) if random.random() < EXPIRING else 0
        # A move needs a topic, which an XADD without an answer may not have created.
        is_moved = random.random() < MOVED
        is_varied = not is_moved and random.random() < VARIED
        if not await self._step("create", self.create, is_varied=is_varied):
            return False
        async with asyncio.TaskGroup() as tasks:
            moving = tasks.create_task(self._move()) if is_moved else None
            for _ in range(random.randint(1, ADDS_MAX)):
                await self._step("add", self._add, value=next(self._workload.numbers))
        is_certain = moving is None or moving.result()
        deadline = monotonic() + PATIENCE_S
        while not await self._step("read", self.read) and not self.expiry_ms:
            if monotonic() > deadline:
                return False
        if self.expiry_ms:
            is_certain &= await self._step("expire", self._expire)
        return await self._step("delete", self.delete) and is_certain

    async def _step(
        self, function: str, work: Callable[[Any], Awaitable[None]], **more: int
    ) -> bool:
        await anext(self._turns, None)
        if self._process is None or self.random.random() < RECONNECTING:
            self._process = await self._reconnect()
        if await self._record(self._process, function, work, **more):
            return True
        self._process = None
        return False

    async def _record(
        self, process: int, function: str, work: Callable[[Any], Awaitable[None]], **more: int
    ) -> bool:
        """`work` may add its results to the value."""
        write, function = self._workload.recorder.write, f"reuse-{function}"
        value = {"name": self.name, "generation": self._generation, "expiry_ms": self.expiry_ms}
        value |= more
        write(process, "invoke", function, value)
        try:
            await work(value)
        except _FAILED_OR_NATIVE as error:
            kind = "fail" if isinstance(error, _REJECTED) else "info"
            write(process, kind, function, value, f"{type(error).__name__}: {error}")
            return False
        write(process, "ok", function, value)
        return True

    async def _reconnect(self) -> int:
        """A node that is cut off may still serve a deleted topic, unless it has just changed the
        catalog itself."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                await self._connection.aclose()
                with suppress(*_FAILED):
                    await self.connect(self._connection, scratch=self._new_name())
                    return self._workload.recorder.new_process()
                await asyncio.sleep(RETRY_S)

    async def _add(self, op: dict[str, Any]) -> None:
        await self.send(op["value"])
        self.confirmed.add(op["value"])

    async def _move(self) -> bool:
        async def alter(_op: object) -> None:
            await self._admin.alter_topic(self.name, **change)

        grows = self.protocol == "amqp" and not self.expiry_ms and self.random.random() < 0.5
        change: dict[str, Any] = {"partitions": 2} if grows else {"placement": "dedicated"}
        await asyncio.sleep(self.random.uniform(0.0, 0.2))
        return await self._record(self._workload.recorder.new_process(), "move", alter)

    async def _expire(self, _op: object) -> None:
        """Watches a listing, because any request to the topic would load or renew it."""

        async def ids() -> set[str]:
            topics = await self._admin.list_topics(prefix=self.name)
            return {one.topic_id for one in topics if one.name == f"default/{self.name}"}

        expiring = await ids()
        await self.begin_expiry()
        async with asyncio.timeout(PATIENCE_S):
            while expiring & await ids():  # noqa: ASYNC110
                await asyncio.sleep(RETRY_S)

    @abstractmethod
    async def connect(self, stack: AsyncExitStack, scratch: str) -> None:
        """Connects to a random node, and creates and deletes a name through it."""

    @abstractmethod
    async def create(self, op: dict[str, Any]) -> None: ...

    @abstractmethod
    async def send(self, value: int) -> None: ...

    @abstractmethod
    async def read(self, op: dict[str, Any]) -> None:
        """Adds `values`, and `is_complete` if they must include all that were confirmed."""

    @abstractmethod
    async def begin_expiry(self) -> None: ...

    @abstractmethod
    async def delete(self, op: dict[str, Any]) -> None: ...


class _RedisOwner(_Owner):
    protocol = "redis"
    _link: redis.RedisLink

    async def connect(self, stack: AsyncExitStack, scratch: str) -> None:
        host = address_of(self.random.choice(list(self.cluster.nodes)))
        self._link = redis.RedisLink(host, self.cluster.access, version=2)
        stack.push_async_callback(self._link.close)
        await self._link.pipeline([("XADD", scratch, "*", "n", 0), ("DEL", scratch)])

    async def create(self, op: dict[str, Any]) -> None:
        if op["is_varied"]:
            return
        await self._link.call("XGROUP", "CREATE", self.name, "group", "0", "MKSTREAM")

    async def send(self, value: int) -> None:
        await self._link.call("XADD", self.name, "*", "n", value)

    async def read(self, op: dict[str, Any]) -> None:
        entries = redis.entries_of(await self._link.call("XRANGE", self.name, "-", "+"))
        op.update(values=[value for _, value in entries], is_complete=True)

    async def begin_expiry(self) -> None:
        await self._link.call("PEXPIRE", self.name, self.expiry_ms)

    async def delete(self, op: dict[str, Any]) -> None:
        await self._link.call("DEL", self.name)


class _AmqpOwner(_Owner):
    protocol = "amqp"
    _link: amqp.AmqpLink

    async def connect(self, stack: AsyncExitStack, scratch: str) -> None:
        hosts, access = map(address_of, self.cluster.nodes), self.cluster.access
        login = ("guest", "guest") if access.token is None else (USER, access.token)
        listeners = amqp.AmqpListeners(hosts, self.random, login=login, tls=access.http_context)
        self._link = await stack.enter_async_context(listeners.link())
        await self._link.enable_confirms()
        await self._link.call("queue_declare", scratch, durable=True)
        await self._link.call("queue_delete", scratch)

    async def create(self, op: dict[str, Any]) -> None:
        arguments = dict(DISTANT_LIMITS) if op["is_varied"] else {}
        if self.expiry_ms:
            arguments["x-expires"] = self.expiry_ms
        await self._link.call("queue_declare", self.name, durable=True, arguments=arguments)

    async def send(self, value: int) -> None:
        tag = self._link.publish("", self.name, b"%d" % value)
        if not [one async for one in self._link.confirmations([tag])]:
            raise amqp.AmqpIndeterminate("basic.nack")

    async def read(self, op: dict[str, Any]) -> None:
        """Settles nothing, so that another connection can begin again. A queue that expires may
        do so at any time."""
        values: list[int] = []
        tags, deadline = [], monotonic() + (0 if self.expiry_ms else EMPTY_S)
        while True:
            if got := await self._link.get(self.name):
                values += (int(one.body) if one.body.isdigit() else -1 for one in got)
                tags += [one.tag for one in got]
            elif self.confirmed.issubset(values) or monotonic() > deadline:
                break
            else:
                await asyncio.sleep(RETRY_S)
        op.update(values=values, is_complete=not self.expiry_ms)
        if tags:  # A queue with unsettled messages would not expire.
            self._link.send("basic_nack", tags[-1], multiple=True, requeue=True)

    async def begin_expiry(self) -> None:
        """The declaration has begun it."""

    async def delete(self, op: dict[str, Any]) -> None:
        await self._link.call("queue_delete", self.name)
