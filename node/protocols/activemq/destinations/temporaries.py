"""Keeps the temporary destinations of a connection, and reports those of the whole cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial

from node.api.destinations.calls import DestinationApi, ExclusiveQueue
from node.api.queues.consuming import SourcedMessage
from node.api.queues.named_queues import QueueLocked
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import PacedWork
from node.protocols.activemq.destinations.destination import Destination, parse_destination
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.parts import ClientParts
from quorumq.v1.records_pb2 import Record

TEMPORARIES_MAX = 1_000  # of one connection
_STEP_US, _COPY_US, _COPIED_BYTES_PER_US = 100, 30, 500

TemporaryListener = Callable[[Destination, bool], None]


class TemporaryTopic:
    """Implements `PushReceiver`. It copies what reaches the topic's queue to the mailbox of each
    subscriber. They all belong to the topic's connection, and are therefore on this node."""

    priority = 0
    is_auto_ack = True

    wake: Callable[[], None]  # of its consumption

    def __init__(self, api: DestinationApi, work: PacedWork) -> None:
        self.subscribers: dict[ExclusiveQueue, Selector | None] = {}
        self._api, self._work = api, work
        self._is_copying = False

    def room(self) -> int:
        return 0 if self._is_copying else 1

    def deliver(self, message: SourcedMessage) -> None:
        self._is_copying = True
        self._work.start(self._copy(message.record))

    def _copy(self, record: Record) -> Iterator[int]:
        data, values = record.SerializeToString(), selector_lookup(record)
        has_yielded = False
        for mailbox, selector in list(self.subscribers.items()):
            if mailbox in self.subscribers and (selector is None or selector.selects(values)):
                self._api.put(mailbox, data)
                values.spent_us += _COPY_US + len(data) // _COPIED_BYTES_PER_US
            if values.spent_us >= _STEP_US:
                has_yielded = True
                yield values.take_spent_us()
        self._is_copying = False
        if has_yielded:
            asyncio.get_running_loop().call_soon(self.wake)

    def cancelled(self, why: RequestRefused) -> None:
        for mailbox in list(self.subscribers):
            mailbox.close()


class OwnTemporaries:
    """Stores each temporary destination in an exclusive queue that has its URI as the name."""

    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts
        self._queues: dict[Destination, ExclusiveQueue] = {}
        self._topics: dict[Destination, TemporaryTopic] = {}

    async def create(self, destination: Destination) -> None:
        """Raises DestinationError and RequestRefused."""
        parts = self._parts
        if not destination.is_temporary or destination.parts() != (destination,):
            text = f"{destination} is not the name of one temporary destination"
            raise DestinationError(Problem.INVALID_DESTINATION, text)
        if (known := self._queues.get(destination)) is not None and not known.is_closed:
            return
        if len(self._queues) >= TEMPORARIES_MAX:
            text = f"a connection may have {TEMPORARIES_MAX} temporary destinations"
            raise DestinationError(Problem.RESOURCE_LIMIT, text)
        hold = partial(parts.api.destinations.hold, str(destination), parts.owner)
        try:
            queue = await parts.patiently(partial(hold, takes_messages=True))
        except QueueLocked:
            raise _not_own(destination) from None
        if destination.is_topic:
            topic = TemporaryTopic(parts.api.destinations, parts.api.work)
            topic.wake = (await parts.api.consuming.consume(queue, topic, parts.new_context())).wake
            topic.wake()
            self._topics[destination] = topic
        self._queues[destination] = queue

    async def delete(self, destination: Destination) -> None:
        """Returns when no node sends to it any more."""
        self._topics.pop(destination, None)
        if (queue := self._queues.pop(destination, None)) is not None:
            queue.close()
            await queue.source(0).flush()

    def queue(self, destination: Destination) -> ExclusiveQueue:
        if (queue := self._queues.get(destination)) is None:
            raise _not_own(destination)
        return queue

    def topic(self, destination: Destination) -> TemporaryTopic:
        if (topic := self._topics.get(destination)) is None:
            raise _not_own(destination)
        return topic


class TemporaryWatch:
    """Follows the catalog for all listeners of one namespace."""

    def __init__(self, api: DestinationApi, namespace: str) -> None:
        self._api = api
        self._namespace = namespace
        self._listeners: dict[object, TemporaryListener] = {}
        self._names: dict[str, None] = {}
        self._stop: Callable[[], None] | None = None

    def add(self, listener: TemporaryListener) -> Callable[[], None]:
        self._compare()
        if self._stop is None:
            self._stop = self._api.watch(self._compare)
        self._listeners[key := object()] = listener
        for name in self._names:
            listener(parse_destination(name), True)
        return partial(self._remove, key)

    def _remove(self, key: object) -> None:
        self._listeners.pop(key, None)
        if not self._listeners and self._stop is not None:
            self._stop()
            self._stop, self._names = None, {}

    def _compare(self) -> None:
        names = self._api.directory.temporary_names(self._namespace)
        before = self._names
        self._names = now = dict.fromkeys(names)
        changes = [(name, False) for name in before if name not in now]
        changes += [(name, True) for name in now if name not in before]
        for name, exists in changes:
            destination = parse_destination(name)
            for listener in list(self._listeners.values()):
                listener(destination, exists)


def _not_own(destination: Destination) -> DestinationError:
    text = f"{destination} has been deleted, or belongs to another connection"
    return DestinationError(Problem.INVALID_DESTINATION, text)
