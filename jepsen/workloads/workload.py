"""What a workload is: processes that do one operation after the other, and a last look when all is
well again."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random
from typing import Any, ClassVar

import quorumq
from jepsen.clients.log import is_known
from jepsen.clients.replica import read_local_replica
from jepsen.clients.stubs import Stubs
from jepsen.cluster import TestedCluster
from jepsen.recorder import Recorder
from quorumq.security import AclAction

LIBRARY = "library"
STUBS = "stubs"
KAFKA = "confluent-kafka"
_PATIENCE_S = 60.0
_AGAIN_S = 0.2
_READS_AT_ONCE = 5  # They share this process's core, and each has a time limit.


@dataclass(frozen=True)
class WorkloadOptions:
    """`client`: library, stubs or confluent-kafka. `rate`: operations that all processes together
    begin in a second, at most. `seconds`: how long there are faults."""

    client: str = LIBRARY
    rate: float = 1500.0
    partitions: int = 5
    replication_factor: int = 3
    seconds: float = 60.0


class ProcessEnded(Exception):
    """Nobody knows whether an operation of the process was done: it does nothing more."""


class NotDone(ProcessEnded):
    """An operation was certainly not done. The process may go on if its client can."""


class Workload(ABC):
    """`set_up`, then `run` until `stop`, and `finish` when the nemeses are done and all nodes are
    up."""

    # What the clients of a secured run may do with topics. `set_up` runs as root.
    actions: ClassVar[tuple[AclAction, ...]] = ("produce", "consume")
    # The name of its client, if the workload ignores `--client`.
    client: ClassVar[str] = ""
    # Node settings that it needs, unless `--set` overrides them, and settings of its topics.
    node_settings: ClassVar[Mapping[str, object]] = {}
    topic_settings: ClassVar[Mapping[str, Any]] = {}
    # What must be in `achieved` before the first fault. The checkers give no verdict without it,
    # and on a slow machine the faults of a short run may leave no time for it.
    milestones: ClassVar[frozenset[object]] = frozenset()

    def __init__(
        self,
        cluster: TestedCluster,
        recorder: Recorder,
        random: Random,
        options: WorkloadOptions,
    ) -> None:
        self.cluster = cluster
        self.recorder = recorder
        self.random = random
        self.options = replace(options, client=self.client or options.client)
        self.partitions = options.partitions
        self.stopping = False
        self.achieved: set[object] = set()
        for node in cluster.nodes.values():
            node.settings = {**self.node_settings, **node.settings}
        if self.client == KAFKA:
            cluster.serve_kafka()

    @classmethod  # noqa: B027, most have nothing to do
    def install(cls) -> None:
        """Builds its client programs, before the run leaves the machine's network."""

    def close(self) -> None:  # noqa: B027
        """Ends its client programs, however the run has ended."""

    @abstractmethod
    async def set_up(self) -> None:
        """Topics and subscriptions, while nothing is broken."""

    @abstractmethod
    async def run(self) -> None:
        """Until `stop`, and until every operation has its end."""

    async def wait_until_working(self) -> None:
        """Returns when `run` has made enough progress for the first fault to disturb it."""
        while not self.milestones <= self.achieved:  # noqa: ASYNC110
            await asyncio.sleep(_AGAIN_S)

    @abstractmethod
    async def finish(self) -> None:
        """Drain, and read what every replica has."""

    def stop(self) -> None:
        self.stopping = True

    def stubs(self) -> Stubs:
        """That prefer any node, and take another one when it is dead."""
        endpoints = [node.endpoint for node in self.cluster.nodes.values()]
        return Stubs(*self.random.sample(endpoints, len(endpoints)), access=self.cluster.access)

    async def create_topic(self, client: quorumq.Client, name: str) -> None:
        await client.admin.create_topic(
            name,
            partitions=self.partitions,
            replication_factor=self.options.replication_factor,
            **self.topic_settings,
        )

    async def operate[T](
        self, process: int, function: str, value: object, work: Callable[[], Awaitable[T]]
    ) -> T:
        """One operation of a process, written down with what `work` returned. Raises NotDone and
        ProcessEnded."""
        self.recorder.write(process, "invoke", function, value)
        try:
            done = await work()
        except (quorumq.QuorumqError, TimeoutError) as error:
            text = f"{type(error).__name__}: {error}"
            if is_known(error):
                self.recorder.write(process, "fail", function, value, text)
                raise NotDone(text) from error
            self.recorder.write(process, "info", function, value, text)
            raise ProcessEnded(text) from error
        self.recorder.write(process, "ok", function, done)
        return done

    async def keep_going(self, live: Callable[[], Awaitable[None]]) -> None:
        """One life after the other, each with clients of its own, until `stop`."""
        while not self.stopping:
            try:
                await live()
            except ProcessEnded, quorumq.QuorumqError:  # the latter while it connects
                await asyncio.sleep(_AGAIN_S)

    async def share(
        self, operate: Callable[[int], Awaitable[None]], *, processes: int, of: int
    ) -> None:
        """So many processes that have a client in common. Each repeats `operate` at the pace of one
        among `of`. When one of them has to end, all do, behind what they are at. Raises
        ProcessEnded then."""
        ended: list[ProcessEnded] = []

        async def live(process: int) -> None:
            async for _ in self.pace(of):
                if ended:
                    return
                try:
                    await operate(process)
                except ProcessEnded as error:
                    ended.append(error)

        await together(*(live(self.recorder.new_process()) for _ in range(processes)))
        if ended:
            raise ended[0]

    async def pace(self, processes: int) -> AsyncIterator[None]:
        """A turn for one of so many processes whenever its share of the rate allows, until
        `stop`."""
        loop = asyncio.get_running_loop()
        interval_s = processes / self.options.rate
        due = loop.time() + self.random.random() * interval_s
        while not self.stopping:
            if (early_s := due - loop.time()) > 0:
                await asyncio.sleep(early_s)
            due = max(due, loop.time() - interval_s) + interval_s
            yield

    async def end_offsets(self, topic: str) -> dict[int, int]:
        """Returns the end offset of each partition whose leader responds in time."""
        ends: dict[int, int] = {}

        async def look_up(admin: quorumq.Admin, partition: int) -> None:
            with suppress(TimeoutError):
                found = await retry(lambda: admin.list_offsets(topic, {partition: "latest"}))
                ends[partition] = found[partition].offset

        async with await self.cluster.connect() as client:
            await together(*(look_up(client.admin, p) for p in range(self.partitions)))
        return ends

    async def read_replicas(self, topic: str, ends: dict[int, int] | None = None) -> None:
        """Reads every replica from the node that holds it, by default up to the current end.

        The replicas of a partition share one end offset, so that an indeterminate write that
        commits between two reads does not make them differ.
        """
        if ends is None:
            ends = await self.end_offsets(topic)
        unread = iter(await self.replicas_of(topic))

        async def read() -> None:
            for replica in unread:
                await self._read_replica(topic, *replica, ends)

        await together(*(read() for _ in range(_READS_AT_ONCE)))

    async def replicas_of(self, topic: str) -> list[tuple[int, int, int]]:
        """Returns the partition, the node id and the worker of each replica."""
        async with await self.cluster.connect() as client:
            described = await client.admin.describe_topic(topic)
        return [
            (p.partition, r.node_id, r.worker) for p in described.partitions for r in p.replicas
        ]

    async def replica_records(
        self, topic: str, partition: int, node_id: int, worker: int, end: int
    ) -> list[tuple[int, bytes]]:
        """Reads one replica without recording it. Raises TimeoutError."""
        node, access = self.cluster.nodes[node_id], self.cluster.access
        return await retry(
            lambda: read_local_replica(
                node.endpoint_of(worker),
                node.metrics_endpoint,
                topic,
                partition,
                end,
                access=access,
            )
        )

    async def _read_replica(
        self, topic: str, partition: int, node_id: int, worker: int, ends: dict[int, int]
    ) -> None:
        where = {"topic": topic, "partition": partition, "node": node_id}

        async def read() -> object:
            if partition not in ends:
                raise TimeoutError("no leader reported the end of the partition")
            found = await self.replica_records(topic, partition, node_id, worker, ends[partition])
            return {**where, "records": [[offset, int(value)] for offset, value in found]}

        with suppress(ProcessEnded):  # the history says so, and the others say more
            await self.operate(self.recorder.new_process(), "read-replica", where, read)


async def retry[T](read: Callable[[], Awaitable[T]]) -> T:
    """Repeats a read while the cluster recovers. Raises TimeoutError with the last failure."""
    failure = "no response"
    with suppress(TimeoutError):
        async with asyncio.timeout(_PATIENCE_S):
            while True:
                try:
                    return await read()
                except quorumq.QuorumqError as error:
                    failure = str(error)
                await asyncio.sleep(_AGAIN_S)
    raise TimeoutError(failure)


async def together(*processes: Coroutine[Any, Any, None]) -> None:
    """Until all have ended."""
    async with asyncio.TaskGroup() as tasks:
        for process in processes:
            tasks.create_task(process)
