"""Finds where the copies of a message go, and creates what is missing.

The *members* of a destination are its comma-separated parts, with patterns expanded. Each member
gets one copy. As in ActiveMQ, a queue or topic is created by its first message.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from node.api.auth.permissions import Action, Principal
from node.api.context import RequestContext
from node.api.destinations.calls import DestinationApi, SendTarget
from node.api.destinations.directory import DEAD_LETTER_QUEUE, DIRECT_SUFFIX, subscriber_of
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps, completed
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.errors import DestinationError, Problem, TemporaryDeleted
from node.protocols.activemq.destinations.naming import (
    SCHEDULER,
    members_of,
    virtual_subscriber,
)
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import QueueConfig

COPIES_MAX = 1_000
_CACHED_MAX = 10_000


class Copy(NamedTuple):
    """Names one queue or topic that receives a message. `queue` is empty for a topic, whose
    delayed messages go to `holding` if it has a holding queue."""

    destination: Destination
    target: SendTarget
    queue: str
    holding: SendTarget | None = None
    is_rabbitmq_queue: bool = False  # It was declared with RabbitMQ's arguments, even with none.
    config: SubscriptionConfig | None = None  # of a kind of queue that a STOMP frame can configure


async def require_visible(
    api: DestinationApi, members: Iterable[Destination], action: Action, context: RequestContext
) -> None:
    """Raises RequestRefused unless the caller has some right on each member. It precedes each
    lookup, so that a denial is the same whether or not a destination exists."""
    for member in members:
        needs_no_right = member.is_temporary or member.is_advisory or member.name == SCHEDULER
        if not (needs_no_right or member.is_pattern):
            virtual = virtual_subscriber(member)
            await api.require_visible(
                member.name, action, context, is_topic=member.is_topic, subscriber=virtual
            )


class SendTargets:
    """Resolves destinations to copies for all connections, with a cache per catalog version.

    Its methods raise DestinationError and RequestRefused.

    `known` is the fast path, which reads only this node's catalog. `open` is the slow path, which
    catches up with the cluster and creates what is missing. `is_open` says that this has just been
    done.
    """

    def __init__(self, api: DestinationApi, work: WorkBudget) -> None:
        self._work = work
        self._api = api
        self._version = 0  # of the catalog that `_cached` reflects
        self._is_cut_off = False  # This node's catalog may be out of date.
        # The key is the namespace, the destination and, for a pattern, the caller, whose rights
        # determine the matches.
        self._cached: dict[tuple[str, Destination, Principal | None], tuple[Copy, ...]] = {}

    def known(self, destination: Destination, context: RequestContext) -> tuple[Copy, ...] | None:
        """Returns the copies by this node's catalog, or None if the caller has to use `open`."""
        api = self._api
        namespace = context.namespace
        cached = self._cached
        is_stale = self._version != api.version or self._is_cut_off != api.barrier.is_cut_off
        if is_stale or len(cached) > _CACHED_MAX:
            self._version = api.version
            self._is_cut_off = api.barrier.is_cut_off
            cached.clear()
        if self._is_cut_off and any(member.is_pattern for member in members_of(destination)):
            return None  # It may match destinations that this node does not know.
        if (copies := cached.get((namespace, destination, None))) is None:
            copies = cached.get((namespace, destination, context.principal))
        # Searching for several patterns takes too long for one step, so `open` has to pace it.
        if copies is None and sum(member.is_pattern for member in members_of(destination)) <= 1:
            members = completed(self._members(destination, context))
            return self._build_copies(destination, members, context, is_open=False)
        return copies

    async def open(
        self, destination: Destination, new_queue: QueueConfig | None, context: RequestContext
    ) -> tuple[Copy, ...]:
        """Returns the copies, after creating the queues and topics that do not exist."""
        namespace = context.namespace
        await self._api.join()
        await require_visible(self._api, members_of(destination), Action.PRODUCE, context)
        copies = self.known(destination, context)
        if copies is not None and (
            not self._is_cut_off or all(copy.target.route.is_provisional for copy in copies)
        ):
            return copies
        await self._api.catch_up(context, is_thorough=True)
        for member in await self._work.run(self._members(destination, context)):
            if self._copy(namespace, member, is_open=False) is None:
                await self._create(member, new_queue, context)
        self.known(destination, context)  # This discards the results of an older catalog.
        version = self._api.version
        members = await self._work.run(self._members(destination, context))
        copies = self._build_copies(destination, members, context, is_open=True)
        if version != self._api.version:  # The catalog has changed during the search.
            self._cached.clear()
        if copies is None:
            text = f"{destination} was deleted while it was created"
            raise RequestRefused("OPERATION_CONFLICT", text, retriable=True)
        return copies

    async def open_holding_queues(self, copies: Iterable[Copy], context: RequestContext) -> None:
        """Creates missing holding queues. The right to send must have been checked already."""
        for copy in copies:
            if not copy.queue and copy.holding is None:
                await self._api.open_holding_queue(copy.target, context)

    def _build_copies(
        self,
        destination: Destination,
        members: list[Destination],
        context: RequestContext,
        *,
        is_open: bool,
    ) -> tuple[Copy, ...] | None:
        """Builds and caches the copies. Returns None if a member has yet to be opened."""
        namespace = context.namespace
        copies = []
        for member in members:
            if (copy := self._copy(namespace, member, is_open=is_open)) is None:
                return None
            copies.append(copy)
        caller = context.principal if any(part.is_pattern for part in destination.parts()) else None
        found = self._cached[namespace, destination, caller] = tuple(copies)
        return found

    def _members(
        self, destination: Destination, context: RequestContext
    ) -> Steps[list[Destination]]:
        """Returns each destination once. A pattern stands for those that the caller may see."""
        members: dict[Destination, None] = {}
        for member in members_of(destination):
            if member.is_advisory or member.name == SCHEDULER:
                continue
            names = [member.name]
            if member.is_pattern:
                yield
                names = self._api.visible_names(member.name, context, of_topics=member.is_topic)
            members.update((Destination(member.kind, name), None) for name in names)
            if len(members) > COPIES_MAX:
                text = f"a message may go to {COPIES_MAX} destinations"
                raise DestinationError(Problem.RESOURCE_LIMIT, text)
        return list(members)

    def _copy(self, namespace: str, member: Destination, *, is_open: bool) -> Copy | None:
        """Returns the member's copy, or None if its queue or topic has yet to be opened."""
        if member.kind is Kind.TOPIC:
            target = self._api.topic_target(namespace, member.name, is_open=is_open)
            if target is None:
                return None
            return Copy(member, target, "", self._api.holding_target(namespace, target))
        queue = self._queue_name(namespace, member)
        target = self._api.queue_target(namespace, queue)
        if target is None:
            return None
        named = self._api.directory.queue(namespace, queue)
        if named is None:
            return Copy(member, target, queue, is_rabbitmq_queue=not member.is_temporary)
        config = named.subscription_config
        is_configurable = queue == member.name and queue != DEAD_LETTER_QUEUE
        return Copy(
            member,
            target,
            queue,
            is_rabbitmq_queue=config.declared.HasField("arguments_json"),
            config=config if is_configurable else None,
        )

    def _queue_name(self, namespace: str, member: Destination) -> str:
        """Returns the name of the queue that stores what is sent to `member`.

        A virtual topic's queue reads the topic's log, so direct sends go to a separate queue.
        """
        if member.is_temporary:
            return str(member)
        if virtual_subscriber(member) is None:
            return member.name
        queue = self._api.directory.queue(namespace, member.name)
        is_shared = queue is None or subscriber_of(queue) is not None
        return member.name + DIRECT_SUFFIX if is_shared else member.name

    async def _create(
        self, member: Destination, new_queue: QueueConfig | None, context: RequestContext
    ) -> None:
        if member.is_temporary:
            text = f"Cannot publish to a deleted Destination: {member}"
            raise TemporaryDeleted(Problem.INVALID_DESTINATION, text)
        if member.kind is Kind.TOPIC:
            await self._api.open_topic(member.name, context)
            return
        name = self._queue_name(context.namespace, member)
        subscriber = virtual_subscriber(member)
        await self._api.open_queue(name, context, None if subscriber else new_queue)
        if subscriber is not None:
            with ignoring("PERMISSION_DENIED"):  # In that case, its first consumer subscribes.
                await self._api.open_subscriber(subscriber, context)
