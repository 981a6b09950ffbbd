"""Gives services access to the catalog: reads with the freshness that a request needs, commands
with retries, and refusals translated into public errors.

Every node has a replica of the catalog, which may lag behind the controller. To *catch up* is to
wait until it includes all committed changes. `current` insists on that, `fresh` tries it briefly,
and the methods that end in `_here` read the replica as it is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import Protocol

from cluster.api import ControllerAccess, ControllerUnavailable
from cluster.controller import commands as c
from cluster.controller.model import (
    ALL_WORKERS_MAX,
    MEMBERS_MAX,
    OPERATIONS_MAX,
    PARTITIONS_MAX,
    REPLICAS_MAX,
    RUNNING_OPERATIONS_MAX,
)
from cluster.interfaces import shown as shown
from cluster.tasks import TaskGroup
from node.base.background.rounds import SharedRounds
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, protection_refusal, refused_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import ALL_OBJECTS_BYTES_MAX, OBJECTS_MAX
from node.store.metadata.partition_router import full_name, require_topic
from node.store.metadata.protection import PROTECTED_REASON
from node.store.metadata.public_reasons import public_reason
from node.store.metadata.routing import commands as x
from node.store.metadata.routing.apply import full_routing_limit
from node.store.metadata.routing.filter_index import has_filters
from node.store.metadata.shared import model as shared_model
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.apply import LimitUsage, subscription_limits
from node.store.metadata.topics.model import (
    GROUPS_TOPIC,
    GROWTHS_MAX,
    INTERNAL_TOPICS,
    MQTT_OWNERS_TOPIC,
    SHARED_TOPIC,
    STREAM_PLACEHOLDER,
    TOPICS_MAX,
    Subscription,
    Topic,
    is_short_name,
    namespace_of,
)
from node.store.metadata.topics.queue_settings import NotForStreams

# A read waits this long for the controller, and then uses the local catalog. Metadata therefore
# stays available while the controller has no leader.
FRESH_S = 1.0

# The creations and deletions of shared topics in flight. All other requests queue behind them.
PROPOSED_CHANGES_MAX = 128
# A command that waits for that limit gives up this long before its deadline, or at half time.
_PROPOSAL_RESERVE_S = 3.0
_COMMANDS_PER_BATCH = 64
_BATCHED_BYTES_MAX = 4 << 10  # of the settings and attributes in one command
_BATCHED_FILTER_BYTES_MAX = 1 << 10
_LATE_S = 0.01  # a grace period, in which a shared request can fail with a more specific error

# What creates each internal topic, for error messages.
_CREATORS = {
    SHARED_TOPIC: "shared queue or stream",
    GROUPS_TOPIC: "Kafka group",
    MQTT_OWNERS_TOPIC: "MQTT client",
}


def check_subscription_name(name: str) -> None:
    if name == STREAM_PLACEHOLDER:
        raise NotForStreams("this operation")
    if not is_short_name(name):
        text = f"{name!r} is not a subscription name: 1 to 200 characters of A-Za-z0-9._-"
        raise RequestRefused("BAD_NAME", text)


class CommandGuard(Protocol):
    """Completes the work that must precede or follow a command. Raises RequestRefused."""

    async def before(self, command: c.CatalogCommand, deadline: Deadline) -> None: ...

    async def after(self, command: c.CatalogCommand, deadline: Deadline) -> None: ...


class CatalogAccess:
    """Reads this node's replica of the catalog, and changes it through the controller.

    With `tasks`, concurrent callers share their requests to the controller: catch-ups, and the
    commands that create and delete shared topics. `is_leased` returns whether this node is sure to
    know all policies, and has recently reached the controller. `guards` is called
    lazily, because they need this object.
    """

    def __init__(
        self,
        controller: ControllerAccess,
        catalog: TopicCatalog,
        tasks: TaskGroup | None = None,
        *,
        is_leased: Callable[[], bool] = lambda: False,
        guards: Callable[[], Sequence[CommandGuard]] = tuple,
    ) -> None:
        self.controller = controller
        self.catalog = catalog
        self.is_leased = is_leased
        self._guards = guards
        self._refreshes = SharedRounds(tasks, "catalog refresh", self._refresh)
        self._batches = SharedRounds(
            tasks, "catalog commands", self._propose_all, items_max=_COMMANDS_PER_BATCH
        )
        self._proposal_slots = asyncio.Semaphore(PROPOSED_CHANGES_MAX)

    # Reads

    async def current(self, deadline: Deadline) -> None:
        """Waits until the local catalog includes everything that was committed before the call.
        Raises RequestRefused NO_LEADER at the deadline."""
        try:
            await _join_round(self._refreshes, deadline, deadline)
        except ControllerUnavailable as error:
            raise RequestRefused("NO_LEADER", str(error)) from error

    async def _refresh(self, deadlines: Sequence[Deadline]) -> Sequence[None]:
        await self.controller.refresh(timeout_ms=_earliest_ms(deadlines))
        return [None] * len(deadlines)

    async def fresh(self, deadline: Deadline) -> bool:
        """Tries `current` for at most FRESH_S. Returns False if the catalog may be stale."""
        try:
            await self.current(Deadline(min(FRESH_S, deadline.left_s())))
        except RequestRefused:
            return False
        return True

    async def topic(self, name: str, topic_id: str | None, deadline: Deadline) -> Topic:
        """Returns a topic after trying to catch up. Raises RequestRefused BAD_NAME, TOPIC_NOT_FOUND
        or TOPIC_REPLACED, or NO_LEADER if the topic is unknown and the controller does not answer.
        """
        full = full_name(name)
        is_fresh = await self.fresh(deadline)
        return found(lambda: self.topic_here(full, topic_id), is_fresh=is_fresh)

    async def replicated_topic(self, name: str, topic_id: str | None, deadline: Deadline) -> Topic:
        """Works like `topic`, but also finds the internal ones, for calls that manage replicas."""
        if name not in INTERNAL_TOPICS:
            return await self.topic(name, topic_id, deadline)
        await self.fresh(deadline)
        return self.replicated_topic_here(name, topic_id)

    def replicated_topic_here(self, full: str, topic_id: str | None) -> Topic:
        """Works like `topic_here`, but also finds the internal topics."""
        if full not in INTERNAL_TOPICS:
            return self.topic_here(full, topic_id)
        topic = self.catalog.internal_topic(full)
        if topic is None or topic_id not in (None, topic.topic_id):
            creator = _CREATORS.get(full, "transaction")
            raise RequestRefused("TOPIC_NOT_FOUND", f"the next {creator} creates {full}")
        return topic

    def topic_here(self, full: str, topic_id: str | None) -> Topic:
        """Works like `topic`, but takes a full name and reads only the local catalog."""
        return require_topic(self.catalog, full, topic_id)

    async def subscription(
        self, topic_name: str, name: str, subscription_id: str | None, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Works like `topic` for a subscription. A different id also raises TOPIC_REPLACED."""
        check_subscription_name(name)
        full = full_name(topic_name)
        is_fresh = await self.fresh(deadline)
        return found(
            lambda: self._subscription_here(full, name, subscription_id), is_fresh=is_fresh
        )

    async def known_subscription(
        self, topic: Topic, name: str, subscription_id: str | None, deadline: Deadline
    ) -> Subscription:
        """Returns a subscription, and catches up only if the local catalog has no match."""
        row = self.catalog.subscription_by_name(topic.number, name)
        if row is None or row.is_placeholder or subscription_id not in (None, row.subscription_id):
            # It may have been created through another node a moment ago.
            _, row = await self.subscription(topic.name, name, subscription_id, deadline)
        return row

    def _subscription_here(
        self, full: str, name: str, subscription_id: str | None
    ) -> tuple[Topic, Subscription]:
        topic = self.topic_here(full, None)
        subscription = self.catalog.subscription_by_name(topic.number, name)
        if subscription is None:
            raise RequestRefused(
                "SUBSCRIPTION_NOT_FOUND", f"{topic.name} has no subscription {name}"
            )
        if subscription_id not in (None, subscription.subscription_id):
            raise RequestRefused(
                "TOPIC_REPLACED",
                f"subscription {name} is {subscription.subscription_id}, not {subscription_id}",
            )
        return topic, subscription

    # Commands

    async def command[R: c.CatalogReply](
        self, make: Callable[[], c.CatalogCommand], reply_type: type[R], deadline: Deadline
    ) -> R:
        """Proposes the command that `make` derives from the current catalog, and retries while it
        is refused as stale. On return, the local catalog includes the result.

        Raises RequestRefused: from `make`, with the catalog's refusal, with NO_LEADER or THROTTLED
        if nothing was done, or with OUTCOME_UNKNOWN, after which the call may be repeated.
        """
        await self.current(deadline)
        return await self.submit(make, reply_type, deadline)

    async def create[R: c.CatalogReply](
        self, make: Callable[[], c.CatalogCommand], reply_type: type[R], deadline: Deadline
    ) -> R:
        """Works like `command`, but creates a shared topic without catching up first. The catalog
        itself finds a name that is taken, and `make` must depend on nothing else but policies."""
        command = None
        if self.is_leased():
            with suppress(RequestRefused):
                command = make()
        if command is None or not self._is_batched(command):
            return await self.command(make, reply_type, deadline)
        unproposed = [
            command
        ]  # The first attempt uses this command, and retries call `make` again.
        return await self.submit(
            lambda: unproposed.pop() if unproposed else make(), reply_type, deadline
        )

    async def submit[R: c.CatalogReply](
        self, make: Callable[[], c.CatalogCommand], reply_type: type[R], deadline: Deadline
    ) -> R:
        """Works like `command`, but does not catch up first."""
        while True:
            command = make()
            for guard in self._guards():
                await guard.before(command, deadline)
            try:
                if self._is_batched(command):
                    reply = await self._propose_in_turn(command, deadline)
                else:
                    (reply,) = await self._propose_all([(self._applied_once(command), deadline)])
            except ControllerUnavailable as error:
                raise refused_of(error) from error
            if isinstance(reply, reply_type):
                for guard in self._guards():
                    await guard.after(command, deadline)
                return reply
            assert isinstance(reply, c.CatalogRefused), f"{command} was answered by {reply}"
            if reply.reason != c.CatalogReason.STALE or deadline.left_s() <= 0:
                raise self._refused(command, reply)
            # The local catalog now includes the conflicting change, so `make` will see it.

    def _applied_once(self, command: c.CatalogCommand) -> c.CatalogCommand:
        """Wraps a command, so that a late repeat of it cannot undo a later change."""
        return c.CommandBatch(commands=(command,), batch_id=next(self.controller.batch_ids))

    def _is_batched(self, command: c.CatalogCommand) -> bool:
        """Returns whether the command is small, and creates or deletes a shared topic or changes
        the MQTT filters of its queue."""
        match command:
            case t.CreateTopic():
                return command.is_shared and len(command.settings) <= _BATCHED_BYTES_MAX
            case o.DeclareQueue():
                size = len(command.put.value) + len(command.subscription.settings)
                return size <= _BATCHED_BYTES_MAX and self._is_batched(command.topic)
            case t.DeleteTopic() if topic := self.catalog.topic_by_id(command.topic_id):
                rows = self.catalog.objects_of_topic(topic.topic_id) if topic.is_shared else ()
                return topic.is_shared and not any(_has_many_filters(row.value) for row in rows)
            case o.PutObject() if has_filters(command.value):
                is_paged = self.catalog.is_paged(command.kind, command.topic_id)
                return is_paged and not _has_many_filters(command.value)
        return False

    async def _propose_in_turn(
        self, command: c.CatalogCommand, deadline: Deadline
    ) -> c.CatalogReply:
        """Waits until few enough commands are in flight, and then proposes this one in a batch.

        Raises RequestRefused THROTTLED if the command would be proposed too late.
        """
        reserve_s = min(_PROPOSAL_RESERVE_S, deadline.left_s() / 2)
        gives_up_at = deadline.at - reserve_s if self._proposal_slots.locked() else None
        try:
            async with asyncio.timeout_at(gives_up_at):
                await self._proposal_slots.acquire()
        except TimeoutError:
            text = "too many queues and streams are being created or deleted through this node"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000) from None
        try:
            return await _join_round(self._batches, (command, deadline), deadline)
        finally:
            self._proposal_slots.release()

    async def _propose_all(
        self, requests: Sequence[tuple[c.CatalogCommand, Deadline]]
    ) -> Sequence[c.CatalogReply]:
        """Proposes the commands as one, and returns a reply for each. If the whole batch is
        refused, each command gets that refusal."""
        commands, deadlines = zip(*requests, strict=True)
        command = c.CommandBatch(commands=commands) if len(commands) > 1 else commands[0]
        reply = await self.controller.propose(command, timeout_ms=_earliest_ms(deadlines))
        return reply.replies if isinstance(reply, c.BatchApplied) else [reply] * len(commands)

    def _refused(self, command: c.CatalogCommand, reply: c.CatalogRefused) -> RequestRefused:
        if reply.reason == PROTECTED_REASON:
            return protection_refusal(reply.message)
        is_full = reply.reason == c.CatalogReason.QUOTA
        return RequestRefused(
            public_reason(reply.reason),
            reply.message,
            limit=full_limit(self.catalog, command) if is_full else None,
            retriable=True if reply.reason == c.CatalogReason.STALE else None,
        )


def _has_many_filters(value: bytes) -> bool:
    """Returns whether a queue has too many MQTT filters for a batch of commands. Each filter and
    each wildcard changes a page, and a batch is applied without yielding."""
    return len(value) > _BATCHED_FILTER_BYTES_MAX and has_filters(value)


async def _join_round[Q, T](rounds: SharedRounds[Q, T], item: Q, deadline: Deadline) -> T:
    """Adds an item to the next request that concurrent callers share, and returns its result.

    Tries again if a round has ended at the earlier deadline of another caller.
    """
    try:
        async with asyncio.timeout_at(deadline.at + _LATE_S):
            while True:
                try:
                    return await rounds.ask(item)
                except ControllerUnavailable:
                    if deadline.left_s() < _LATE_S:
                        raise
    except TimeoutError:
        raise ControllerUnavailable("the controller did not answer in time") from None


def _earliest_ms(deadlines: Sequence[Deadline]) -> int:
    return int(min(deadlines, key=attrgetter("at")).left_s() * 1000)


def found[T](lookup: Callable[[], T], *, is_fresh: bool) -> T:
    """Returns `lookup()`. If the catalog may be stale, a refusal becomes NO_LEADER."""
    try:
        return lookup()
    except RequestRefused as refused:
        if is_fresh:
            raise
        raise RequestRefused(
            "NO_LEADER", f"{refused.error.message}, as far as known here: no controller leader"
        ) from refused


def full_limit(catalog: TopicCatalog, command: c.CatalogCommand) -> tuple[str, int] | None:
    """Returns the name and value of the limit that the command would exceed, if any."""
    limits: list[LimitUsage] = []  # with the usage after the command
    match command:
        case t.CreateTopic(is_shared=True):
            limits = _shared_limits(catalog, command)
        case t.CreateTopic():
            limits = [LimitUsage("topics", TOPICS_MAX, catalog.topic_count + 1)]
            limits += _partition_limits(catalog, command, command.partitions)
        case t.BeginGrowth() if (topic := catalog.topic_by_id(command.topic_id)) is not None:
            limits = [LimitUsage("growths_per_topic", GROWTHS_MAX, len(topic.growths) + 1)]
            limits += _partition_limits(catalog, topic, command.partitions - topic.partitions)
        case t.AlterTopic():
            topic = catalog.topic_by_id(command.topic_id)
            if topic is not None and command.replication_factor:
                more = (command.replication_factor - topic.replication_factor) * topic.partitions
                limits = [LimitUsage("replicas", REPLICAS_MAX, catalog.replica_count + more)]
            limits += _operation_limits(catalog)
        case t.CreateSubscription():
            topic = catalog.topic_by_id(command.topic_id)
            used = subscription_limits(catalog, topic.number if topic else 0, command.kind)
            limits = [LimitUsage(name, limit, count + 1) for name, limit, count in used]
        case o.PutObject() if not catalog.is_paged(command.kind, command.topic_id):
            limits = _object_limits(catalog, command)
        case o.DeclareQueue() if command.topic.is_shared:
            limits = _shared_limits(catalog, command.topic)
        case o.DeclareQueue():
            subscription = replace(command.subscription, topic_id=command.put.topic_id)
            return (
                full_limit(catalog, command.put)
                or (None if command.put.topic_id else full_limit(catalog, command.topic))
                or full_limit(catalog, subscription)
            )
        case x.PutExchange():
            return full_routing_limit(catalog, 1, ())
        case x.AddBindings():
            return full_routing_limit(catalog, 0, command.bindings)
        case c.RegisterMember():
            added_nodes = 0 if command.member.parent_id else 1  # A worker has a parent node.
            limits = [
                LimitUsage("nodes", MEMBERS_MAX, len(catalog.machines()) + added_nodes),
                LimitUsage("workers", ALL_WORKERS_MAX, len(catalog.members()) + 1),
            ]
        case c.StartOperation():
            limits = _operation_limits(catalog)
    return next(((name, limit) for name, limit, usage in limits if usage > limit), None)


def _object_limits(catalog: TopicCatalog, command: o.PutObject) -> list[LimitUsage]:
    old = catalog.objects.get((command.kind, command.name))
    size = catalog.object_bytes + len(command.value) - len(old.value if old else b"")
    return [
        LimitUsage("catalog_objects", OBJECTS_MAX, len(catalog.objects) + (0 if old else 1)),
        LimitUsage("catalog_object_bytes", ALL_OBJECTS_BYTES_MAX, size),
    ]


def _shared_limits(catalog: TopicCatalog, command: t.CreateTopic) -> list[LimitUsage]:
    count = catalog.shared.counters.topics + 1
    shared_topics = LimitUsage("shared_topics", shared_model.SHARED_TOPICS_MAX, count)
    partitions, replicas, *namespace_quota = _partition_limits(catalog, command, 1)
    if catalog.shared_groups():  # The topic needs no new Raft group.
        return [shared_topics, *namespace_quota]
    return [shared_topics, partitions, replicas, *namespace_quota]


def _partition_limits(
    catalog: TopicCatalog, topic: Topic | t.CreateTopic, added: int
) -> list[LimitUsage]:
    """Returns the limits on partitions and on replicas, and then any quota of the namespace."""
    added_replicas = added * topic.replication_factor
    limits = [
        LimitUsage("partitions", PARTITIONS_MAX, catalog.partition_count + added),
        LimitUsage("replicas", REPLICAS_MAX, catalog.replica_count + added_replicas),
    ]
    namespace = namespace_of(topic.name)
    quota = catalog.namespace_quota(namespace)
    if quota is not None and quota.partitions_max:
        wanted = catalog.partitions_in(namespace) + added
        limits.append(LimitUsage("partitions_per_namespace", quota.partitions_max, wanted))
    return limits


def _operation_limits(catalog: TopicCatalog) -> list[LimitUsage]:
    running = len(catalog.running_operations())
    return [
        LimitUsage("running_operations", RUNNING_OPERATIONS_MAX, running + 1),
        LimitUsage("operations", OPERATIONS_MAX, len(catalog.operations()) + 1),
    ]
