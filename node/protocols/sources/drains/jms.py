"""The parts of draining ActiveMQ's queues that OpenWire and STOMP share.

Queues are discovered through advisory topics, on which ActiveMQ announces its destinations. A
blocker is the reason why a queue or a message cannot be moved; see model.py.
"""

from __future__ import annotations

import hashlib
import re
from abc import abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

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
from node.protocols.sources.drains.model import QueueReader, SourceBroker, SourceQueue, TakenMessage
from node.protocols.sources.drains.transport import ANSWER_S, SourceConnection
from quorumq.v1.mirrors_pb2 import MirrorPlanItem

BROWSED_MAX = 200
# How long the first advisory may take. A busy ActiveMQ needs seconds to load the classes for the
# very first one. Topics are listed after queues, and many brokers have none to announce.
_ADVISORY_WAIT_S = {"Queue": 15.0, "Topic": 3.0}
_BROWSERS_MAX = 8
# ActiveMQ's clients generate such ids. One from another protocol need not be unique.
_GENERATED_ID = re.compile(r"ID:.+:-?[0-9]+:-?[0-9]+:[0-9]+")


class Advisory(NamedTuple):
    """Announces that a destination has been added or removed."""

    name: str
    is_added: bool
    is_for_second_subscriber: bool


class JmsConnection[F](SourceConnection[F], QueueReader):
    """A connection for one purpose: to list destinations, to browse a queue, or to consume it.

    `waiting` stays 0, because ActiveMQ does not tell its clients the length of a queue.
    """

    _queue = ""  # the name of the consumed queue

    @cached_property
    def _early(self) -> deque[F]:
        """Holds the messages that have arrived before the reply to a request."""
        return deque()

    async def _next(self, wait_s: float) -> F | None:
        return self._early.popleft() if self._early else await self.receive(wait_s)

    async def announced(self, topic: str, wait_s: float) -> list[str]:
        """Returns the names of the destinations that an advisory topic announces.

        ActiveMQ repeats them for each new subscriber, but marks no end. The first advisory of a
        second subscriber serves as one. The list is empty if no advisory comes within `wait_s`.
        """
        await self._subscribe_twice(topic)
        advisory = await self._next_advisory(wait_s)
        if advisory is None:
            return []
        exists_by_name: dict[str, bool] = {}
        while not advisory.is_for_second_subscriber:
            exists_by_name[advisory.name] = advisory.is_added
            advisory = await self._next_advisory(ANSWER_S)
            if advisory is None:
                raise SourceError("the source has not finished listing its destinations")
        return [name for name, exists in exists_by_name.items() if exists]

    @abstractmethod
    async def _subscribe_twice(self, topic: str) -> None: ...

    @abstractmethod
    async def _next_advisory(self, wait_s: float) -> Advisory | None: ...

    @abstractmethod
    async def browse(self, queue: str, count: int) -> list[str]:
        """Returns the blocker, or an empty string, for each of the first messages."""

    @abstractmethod
    async def consume(self, queue: str, window: int) -> None:
        """Subscribes, after which the connection serves as the queue's reader."""

    async def keep(self) -> None:
        await self.read_ahead()

    async def is_empty(self) -> bool:
        async with self.opened(self.broker) as browser:
            return not await browser.browse(self._queue, 1)


class Activemq(SourceBroker):
    """Represents an ActiveMQ broker. A subclass names the class of its connections."""

    CONNECTION: ClassVar[type[JmsConnection[Any]]]

    @cached_property
    def _targets(self) -> SendTargets:
        return SendTargets(self.api.destinations, self.api.work)

    async def log_in(self) -> None:
        async with self.CONNECTION.opened(self):
            pass

    async def queues(self) -> list[SourceQueue]:
        names = [name.strip() for name in self.option("queues").split(",") if name.strip()]
        if names:
            await self.log_in()
        else:
            names = await self._announced("Queue")
        if not names:
            raise SourceError("the source announces no queues; name them in the option `queues`")
        selected = filter(self.run.selection.has_name, sorted(set(names)))
        return [SourceQueue(name, blocker=_name_blocker(name)) for name in selected]

    async def plan(self) -> AsyncGenerator[MirrorPlanItem]:
        for queue in await ask_all(await self.queues(), self._examined, at_once=_BROWSERS_MAX):
            assert not isinstance(queue, RequestRefused)
            yield queue.plan_item()
        topics = [] if self.option("queues") else await self._announced("Topic")
        for name in topics:
            if self.run.selection.has_name(name) and not name.startswith(ADVISORY_PREFIX):
                blocker = "only queues are drained; let its durable subscribers finish there"
                yield MirrorPlanItem(kind="topic", name=name, obstacle=blocker)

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
        async with self.CONNECTION.opened(self) as connection:
            await connection.consume(queue.name, window)
            yield connection

    async def _announced(self, kind: str) -> list[str]:
        async with self.CONNECTION.opened(self) as connection:
            try:
                return await connection.announced(ADVISORY_PREFIX + kind, _ADVISORY_WAIT_S[kind])
            except SourceError as error:
                raise SourceError(f"{error}; name the queues in the option `queues`") from None

    async def _examined(self, queue: SourceQueue) -> SourceQueue:
        """Browses the first messages of a queue, to count them and to find one that blocks it."""
        if queue.blocker:
            return queue
        try:
            async with self.CONNECTION.opened(self) as connection:
                browsed = await connection.browse(queue.name, BROWSED_MAX)
        except UnstorableMessage as error:
            return queue._replace(blocker=f"it would stop at a message, because {error}")
        detail = f"{len(browsed)} messages"
        if len(browsed) == BROWSED_MAX:
            detail = f"at least {detail}"
        blockers = (
            f"it would stop at message {n}, because {why}"
            for n, why in enumerate(browsed, 1)
            if why
        )
        return queue._replace(detail=detail, blocker=next(blockers, ""))


def taken_message(receipt: object, message: Message) -> TakenMessage:
    try:
        record = record_of(message, message.destination)
    except DestinationError as error:
        return TakenMessage(receipt, blocker=f"it is invalid here: {error.text}")
    if record.ByteSize() > BYTES_LIMIT:
        return TakenMessage(receipt, blocker=f"it exceeds the limit of {BYTES_LIMIT} bytes")
    if _GENERATED_ID.fullmatch(message.message_id):
        # The copies of a message have the same id, and can meet in a dead-letter queue.
        origin = message.original_destination, message.properties.get(FAILURE_CAUSE)
        identity = ascii((message.message_id, message.timestamp_ms, origin)).encode()
        record.dedup_id = hashlib.blake2b(identity, digest_size=16).hexdigest()
    return TakenMessage(receipt, record, max(0, message.timestamp_ms))


def _name_blocker(name: str) -> str:
    queue = Destination(Kind.QUEUE, name)
    try:
        is_plain = members_of(queue) == (queue,) and not queue.is_pattern
    except DestinationError as error:
        return error.text
    if is_plain and name != SCHEDULER and "?" not in name:
        return ""
    return "its name does not stand for one queue"
