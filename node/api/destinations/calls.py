"""Defines the calls that create the queues and topics of ActiveMQ clients on first use.

A *destination* is a queue or topic as a JMS or STOMP client names it. A `Subscriber` is a durable
subscription or the queue of a virtual topic; if it has patterns, it has one *member* queue on each
matching topic. A topic's delayed messages wait in its *holding queue*. Temporary destinations and
client ids are exclusive queues in a node's memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.exchange_rights import dead_letter_rights, exchange_right
from node.api.access.queue_rights import declaring, naming_subscriptions, with_chosen_name
from node.api.access.rules import CREATE_TOPIC, DELETE_TOPIC, denied, missing_right
from node.api.admin.service import AdminService
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.destinations.directory import (
    ATTRIBUTE,
    DEAD_LETTER_QUEUE,
    DIRECT_SUFFIX,
    DURABLE_PREFIX,
    DestinationDirectory,
    Subscriber,
    is_pattern,
    literal_start,
    subscriber_of,
    with_further_word,
)
from node.api.destinations.queue_specs import (
    STORAGE,
    queue_spec,
    subscription_config_for,
)
from node.api.destinations.temporary_topic import TemporaryTopic
from node.api.queues.consuming import ConsumingApi, FollowingApi
from node.api.queues.named_queues import NamedQueueApi
from node.base.records.ingest import FEATURES, PRIORITY_MAX, BatchLimits
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.messaging.live.service import LiveFanOut
from node.messaging.queues.following.readers import TopicReaders
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.spec import QueueSpec
from node.messaging.queues.transient.directory import reply_target
from node.messaging.queues.transient.owner import QueueLocked, QueueOwner
from node.messaging.queues.transient.queue import ExclusiveQueue
from node.messaging.routing.router import Route, RoutedQueue
from node.messaging.routing.service import RoutingCore
from node.store.metadata.holding_queues import (
    HOLDING_ATTRIBUTE,
    HOLDING_EXCHANGE,
    holding_key,
    holding_topic,
)
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.model import REPLICATION_FACTOR, Topic
from node.store.metadata.topics.names import escape
from node.store.metadata.topics.queue_settings import subscription_config_of
from node.store.metadata.topics.subscription_settings import effective_config
from node.store.metadata.topics.topic_settings import settings_of
from node.v1.objects_pb2 import AuditedQueue
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import Earliest, StartPosition
from quorumq.v1.queues_pb2 import (
    DeleteQueueRequest,
    QueueConfig,
)

__all__ = [
    "DestinationApi",
    "ExclusiveQueue",
    "NamedQueue",
    "SendTarget",
    "Topic",
]


# A subscriber that is not durable may fall this far behind.
TOPIC_RETENTION_MS = 3_600_000
_ATTEMPTS_MAX = 5  # if other callers create or delete the destination meanwhile


class SendTarget(NamedTuple):
    """Describes how the messages of one destination are stored, until the catalog changes."""

    route: Route
    resource: str  # as ACL entries name it; empty for a reply address of AMQP
    is_replicated: bool
    takes_dedup_ids: bool
    takes_priorities: bool = True
    # For a holding queue, these are its topic's limits, if they differ from the queue's own.
    limits: BatchLimits | None = None


class DestinationApi:
    """Finds, creates and deletes destinations. The methods take names as clients give them, in the
    caller's namespace, and raise RequestRefused.

    Creating a queue needs `admin` on it, a topic `create`, and a subscriber's queue `consume` on
    its topic. Finding a destination needs no right, because each use of it is checked.
    """

    def __init__(
        self,
        queues: NamedQueues,
        routing: RoutingCore,
        router: PartitionRouter,
        admin: AdminService,
        readers: TopicReaders,
        admission: Admission,
        *,
        live: LiveFanOut,
    ) -> None:
        self.directory = DestinationDirectory(
            router.catalog, queues.declarations.directory, queues.transient.directory
        )
        self.follow = FollowingApi(readers, admin.partitions, admission).follow
        self._queues = queues
        self._transient = queues.transient.directory
        self._live = live
        self._routing = routing
        self.barrier = routing.barrier
        self.join = routing.barrier.join
        self._catalog = router.catalog
        self._admission = admission
        self.hides_names = admission.hides_names
        self._create_topic = admission.change(
            "CreateTopic", partial(admin.topics.create_topic, prefers_shared=True), CREATE_TOPIC
        )
        self._delete_topic = admission.change(
            "DeleteTopic", self._delete_unused_topic, DELETE_TOPIC
        )
        self._admin = admin
        self._named = NamedQueueApi(queues, admission)
        self._watchers: dict[Callable[[], None], None] = {}
        self._is_change_due = False
        router.watch_catalog(self._changed)
        self._transient.watch_announcements(self._changed)

    @property
    def version(self) -> int:
        """Rises with every change of the catalog or of the announced temporary destinations."""
        return self._catalog.version + self._transient.announcement_changes

    def watch(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Calls the listener soon after each rise of `version`. The result unsubscribes it."""
        self._watchers[listener] = None
        return partial(self._watchers.pop, listener, None)

    async def catch_up(self, context: RequestContext, *, is_thorough: bool = False) -> None:
        """Waits for the destinations whose creation an ActiveMQ client has seen. With
        `is_thorough` it asks the controller, so that those of all protocols are known."""
        with AS_REFUSALS:
            await self.barrier.catch_up(Deadline.of(context))
            if is_thorough:
                await self._routing.topology.refresh(Deadline.of(context))

    def handle(self, queue: NamedQueue) -> QueueHandle:
        if (handle := self._queues.known(queue.key)) is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"queue {queue.name} was deleted")
        return handle

    def may_consume(self, topic: str, subscription: str | None, context: RequestContext) -> bool:
        return self._allows(context, Permission(Action.CONSUME, topic, subscription))

    def may_see_temporary(self, name: str, claimant: bytes, context: RequestContext) -> bool:
        """Returns whether an existing destination has this claimant, or may be described."""
        target = self.directory.exclusive(context.namespace, name)
        return target is not None and (
            target.claimant == claimant or self._allows(context, _seeing(target.key))
        )

    def may_see_subscriber(self, subscriber: Subscriber, context: RequestContext) -> bool:
        needed = self._subscriber_rights(subscriber, context)
        return any(self._allows(context, replace(one, action=Action.DESCRIBE)) for one in needed)

    def visible_names(self, pattern: str, context: RequestContext, *, of_topics: bool) -> list[str]:
        """Returns the matching topics or queues on which the caller has any right."""
        directory = self.directory
        namespace = context.namespace
        if of_topics:
            found = (
                (name, _seeing(one.name)) for name, one in directory.topics(namespace, pattern)
            )
        else:
            queues = directory.queues(namespace, pattern)
            found = ((one.name, _seeing(one.topic, one.subscription)) for one in queues)
        return [name for name, needed in found if self._allows(context, needed)]

    async def require_visible(
        self,
        name: str,
        action: Action,
        context: RequestContext,
        *,
        is_topic: bool,
        subscriber: Subscriber | None = None,
    ) -> None:
        """Denies the action unless the caller has some right on the name or on what it means."""

        def rule(_request: object, _context: object) -> list[Permission]:
            directory = self.directory
            namespace = context.namespace
            key = context.queue_key(name)
            rights = [Permission(Action.CREATE, key), _seeing(key)]
            if is_topic:
                rights.append(_seeing(directory.topic_resource(namespace, name)))
            elif (queue := directory.queue(namespace, name)) is not None:
                rights.append(_seeing(queue.topic, queue.subscription))
            if subscriber is not None:
                rights += self._subscriber_rights(subscriber, context)
                rights.append(_seeing(context.queue_key(name + DIRECT_SUFFIX)))
            needed = Permission(action, key, is_for_sending=action is Action.PRODUCE)
            return [] if any(map(context.has, rights)) else [needed]

        if self._admission.is_enabled and reply_target(name) is None:
            operation = "Publish" if action is Action.PRODUCE else "Consume"
            with AS_REFUSALS, await self._admission.admit(operation, context) as ticket:
                await self._admission.authorize(ticket, None, rule)

    def require_consuming(self, queue: NamedQueue, context: RequestContext) -> None:
        needed = _consuming(queue)
        if not self._allows(context, needed):
            refused = missing_right(context, needed)
            self._admission.record_denial("BrowseRecords", context, refused)
            raise refused

    async def run_browser(
        self,
        queue: NamedQueue,
        run: Callable[[Callable[[], None]], Awaitable[None]],
        context: RequestContext,
    ) -> None:
        """Cancels `run` and raises RequestRefused when the caller loses access to the queue. `run`
        gets a function that raises the same refusal, to call before each delivery."""
        with AS_REFUSALS, await self._admission.admit("BrowseRecords", context) as ticket:
            await self._admission.authorize(ticket, None, lambda *_: (_consuming(queue),))
            await ticket.guard(partial(run, ticket.check))

    def has_exchange(self, namespace: str, name: str) -> bool:
        return self._catalog.exchange(namespace, name) is not None

    async def find_exchange(self, name: str, context: RequestContext) -> bool:
        """Returns whether an exchange exists, to a caller who may consume from it."""
        with AS_REFUSALS, await self._admission.admit("Consume", context) as ticket:
            needed = exchange_right(Action.CONSUME, context.namespace, name)
            await self._admission.authorize(ticket, None, lambda *_: (needed,))
        await self.catch_up(context)
        return self.has_exchange(context.namespace, name)

    # --- sending ---------------------------------------------------------------------------------

    def queue_target(self, namespace: str, name: str) -> SendTarget | None:
        """Returns None unless a replicated or exclusive queue of this name is ready."""
        if (queue := self.directory.queue(namespace, name)) is not None:
            topic = self._catalog.topic_by_id(queue.topic_id)
            is_ready = not queue.is_opening and not self.lacks_dead_letter_queue(namespace, queue)
            return self._topic_target(namespace, topic) if topic and is_ready else None
        if (target := reply_target(name) or self.directory.exclusive(namespace, name)) is None:
            return None
        resource = "" if target.is_mailbox else target.key
        route = self._route(namespace, RoutedQueue(name, resource, target=target))
        return SendTarget(route, resource, is_replicated=False, takes_dedup_ids=False)

    def topic_target(self, namespace: str, name: str, *, is_open: bool) -> SendTarget | None:
        """Returns None if the caller must call `open_topic` first. `is_open` means that it just
        has, so subscribers that still lack a member are ignored."""
        topic = self.directory.topic(namespace, name)
        if topic is None or (not is_open and any(self.directory.lacking_member(namespace, name))):
            return None
        return self._topic_target(namespace, topic)

    def holding_target(self, namespace: str, target: SendTarget) -> SendTarget | None:
        """Returns where the delayed messages of a topic wait, with the rights of that topic."""
        topic = self._catalog.topic_by_name(target.resource)
        if topic is None or (holding := holding_topic(self._catalog, topic.name)) is None:
            return None
        queue = self._queues.declarations.directory.get(holding.name)
        if queue is None or queue.is_opening:
            return None
        limits = settings_of(topic).limits
        return target._replace(
            route=self._route(namespace, RoutedQueue(topic.name, topic.name, None, queue.topic_id)),
            takes_dedup_ids=settings_of(holding).machine.dedup_window_count > 0,
            limits=None if limits == settings_of(holding).limits else limits,
        )

    async def open_holding_queue(self, target: SendTarget, context: RequestContext) -> None:
        """Creates the holding queue of a topic, for a caller who may send to that topic.

        It does nothing if the cluster is full, or if the name is taken.
        """
        topic = self._catalog.topic_by_name(target.resource)
        key = holding_key(target.resource)
        if topic is None:
            return
        declarations = self._queues.declarations
        with ignoring("QUOTA"), AS_REFUSALS:
            if self._catalog.topic_by_name(key) is None:
                await declarations.declare(
                    key, key.partition("/")[2], _holding_spec(topic), context
                )
            if holding_topic(self._catalog, topic.name) is not None:
                await declarations.find(key, context, fresh=False)  # This completes its opening.

    # --- replicated destinations -----------------------------------------------------------------

    async def find_queue(self, name: str, context: RequestContext) -> NamedQueue | None:
        await self.catch_up(context)
        with AS_REFUSALS:
            key = context.queue_key(name)
            queue = await self._queues.declarations.find(key, context, fresh=False)
            if queue is not None and self.lacks_dead_letter_queue(context.namespace, queue):
                await self.open_dead_letter_queue(context)
            return queue

    async def open_queue(
        self, name: str, context: RequestContext, settings: QueueConfig | None = None
    ) -> NamedQueue:
        """Returns the queue, and creates it if missing. With `settings`, which must be validated
        already, a queue whose deletion is due is created anew."""
        if (queue := await self.find_queue(name, context)) is not None:
            with AS_REFUSALS:
                if settings is None or await self.handle(queue).claim(context):
                    return queue
        right = Permission(Action.ADMIN, context.queue_key(name))
        needed = [declaring(right, exists=False, forwards=settings is not None)]
        if settings is not None:
            needed += dead_letter_rights(self._catalog, context.namespace, settings)
        spec = naming_subscriptions(queue_spec(name, context, settings), context)
        return await self._declare_audited(name, spec, needed, context)

    async def open_dead_letter_queue(self, context: RequestContext) -> None:
        """Creates ActiveMQ.DLQ if missing. This needs no right, as the broker itself uses it."""
        queue = self.directory.queue(context.namespace, DEAD_LETTER_QUEUE)
        if queue is None or queue.is_opening:
            spec = queue_spec(DEAD_LETTER_QUEUE, context)
            with AS_REFUSALS:
                await self._declare(DEAD_LETTER_QUEUE, spec, context)

    async def open_topic(self, name: str, context: RequestContext) -> Topic:
        """Creates the topic if missing, and a member for each subscriber whose patterns match."""
        topic = await self._topic(name, context)
        for queue, subscriber in list(self.directory.lacking_member(context.namespace, name)):
            with ignoring("QUOTA"):  # The subscriber gets this error when it connects.
                await self._add_member(queue, subscriber, name, context)
        return topic

    async def open_subscriber(
        self, subscriber: Subscriber, context: RequestContext, settings: QueueConfig | None = None
    ) -> NamedQueue:
        """Returns the subscriber's queue, and adds missing members. An existing queue is kept."""
        if (queue := await self.find_queue(subscriber.name, context)) is None:
            start = StartPosition()
            topic = ""
            for name in subscriber.topics:
                if not is_pattern(name):
                    topic = (await self.open_topic(name, context)).name
            allowed = replace(
                subscriber,
                topics=tuple(self._allowed_part(one, context) for one in subscriber.topics),
            )
            spec = _subscriber_spec(
                allowed, "" if subscriber.has_members else topic, start, settings
            )
            needed = self._subscriber_rights(subscriber, context)
            if settings is not None and settings.HasField("dead_letter_exchange"):
                # The queue would go on forwarding after its creator has lost `consume`.
                needed.append(Permission(Action.ADMIN, topic))
                needed += dead_letter_rights(self._catalog, context.namespace, settings)
            queue = await self._declare_audited(subscriber.name, spec, needed, context)
        await self.add_members(subscriber.name, context)
        return queue

    async def find_subscriber(self, name: str, context: RequestContext) -> Subscriber | None:
        queue = await self.find_queue(name, context)
        return None if queue is None else subscriber_of(queue)

    async def delete_if_different(self, wanted: Subscriber, context: RequestContext) -> None:
        """Deletes a subscriber of this name that has another topic or selector, as JMS requires."""
        stored = await self.find_subscriber(wanted.name, context)
        if stored and not stored.serves(wanted):
            await self.delete_subscriber(stored, context)

    async def add_members(self, name: str, context: RequestContext) -> None:
        """Gives an existing subscriber a queue on each matching topic that has none yet."""
        queue = self.directory.queue(context.namespace, name)
        if queue is None:
            return
        stored = subscriber_of(queue)
        if stored and stored.has_members:
            for topic, member in self.directory.members(context.namespace, stored).items():
                if member is None or member.is_opening:
                    await self._add_member(queue, stored, topic, context)

    async def delete_queue(self, name: str, context: RequestContext) -> None:
        """Needs `admin`, and fails with OPERATION_CONFLICT if the queue has a consumer."""
        queue = await self.find_queue(name, context)
        names = [name]
        if queue is not None and subscriber_of(queue) is not None:
            names.append(name + DIRECT_SUFFIX)
        for queue_name in names:
            request = DeleteQueueRequest(name=queue_name, if_unused=True)
            await self._named.delete_queue(request, context)

    async def delete_topic(self, name: str, context: RequestContext) -> None:
        """Needs `delete`, and fails with OPERATION_CONFLICT if the topic has a subscription."""
        await self.catch_up(context, is_thorough=True)
        if (topic := self.directory.topic(context.namespace, name)) is not None:
            request = pb.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id)
            await self._delete_topic(request, context)
            await self.barrier.spread()

    async def delete_subscriber(self, subscriber: Subscriber, context: RequestContext) -> None:
        """Fails with OPERATION_CONFLICT if one of its queues has a consumer."""
        namespace = context.namespace

        async def delete(name: str) -> None:
            request = DeleteQueueRequest(name=name, if_unused=True)
            key = context.queue_key(name)
            run = partial(
                self._queues.delete, key, request, context, owner=None, check=lambda _: None
            )
            # The audit log has one entry for the subscriber, but each queue has its own messages.
            gate = self._admission.gate
            await gate.run("DeleteQueue", lambda *_: run(), AuditedQueue(name=key), context)

        async def delete_members() -> None:
            """Repeats the search, which is bounded. Each name is deleted only once, so the loop
            ends even if a sender keeps creating the member again."""
            deleted = set[str]()
            while subscriber.has_members:
                members = filter(None, self.directory.members(namespace, subscriber).values())
                names = [member.name for member in members if member.name not in deleted]
                if not names:
                    return
                deleted.update(names)
                for name in names:
                    await delete(name)

        async def run() -> None:
            # In this order a failure leaves no member behind, nor does a concurrent sender.
            await delete_members()
            await delete(subscriber.name)
            await delete_members()

        key = context.queue_key(subscriber.name)
        needed = [replace(one, alias=key) for one in self._subscriber_rights(subscriber, context)]
        audited = AuditedQueue(name=key)
        await self._admission.run_change("DeleteQueue", context, audited, lambda: needed, run)

    # --- resources of a connection ---------------------------------------------------------------

    async def hold(
        self, name: str, owner: QueueOwner, context: RequestContext, *, takes_messages: bool
    ) -> ExclusiveQueue:
        """Creates an exclusive queue for any user of the namespace. Raises QueueLocked.

        Without `takes_messages` it only reserves the name, and does not wait for other nodes.
        """
        with AS_REFUSALS, await self._admission.admit("DeclareExclusiveQueue", context):
            authorizer = context.authorizer
            key = context.queue_key(name)
            if authorizer and not authorizer.is_user_of(context.principal, context.namespace):
                who = context.principal.name
                raise denied(f"{who} has no right in the namespace {context.namespace}")
            config = QueueConfig(priority_max=PRIORITY_MAX, message_groups=True)
            for _ in range(_ATTEMPTS_MAX):
                queue = await self._queues.hold(key, name, config, owner, context)
                if queue is not None:
                    queue.resource = ""  # No ACL entry can name it in advance.
                    if takes_messages:
                        await self.barrier.spread()
                    return queue
            raise QueueLocked(name)

    async def open_temporary_topic(
        self, queue: ExclusiveQueue, context: RequestContext
    ) -> TemporaryTopic:
        """Turns a queue from `hold` into a topic, which lasts until the queue is closed."""
        topic = TemporaryTopic(self._queues, self._live, queue.storage_id)
        consumption = await ConsumingApi(self._admission).consume(queue, topic, context)
        topic.wake = consumption.wake
        topic.wake()
        return topic

    # --- internals -------------------------------------------------------------------------------

    def _changed(self) -> None:
        if self._watchers and not self._is_change_due:
            self._is_change_due = True
            asyncio.get_running_loop().call_soon(self._notify)

    def _notify(self) -> None:
        self._is_change_due = False
        for listener in list(self._watchers):
            if listener in self._watchers:
                listener()

    def _allows(self, context: RequestContext, permission: Permission) -> bool:
        """Unlike `context.has`, this holds before a call has admitted the context."""
        admission = self._admission
        return not admission.is_enabled or admission.authorizer.allows(
            context.principal, permission
        )

    def _route(self, namespace: str, queue: RoutedQueue) -> Route:
        exchange = self._catalog.exchange(namespace, DEFAULT_EXCHANGE)
        assert exchange is not None, "every namespace has it"
        return Route(
            exchange, [queue], is_provisional=self.barrier.is_cut_off and queue.target is None
        )

    def _topic_target(self, namespace: str, topic: Topic) -> SendTarget:
        route = self._route(namespace, RoutedQueue(topic.name, topic.name, topic_id=topic.topic_id))
        settings = settings_of(topic)
        return SendTarget(
            route,
            topic.name,
            is_replicated=True,
            takes_dedup_ids=settings.machine.dedup_window_count > 0,
            takes_priorities=bool(settings.limits.features & FEATURES["priority"]),
        )

    def lacks_dead_letter_queue(self, namespace: str, queue: NamedQueue) -> bool:
        """Returns whether the queue sends its dead letters to an ActiveMQ.DLQ that is missing."""
        key = effective_config(queue.subscription_config).dead_letter_routing_key
        return (
            key == DEAD_LETTER_QUEUE and self.directory.queue(namespace, DEAD_LETTER_QUEUE) is None
        )

    async def _declare_audited(
        self, name: str, spec: QueueSpec, needed: list[Permission], context: RequestContext
    ) -> NamedQueue:
        entry = AuditedQueue(name=context.queue_key(name))
        run = partial(self._declare, name, spec, context)
        return await self._admission.run_change("DeclareQueue", context, entry, lambda: needed, run)

    async def _declare(self, name: str, spec: QueueSpec, context: RequestContext) -> NamedQueue:
        """Returns the queue of this name, even if another caller has chosen its settings."""
        if name != DEAD_LETTER_QUEUE:
            await self.open_dead_letter_queue(context)
        key = context.queue_key(name)
        if self._transient.get(key) is not None:  # The catalog may not know it.
            raise QueueLocked(name)
        declarations = self._queues.declarations
        for _ in range(_ATTEMPTS_MAX):
            queue = await declarations.declare(key, name, with_chosen_name(key, spec), context)
            queue = queue or await declarations.find(key, context, fresh=True)
            if queue:
                await self.barrier.spread()
                return queue
        raise QueueLocked(name)

    async def _topic(self, name: str, context: RequestContext) -> Topic:
        await self.catch_up(context)
        if (topic := self.directory.topic(context.namespace, name)) is not None:
            return topic
        config = pb.TopicConfig(retention_ms=TOPIC_RETENTION_MS, retention_keeps_backlog=True)
        config.MergeFrom(STORAGE)
        await self.catch_up(context, is_thorough=True)
        for _ in range(_ATTEMPTS_MAX):
            if (topic := self.directory.topic(context.namespace, name)) is not None:
                return topic
            resource = self.directory.topic_resource(context.namespace, name)
            with ignoring("ALREADY_EXISTS"):
                await self._create_topic(
                    pb.CreateTopicRequest(name=resource, config=config), context
                )
        raise RequestRefused("OPERATION_CONFLICT", f"topic {name} cannot be created")

    async def _delete_unused_topic(
        self, request: pb.DeleteTopicRequest, context: RequestContext
    ) -> pb.DeleteTopicResponse:
        topic = self._catalog.topic_by_id(request.topic_id)
        if topic is not None and self._catalog.subscriptions_of(topic.number):
            raise RequestRefused("OPERATION_CONFLICT", f"topic {topic.name} has subscriptions")
        return await self._admin.topics.delete_topic(request, context)

    async def _add_member(
        self, queue: NamedQueue, subscriber: Subscriber, name: str, context: RequestContext
    ) -> None:
        """Creates the subscriber's queue on the topic `name`. This needs no right, because the
        subscriber's creator had the right on all matching topics."""
        topic = self.directory.topic(context.namespace, name)
        subscriber_topic = self._catalog.topic_by_id(queue.topic_id)
        if topic is None or subscriber_topic is None:
            return
        start = StartPosition(time_ms=queue.created_at_ms)
        if topic.number > subscriber_topic.number and not topic.restored_by:
            start = StartPosition(earliest=Earliest())
        member = subscriber.member(name)
        with AS_REFUSALS:
            await self._declare(member.name, _subscriber_spec(member, topic.name, start), context)

    def _allowed_part(self, pattern: str, context: RequestContext) -> str:
        """Narrows `a.>` to `a.*.>` unless the caller may consume the topic `a`, which the pattern
        matches but an ACL entry on `a.*` does not cover."""
        narrower = with_further_word(pattern)
        if narrower == pattern:
            return pattern
        name = literal_start(pattern).removesuffix(".")
        is_allowed = not name or self.may_consume(
            self.directory.topic_resource(context.namespace, name), None, context
        )
        return pattern if is_allowed else narrower

    def _subscriber_rights(
        self, subscriber: Subscriber, context: RequestContext
    ) -> list[Permission]:
        needed = []
        for name in subscriber.topics:
            if is_pattern(name):
                resource = f"{context.namespace}/{literal_start(name)}*"
            else:
                resource = self.directory.topic_resource(context.namespace, name)
            subscription = None if subscriber.has_members else escape(subscriber.name)
            needed.append(Permission(Action.CONSUME, resource, subscription))
        return needed


def _consuming(queue: NamedQueue) -> Permission:
    return Permission(Action.CONSUME, queue.topic, queue.subscription, alias=queue.key)


def _seeing(topic: str, subscription: str | None = None) -> Permission:
    return Permission(Action.DESCRIBE, topic, subscription, via_subscription=subscription is None)


def _holding_spec(topic: Topic) -> QueueSpec:
    policy = QueueConfig(length_max=0, dead_letter_exchange=HOLDING_EXCHANGE)
    storage = pb.TopicConfig()
    storage.CopyFrom(STORAGE)
    if topic.replication_factor > REPLICATION_FACTOR:
        storage.replication_factor = topic.replication_factor
    return QueueSpec(
        subscription_config=subscription_config_of(QueueConfig(durable=True), policy),
        topic_config=storage,
        attributes={HOLDING_ATTRIBUTE: topic.name.encode()},
    )


def _subscriber_spec(
    subscriber: Subscriber, topic: str, start: StartPosition, settings: QueueConfig | None = None
) -> QueueSpec:
    is_durable = subscriber.name.startswith(DURABLE_PREFIX)
    config = subscription_config_for(subscriber.name, settings, has_groups=not is_durable)
    if subscriber.selector:
        config.selector = subscriber.selector
    return QueueSpec(
        subscription_config=config,
        attributes={ATTRIBUTE: subscriber.stored()},
        topic=topic,
        subscription=escape(subscriber.name) if topic else "",
        start=start,
    )
