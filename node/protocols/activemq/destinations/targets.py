"""Finds where the copies of a message go, and creates what is missing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from node.api.context import RequestContext
from node.api.destination_directory import DIRECT_SUFFIX, subscriber_of
from node.api.destinations import DestinationApi, SendTarget
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.naming import (
    SCHEDULER,
    members_of,
    virtual_subscriber,
)
from node.rpc.errors import RequestRefused

COPIES_MAX = 1_000
_CACHED_MAX = 10_000


class Copy(NamedTuple):
    """Names one queue or topic that receives a message. `queue` is empty for a topic."""

    destination: Destination
    target: SendTarget
    queue: str


class SendTargets:
    """Serves all connections of a server, and caches its results until the catalog changes.

    Its methods raise DestinationError and RequestRefused.
    """

    def __init__(self, api: DestinationApi) -> None:
        self._api = api
        self._version = 0
        self._cached: dict[tuple[str, Destination], tuple[Copy, ...]] = {}

    def known(self, namespace: str, destination: Destination) -> tuple[Copy, ...] | None:
        """Returns None if `open` has to decide."""
        if self._version != self._api.version or len(self._cached) > _CACHED_MAX:
            self._version = self._api.version
            self._cached.clear()
        copies = self._cached.get((namespace, destination))
        return self._find(namespace, destination, is_open=False) if copies is None else copies

    async def open(self, destination: Destination, context: RequestContext) -> tuple[Copy, ...]:
        namespace = context.namespace
        await self._api.catch_up(context)
        if (copies := self.known(namespace, destination)) is not None:
            return copies
        await self._api.catch_up(context, is_thorough=True)
        for member in list(self._members(namespace, destination)):
            if self._copy(namespace, member, is_open=False) is None:
                await self._create(member, context)
        self.known(namespace, destination)  # This discards the results of an older catalog.
        if (copies := self._find(namespace, destination, is_open=True)) is None:
            text = f"{destination} was deleted while it was created"
            raise RequestRefused("OPERATION_CONFLICT", text, retriable=True)
        return copies

    def _find(
        self, namespace: str, destination: Destination, *, is_open: bool
    ) -> tuple[Copy, ...] | None:
        copies = []
        for member in self._members(namespace, destination):
            if (copy := self._copy(namespace, member, is_open=is_open)) is None:
                return None
            copies.append(copy)
        found = self._cached[namespace, destination] = tuple(copies)
        return found

    def _members(self, namespace: str, destination: Destination) -> Iterator[Destination]:
        """Yields each destination once. A pattern stands for those that exist."""
        directory, found = self._api.directory, dict[Destination, None]()
        for member in members_of(destination):
            if member.is_advisory or member.name == SCHEDULER:
                continue
            names = [member.name]
            if member.is_pattern and member.is_topic:
                names = [name for name, _ in directory.topics(namespace, member.name)]
            elif member.is_pattern:
                names = [queue.name for queue in directory.queues(namespace, member.name)]
            found.update((Destination(member.kind, name), None) for name in names)
            if len(found) > COPIES_MAX:
                text = f"a message may go to {COPIES_MAX} destinations"
                raise DestinationError(Problem.RESOURCE_LIMIT, text)
        return iter(found)

    def _copy(self, namespace: str, member: Destination, *, is_open: bool) -> Copy | None:
        if member.kind is Kind.TOPIC:
            queue, target = "", self._api.topic_target(namespace, member.name, is_open=is_open)
        else:
            queue = self._queue_name(namespace, member)
            target = self._api.queue_target(namespace, queue)
        return None if target is None else Copy(member, target, queue)

    def _queue_name(self, namespace: str, member: Destination) -> str:
        if member.is_temporary:
            return str(member)
        if virtual_subscriber(member) is None:
            return member.name
        queue = self._api.directory.queue(namespace, member.name)
        is_shared = queue is None or subscriber_of(queue) is not None
        return member.name + DIRECT_SUFFIX if is_shared else member.name

    async def _create(self, member: Destination, context: RequestContext) -> None:
        if member.is_temporary:
            text = f"Cannot publish to a deleted Destination: {member}"
            raise DestinationError(Problem.INVALID_DESTINATION, text)
        if member.kind is Kind.TOPIC:
            await self._api.open_topic(member.name, context)
            return
        await self._api.open_queue(self._queue_name(context.namespace, member), context)
        if (subscriber := virtual_subscriber(member)) is not None:
            try:
                await self._api.open_subscriber(subscriber, context)
            except RequestRefused as refused:
                if refused.reason != "PERMISSION_DENIED":  # Its first consumer subscribes then.
                    raise
