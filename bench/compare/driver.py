"""The operations that the workloads need from a broker and its client library."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol, runtime_checkable

from bench.usage import CpuMeter

NODES = 3


class ConfirmedPublisher(Protocol):
    """Publishes records that the broker confirms once they are replicated."""

    def send(self, body: bytes, count: int) -> None:
        """Calls the client library once for each of `count` records, without waiting."""

    async def wait(self, unconfirmed_max: int) -> None:
        """Waits until at most this many records are unconfirmed. Raises if one was rejected."""


class NamedDriver(Protocol):
    """Connects the workloads to a running cluster."""

    name: str
    cpu: CpuMeter


@runtime_checkable
class BrokerDriver(NamedDriver, Protocol):
    """Drives a broker through a Python client."""

    def publisher(
        self, queue: str, *, linger_ms: int
    ) -> AbstractAsyncContextManager[ConfirmedPublisher]:
        """Creates a queue or a single-partition topic on all nodes, and deletes it on exit."""


@runtime_checkable
class WorkQueueDriver(BrokerDriver, Protocol):
    """Drives a broker that also has competing consumers."""

    def workers(
        self, queue: str, count: int, prefetch: int | None, on_job: Callable[[], None]
    ) -> AbstractAsyncContextManager[None]:
        """Runs workers that have a connection each and acknowledge jobs individually. Without
        `prefetch`, the driver uses the usual setting of its broker."""


class KafkaNodes(Protocol):
    """Controls the nodes of a cluster that serves the Kafka protocol, by their broker ids."""

    @property
    def bootstrap(self) -> str: ...

    @property
    def peak_rss_mb(self) -> float:
        """Returns the most memory that a node has used so far, including the killed ones."""

    def pids(self) -> list[int]: ...

    async def kill(self, broker_id: int) -> None: ...

    async def restart(self, broker_id: int) -> None:
        """Returns when the node serves again."""


class RecordPipeline(Protocol):
    """Writes and reads compressed events in a topic of several partitions."""

    async def produce(self, records: int) -> None:
        """Returns when all records are confirmed."""

    async def fetch(self, records: int) -> None:
        """Reads the topic from its beginning, as a new consumer."""


class TransactionalWriter(Protocol):
    """Writes to one topic in transactions. Its calls block."""

    def commit_one(self, body: bytes) -> None:
        """Runs a transaction with one record."""

    def transform_rate(self, source: str, records: int, interval_s: float) -> float:
        """Consumes a topic in a group, produces each record reversed, and commits the records with
        their input offsets at this interval. Checks the output, and returns records per second."""


@runtime_checkable
class KafkaProtocolDriver(BrokerDriver, Protocol):
    """Drives a broker through a Kafka client."""

    nodes: KafkaNodes

    async def leader(self, topic: str) -> int:
        """Waits until all replicas are in sync, and returns the id of the leader."""

    async def fetch_rate(self, topic: str, records: int) -> float:
        """Reads a topic once and returns records per second."""

    async def share_rate(
        self, topic: str, consumers: int, send: Callable[[int], Awaitable[None]], records: int
    ) -> float:
        """Lets share consumers join on an empty topic, has `send` store a backlog of `records`,
        and returns how many of them are accepted per second."""

    def pipeline(self, codec: str) -> AbstractAsyncContextManager[RecordPipeline]:
        """Creates a topic for a producer with this compression, and deletes it on exit."""

    def committer(self, partitions: int) -> AbstractAsyncContextManager[Callable[[], None]]:
        """Creates a topic, and yields a blocking call that commits new offsets for all of it."""

    def transactions(self, *, linger_ms: int) -> AbstractAsyncContextManager[TransactionalWriter]:
        """Creates a single-partition topic for the writer, and deletes it on exit."""
