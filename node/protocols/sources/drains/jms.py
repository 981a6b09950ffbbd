"""Drains the queues of ActiveMQ, in the ways that OpenWire and STOMP have in common."""

from __future__ import annotations

import hashlib
import re
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cached_property
from typing import Protocol

from node.api.mirrors.queue_sink import UnstorableMessage, own_context
from node.api.mirrors.sources import SourceError
from node.base.filters.jms_fields import FAILURE_CAUSE
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.protocols.activemq.destinations.destination import ADVISORY_PREFIX, Destination, Kind
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.naming import SCHEDULER, members_of
from node.protocols.activemq.destinations.records import record_of
from node.protocols.activemq.destinations.targets import SendTargets
from node.protocols.sources.drains.model import (
    QueueReader,
    SourceBroker,
    SourceQueue,
    TakenMessage,
    plan_item,
)
from quorumq.v1.mirrors_pb2 import MirrorPlanItem

BROWSED_MAX = 200
ADVISORY_WAIT_S = 3.0  # for the first advisory
_BROWSERS_MAX = 8
# ActiveMQ's clients generate such ids. One from another protocol need not be unique.
_GENERATED_ID = re.compile(r"ID:.+:-?[0-9]+:-?[0-9]+:[0-9]+")


class JmsConnection(Protocol):
    """Serves one purpose: it consumes, or it lists, or it browses."""

    async def announced(self, topic: str) -> list[str]:
        """Returns the names of the destinations that an advisory topic announces.

        ActiveMQ repeats them for each new subscriber, but marks no end. The first advisory of a
        second subscriber serves as one.
        """

    async def browse(self, queue: str, count: int) -> list[str]:
        """Returns the obstacle, or an empty string, for each of the first messages."""

    async def consume(self, queue: str, window: int) -> None: ...

    async def take(self, wait_s: float) -> TakenMessage | None: ...

    def acknowledge(self, messages: Sequence[TakenMessage]) -> None: ...

    async def read_ahead(self) -> None: ...


class Activemq(SourceBroker):
    """A subclass supplies the connections."""

    @abstractmethod
    def connected(self) -> AbstractAsyncContextManager[JmsConnection]: ...

    @cached_property
    def _targets(self) -> SendTargets:
        return SendTargets(self.api.destinations, self.api.work)

    async def log_in(self) -> None:
        async with self.connected():
            pass

    async def queues(self) -> list[SourceQueue]:
        names = [name.strip() for name in self.option("queues").split(",") if name.strip()]
        if not (names := names or await self._announced("Queue")):
            raise SourceError("the source announces no queues; name them in the option `queues`")
        selected = filter(self.run.selection.has_name, sorted(set(names)))
        return [SourceQueue(name, obstacle=_name_obstacle(name)) for name in selected]

    async def plan(self) -> AsyncGenerator[MirrorPlanItem, None]:
        for queue in await ask_all(await self.queues(), self._examined, at_once=_BROWSERS_MAX):
            assert not isinstance(queue, RequestRefused)
            yield plan_item(queue)
        for name in [] if self.option("queues") else await self._announced("Topic"):
            if self.run.selection.has_name(name) and not name.startswith(ADVISORY_PREFIX):
                obstacle = "only queues are drained; let its durable subscribers finish there"
                yield MirrorPlanItem(kind="topic", name=name, obstacle=obstacle)

    async def create(self, name: str) -> str:
        try:
            (copy,) = await self._targets.open(
                Destination(Kind.QUEUE, name), None, own_context(self.run)
            )
        except DestinationError as error:
            raise SourceError(f"the queue cannot be created here: {error.text}") from None
        return copy.queue

    @asynccontextmanager
    async def reader(self, queue: SourceQueue, window: int) -> AsyncIterator[QueueReader]:
        async with self.connected() as connection:
            await connection.consume(queue.name, window)
            yield _JmsReader(self, connection, queue.name)

    async def _announced(self, kind: str) -> list[str]:
        async with self.connected() as connection:
            return await connection.announced(ADVISORY_PREFIX + kind)

    async def _examined(self, queue: SourceQueue) -> SourceQueue:
        if queue.obstacle:
            return queue
        try:
            async with self.connected() as connection:
                found = await connection.browse(queue.name, BROWSED_MAX)
        except UnstorableMessage as error:
            return queue._replace(obstacle=f"it would stop at a message, because {error}")
        detail = f"{'at least ' * (len(found) == BROWSED_MAX)}{len(found)} messages"
        obstacles = (
            f"it would stop at message {n}, because {why}" for n, why in enumerate(found, 1) if why
        )
        return queue._replace(detail=detail, obstacle=next(obstacles, ""))


class _JmsReader(QueueReader):
    """Knows of no waiting messages, because ActiveMQ tells its clients no length of a queue."""

    def __init__(self, broker: Activemq, connection: JmsConnection, name: str) -> None:
        self._broker = broker
        self._connection = connection
        self._name = name

    async def take(self, wait_s: float) -> TakenMessage | None:
        return await self._connection.take(wait_s)

    async def keep(self, _messages: Sequence[TakenMessage]) -> None:
        await self._connection.read_ahead()

    async def acknowledge(self, messages: Sequence[TakenMessage]) -> None:
        self._connection.acknowledge(messages)

    async def is_empty(self) -> bool:
        async with self._broker.connected() as connection:
            return not await connection.browse(self._name, 1)


def taken_message(receipt: object, message: Message) -> TakenMessage:
    try:
        record = record_of(message, message.destination)
    except DestinationError as error:
        return TakenMessage(receipt, obstacle=f"it is invalid here: {error.text}")
    if record.ByteSize() > BYTES_LIMIT:
        return TakenMessage(receipt, obstacle=f"it exceeds the limit of {BYTES_LIMIT} bytes")
    if _GENERATED_ID.fullmatch(message.message_id):
        # The copies of a message have the same id, and can meet in a dead-letter queue.
        origin = message.original_destination, message.properties.get(FAILURE_CAUSE)
        identity = ascii((message.message_id, message.timestamp_ms, origin)).encode()
        record.dedup_id = hashlib.blake2b(identity, digest_size=16).hexdigest()
    return TakenMessage(receipt, record, max(0, message.timestamp_ms))


def _name_obstacle(name: str) -> str:
    queue = Destination(Kind.QUEUE, name)
    try:
        is_plain = members_of(queue) == (queue,) and not queue.is_pattern
    except DestinationError as error:
        return error.text
    if is_plain and name != SCHEDULER and "?" not in name:
        return ""
    return "its name does not stand for one queue"
