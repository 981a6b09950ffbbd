"""The status of a client, for readiness probes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from quorumq.connection import METADATA_TIMEOUT_S, Connection, NodeConnection
from quorumq.consumer import Consumer
from quorumq.errors import Closed, QuorumqError, Unavailable
from quorumq.outage import TOLERATED_S, most_telling

CHECK_INTERVAL_S = 2.0
_ROUND_PAUSE_S = 1.0  # after every node has failed a check
_WATCH_INTERVAL_S = 0.1


@dataclass(frozen=True, slots=True)
class ConsumerStatus:
    """The state of one consumer in a `Status`.

    Attributes:
        ready: Whether its session is open. It is false after a permanent failure, and after 5
            seconds without a connection or without any leader.
        error: Why it is not ready. It is None while the consumer is only starting.
    """

    topic: str
    subscription: str
    ready: bool
    error: QuorumqError | None


@dataclass(frozen=True, slots=True)
class Status:
    """Whether a client can work; see `Client.status`.

    Attributes:
        error: Why the cluster cannot be used, or None.
        consumers: A `ConsumerStatus` for each consumer that is not closed.
    """

    error: QuorumqError | None
    consumers: tuple[ConsumerStatus, ...] = ()

    @property
    def ready(self) -> bool:
        """Whether there is no error, and all consumers are ready."""
        return self.error is None and all(consumer.ready for consumer in self.consumers)


class StatusChecks:
    """Checks the cluster in the background, from the first request for the status on."""

    def __init__(self, connection: Connection, consumers: Callable[[], Sequence[Consumer]]) -> None:
        self._connection = connection
        self._consumers = consumers
        self._checks: asyncio.Task[None] | None = None
        self._has_result = asyncio.Event()
        self._error: QuorumqError | None = None
        self._last_accepting: NodeConnection | None = None

    async def status(self) -> Status:
        connection = self._connection
        if not connection.closed:
            if self._checks is None:
                self._checks = connection.tasks.start(self._keep_checking(), name="status")
                self._checks.add_done_callback(lambda _: self._has_result.set())
            await self._has_result.wait()
        if connection.closed:
            return Status(connection.inherited or Closed("the client is closed"))
        return Status(self._error, tuple(map(_status_of, self._consumers())))

    async def watch(self) -> AsyncIterator[Status]:
        """Polls, because outages begin to count by the mere passing of time."""
        reported = None
        while True:
            status = await self.status()
            if (summary := _summary(status)) != reported:
                reported = summary
                yield status
            if isinstance(status.error, Closed):
                return
            await asyncio.sleep(_WATCH_INTERVAL_S)

    async def _keep_checking(self) -> None:
        while True:
            self._error = await self._check_cluster()
            self._has_result.set()
            for consumer in self._consumers():
                if consumer._link.outage.may_lack_leaders:
                    await self._check_leaders(consumer)
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _check_cluster(self) -> QuorumqError | None:
        """Asks the nodes in turn, because one that knows no leader may merely be cut off."""

        def likeliest_first(node: NodeConnection) -> tuple[int, bool]:
            return node.failures, node is not self._last_accepting

        errors: dict[str, QuorumqError] = {}  # by endpoint
        with suppress(TimeoutError):
            async with asyncio.timeout(TOLERATED_S):
                while True:
                    for node in sorted(self._connection.nodes, key=likeliest_first):
                        if (error := await self._check_node(node)) is None:
                            self._last_accepting = node
                            return None
                        errors[node.endpoint] = error
                    await asyncio.sleep(_ROUND_PAUSE_S)
        return most_telling(errors.values())

    async def _check_node(self, node: NodeConnection) -> QuorumqError | None:
        try:
            response = await self._connection.metadata_of(node)
        except QuorumqError as error:
            return error
        if response.HasField("controller"):
            return None
        return Unavailable(f"{node.endpoint} knows no leader", reason="NO_LEADER")

    async def _check_leaders(self, consumer: Consumer) -> None:
        with suppress(QuorumqError):  # The next check asks again.
            told = await self._connection.metadata([consumer.topic], timeout_s=METADATA_TIMEOUT_S)
            partitions = (partition for topic in told.topics for partition in topic.partitions)
            has_any = any(partition.HasField("leader") for partition in partitions)
            consumer._link.outage.note_leaders(has_any=has_any)


def _status_of(consumer: Consumer) -> ConsumerStatus:
    error = consumer.failure or consumer._link.outage.error
    is_ready = consumer._link.is_open and error is None
    return ConsumerStatus(consumer.topic, consumer.subscription, is_ready, error)


def _summary(status: Status) -> list[tuple[bool, str | None]]:
    """Returns the parts whose change is reported to a watcher."""
    parts: list[Status | ConsumerStatus] = [status, *status.consumers]
    return [(part.ready, None if part.error is None else part.error.reason) for part in parts]
