"""Keeps the temporary destinations of a connection, and reports those of the whole cluster."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import partial

from node.api.context import RequestContext
from node.api.destinations.calls import DestinationApi, ExclusiveQueue
from node.api.destinations.temporary_topic import TemporaryTopic
from node.api.queues.named_queues import QueueLocked
from node.protocols.activemq.destinations.destination import Destination, parse_destination
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.parts import ClientParts

TEMPORARIES_MAX = 1_000  # of one connection

# The second argument is True after a creation, and False after a deletion.
TemporaryListener = Callable[[Destination, bool], None]


class OwnTemporaries:
    """Stores each temporary destination in an exclusive queue that has its URI as the name."""

    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts
        self._queues: dict[Destination, ExclusiveQueue] = {}
        self.topics: dict[Destination, TemporaryTopic] = {}

    async def create(self, destination: Destination) -> None:
        """Raises DestinationError and RequestRefused."""
        parts = self._parts
        if not destination.is_temporary or destination.parts() != (destination,):
            text = f"{destination} is not the name of one temporary destination"
            raise DestinationError(Problem.INVALID_DESTINATION, text)
        existing = self._queues.get(destination)
        if existing is not None and not existing.is_closed:
            return
        if len(self._queues) >= TEMPORARIES_MAX:
            text = f"a connection may have {TEMPORARIES_MAX} temporary destinations"
            raise DestinationError(Problem.RESOURCE_LIMIT, text)
        hold = partial(parts.api.destinations.hold, str(destination), parts.owner)
        try:
            queue = await parts.retrying(partial(hold, takes_messages=True))
        except QueueLocked:
            raise _not_own(destination) from None
        if destination.is_topic:
            topic = await parts.api.destinations.open_temporary_topic(queue, parts.new_context())
            self.topics[destination] = topic
        self._queues[destination] = queue

    async def delete(self, destination: Destination) -> None:
        """Returns when no node sends to it any more."""
        self.topics.pop(destination, None)
        if (queue := self._queues.pop(destination, None)) is not None:
            queue.close()
            await queue.source(0).flush()

    def queue(self, destination: Destination) -> ExclusiveQueue:
        if (queue := self._queues.get(destination)) is None:
            raise _not_own(destination)
        return queue


class TemporaryWatch:
    """Reports the creation and deletion of a namespace's temporary destinations to listeners."""

    def __init__(self, api: DestinationApi, namespace: str) -> None:
        self._api = api
        self._namespace = namespace
        self._listeners: dict[object, TemporaryListener] = {}
        self._names: dict[str, None] = {}
        self._stop: Callable[[], None] | None = None

    def add(self, listener: TemporaryListener) -> Callable[[], None]:
        """Reports the existing destinations. Returns a function that removes the listener."""
        self._compare()
        if self._stop is None:
            self._stop = self._api.watch(self._compare)
        key = object()
        self._listeners[key] = listener
        for name in self._names:
            listener(parse_destination(name), True)
        return partial(self._remove, key)

    def _remove(self, key: object) -> None:
        self._listeners.pop(key, None)
        if not self._listeners and self._stop is not None:
            self._stop()
            self._stop = None
            self._names = {}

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


def claimant_of(context: RequestContext, connection_id: str) -> bytes:
    """Returns the token with which a client takes over its exclusive queues after a failover. It
    includes the user, because other clients learn the connection id."""
    return hashlib.sha256(repr((context.principal.name, connection_id)).encode()).digest()[:16]


def _not_own(destination: Destination) -> DestinationError:
    text = f"{destination} has been deleted, or belongs to another connection"
    return DestinationError(Problem.INVALID_DESTINATION, text)
