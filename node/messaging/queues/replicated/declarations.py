"""Creates, changes and deletes the queues that all protocol adapters share.

A queue consists of a topic, a subscription and an *object*, the catalog row with its name and
attributes. It *owns* the topic or subscription if that was created for it.

The methods that take a `request_id` build a catalog command from the current catalog, once for each
attempt. They return None if nothing is to be written.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import replace
from functools import partial

from google.protobuf.field_mask_pb2 import FieldMask

from cluster.controller.commands import Done
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.subscriptions.service import AdminSubscriptions
from node.log.topics import AdminTopics
from node.messaging.queues.replicated.adoption import check_adoption
from node.messaging.queues.replicated.directory import SUBSCRIPTION, NamedQueue, QueueDirectory
from node.messaging.queues.spec import (
    QueueChange,
    QueueSpec,
    storage_config,
)
from node.store.metadata.first_subscription import with_default_start
from node.store.metadata.holding_queues import HOLDING_ATTRIBUTE
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.access import CatalogObjects, not_known
from node.store.metadata.objects.group_holds import needed_subscriptions
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.partition_router import full_name
from node.store.metadata.policies.matching import ResourceKind, Subject
from node.store.metadata.policies.subjects import named_subject, queue_kind
from node.store.metadata.remnants import Deletion, sparing_letters
from node.store.metadata.routing.filter_index import FILTERS_ATTRIBUTE, without_a_portion
from node.store.metadata.subscription_names import named_subscription
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import subscription_settings as settings
from node.store.metadata.topics.model import (
    ClosedTopic,
    Subscription,
    SubscriptionKind,
    Topic,
    namespace_of,
)
from node.store.metadata.topics.names import SEPARATOR
from node.store.metadata.topics.queue_settings import NotForStreams
from node.store.metadata.topics.recorded_arguments import with_recorded
from node.store.metadata.topics.topic_settings import feature_level_of, settings_of, violations
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import Earliest, StartPosition
from quorumq.v1.queues_pb2 import QueueConfig

ATTRIBUTE_BYTES_MAX = 60 << 10

_SPARE_SUBSCRIPTION = "messages"
# Takes the place of the creation in a command whose topic already exists.
_NO_TOPIC = t.CreateTopic(name="", partitions=0, replication_factor=0, settings=b"", assignment=())


class QueueDeclarations:
    """Manages queues by their keys, which are escaped names with a namespace.

    One catalog command creates a queue's topic, subscription and object. The object is marked
    `is_opening` until every partition has opened the subscription. Any request that finds the mark
    completes that step, so a node can die at any point without leaving an unusable queue.

    A queue with a new shared topic needs no mark, because the leader opens it no later than its
    first use (node/store/shared/openings.py).
    """

    def __init__(
        self,
        objects: CatalogObjects,
        topics: AdminTopics,
        subscriptions: AdminSubscriptions,
        wall_ms: Callable[[], int],
    ) -> None:
        self.directory = QueueDirectory(objects.catalog)
        self._objects = objects
        self._catalog = objects.catalog
        self._topics = topics
        self._subscriptions = subscriptions
        self._wall_ms = wall_ms

    async def find(self, key: str, call: Call, *, fresh: bool) -> NamedQueue | None:
        """Returns an open queue. Unless `fresh` is set, this node's catalog may answer alone."""
        queue = None if fresh else self.directory.get(key)
        if queue is not None and not queue.is_opening:
            return queue
        deadline = Deadline.of(call)
        await self.current(key, call)
        return await self._opened(key, deadline)

    async def current(self, key: str, call: Call) -> NamedQueue | None:
        """Returns a queue after catching up with the controller, even if it is not open yet."""
        is_fresh = await self._objects.refresh(Deadline.of(call))
        queue = self.directory.get(key)
        if queue is None and not is_fresh:
            raise not_known(f"queue {key}")
        return queue

    async def refresh(self, call: Call) -> None:
        """Catches up with the controller if that answers in time."""
        await self._objects.refresh(Deadline.of(call))

    async def declare(
        self, key: str, name: str, spec: QueueSpec, call: Call, *, counts_next: bool = False
    ) -> NamedQueue | None:
        """Returns the new queue, or None after a lost race. `spec.topic` is a full name.

        `counts_next` promises that the caller's next request goes to the queue's leader, which then
        opens a shared queue.
        """
        deadline = Deadline.of(call)
        # TOPIC::SUBSCRIPTION may name a subscription that this node has yet to learn of.
        write = self._objects.write if SEPARATOR in name else self._objects.create
        stored = await write(partial(self._declaration, key, name, spec), deadline)
        if stored is None:
            return None
        queue = self.directory.get(key)
        needs_opening = queue and not (queue.is_opening or queue.is_stream or counts_next)
        if queue and needs_opening and not self.opens_itself(queue):
            await self._begin(queue, deadline)
        queue = await self._opened(key, deadline)
        return queue if queue and queue.subscription_id == stored.subscription_id else None

    def check(self, key: str, name: str, spec: QueueSpec) -> None:
        """Builds the command of `declare` without proposing it. Raises RequestRefused."""
        self._declaration(key, name, spec, request_id=0)

    def opens_itself(self, queue: NamedQueue) -> bool:
        """Returns whether a new queue has a leader, which opens it without being asked."""
        topic = self._catalog.topic_by_id(queue.topic_id)
        if topic is None or not (topic.is_shared and queue.owns_topic):
            return False
        return self._subscriptions.router.reaches_leader(topic.group_ids[0])

    async def update(
        self, key: str, change: Callable[[NamedQueue], QueueChange], call: Call
    ) -> NamedQueue:
        deadline = Deadline.of(call)
        await self._objects.write(partial(self._change, key, change), deadline)
        if (queue := await self._opened(key, deadline)) is None:
            raise _no_queue(key)
        return queue

    async def record_arguments(
        self, queue: NamedQueue, asked: QueueConfig, call: Call, *, replaces: bool
    ) -> QueueConfig | None:
        """Applies `with_recorded` to a declared queue. Returns its settings if they change."""
        topic, row = self._rows(queue)
        config = pb.SubscriptionConfig.FromString(row.settings)
        recorded = with_recorded(config.declared, asked, replaces=replaces)
        if recorded == config.declared or self._catalog.why_read_only(topic):
            return None

        def make() -> t.AlterSubscription:
            if (latest := self._catalog.subscription_by_id(queue.subscription_id)) is None:
                raise RequestRefused("OPERATION_CONFLICT", "the queue was deleted", retriable=True)
            config.ParseFromString(latest.settings)
            config.declared.CopyFrom(with_recorded(config.declared, asked, replaces=replaces))
            return t.AlterSubscription(
                subscription_id=latest.subscription_id,
                settings_version=latest.settings_version,
                settings=settings.stored(config),
            )

        await self._subscriptions.access.command(make, t.SubscriptionAltered, Deadline.of(call))
        return config.declared

    async def set_attribute(
        self, queue: NamedQueue, name: str, derive: Callable[[bytes], bytes], call: Call
    ) -> None:
        """Replaces an attribute with `derive(current value)`. An equal value is not written."""

        def make(request_id: int) -> o.PutObject | None:
            current = self.directory.get(queue.key)
            if current is None or current.subscription_id != queue.subscription_id:
                raise _no_queue(queue.key)
            old = current.attributes.get(name, b"")
            value = derive(old)
            if value == old:
                return None
            attributes = _checked_attributes({**current.attributes, name: value})
            return _put(current, request_id, attributes=attributes, is_opening=current.is_opening)

        await self._objects.write(make, Deadline.of(call))

    async def delete(
        self,
        queue: NamedQueue,
        call: Call,
        closed: tuple[ClosedTopic, ...] = (),
        *,
        spares_letters: bool = False,
    ) -> None:
        """Deletes what was created for the queue, but no topic that others need. It deletes no
        message if one of the `closed` topics has been reopened. With `spares_letters`, the queue's
        dead letters stay in a remnant."""
        topic = self._catalog.topic_by_id(queue.topic_id)
        if topic is None:
            return
        try:
            if not closed:  # A deletion that is refused must leave the filters.
                await self._remove_most_filters(queue, call)
            if not queue.owns_subscription:
                await self._objects.delete(partial(self._object_of, queue), Deadline.of(call))
            elif spares_letters:
                make = partial(self._sparing_deletion, queue, closed)
                await self._subscriptions.access.command(make, Done, Deadline.of(call))
            elif self.topic_deleted_with(queue):
                request = pb.DeleteTopicRequest(name=topic.name, topic_id=topic.topic_id)
                await self._topics.delete_topic(request, call, closed=closed)
            elif queue.is_stream:
                await self._subscriptions.delete_row(
                    queue.subscription_id, Deadline.of(call), closed
                )
            else:
                deletion = pb.DeleteSubscriptionRequest(
                    topic=topic.name, name=queue.subscription, subscription_id=queue.subscription_id
                )
                await self._subscriptions.delete_subscription(deletion, call, closed=closed)
        except RequestRefused:
            # Another caller may have been faster.
            if self._catalog.subscription_by_id(queue.subscription_id) is not None:
                raise

    def topic_deleted_with(self, queue: NamedQueue) -> Topic | None:
        topic = self._catalog.topic_by_id(queue.topic_id) if queue.owns_topic else None
        return None if topic is None or self._is_needed_by_others(queue, topic) else topic

    def _is_needed_by_others(self, queue: NamedQueue, topic: Topic) -> bool:
        """The stream subscriptions of a stream queue are its readers, and end with it."""
        if queue.is_stream:
            return bool(self._catalog.queues_of(topic.number))
        return len(needed_subscriptions(self._catalog, topic, self._wall_ms())) > 1

    def _sparing_deletion(self, queue: NamedQueue, closed: tuple[ClosedTopic, ...]) -> Deletion:
        deletion: Deletion
        if topic := self.topic_deleted_with(queue):
            deletion = t.DeleteTopic(topic_id=topic.topic_id, closed=closed)
        else:
            deletion = t.DeleteSubscription(subscription_id=queue.subscription_id, closed=closed)
        return sparing_letters(self._catalog, deletion)

    async def _remove_most_filters(self, queue: NamedQueue, call: Call) -> None:
        """Removes MQTT filters in portions, since thousands at once would stall every node."""
        filters = queue.attributes.get(FILTERS_ATTRIBUTE, b"")
        while (fewer := without_a_portion(filters)) != filters:
            await self.set_attribute(queue, FILTERS_ATTRIBUTE, without_a_portion, call)
            filters = fewer

    def _object_of(self, queue: NamedQueue) -> StoredObject | None:
        row = self._catalog.object_by_name(QUEUE_KIND, queue.key)
        return row if row is not None and row.subscription_id == queue.subscription_id else None

    async def _opened(self, key: str, deadline: Deadline) -> NamedQueue | None:
        """Returns the queue once all of its partitions can deliver."""
        while (queue := self.directory.get(key)) is not None and queue.is_opening:
            if await self._begin(queue, deadline):
                await self._objects.write(partial(self._end_of_opening, queue), deadline)
        return queue

    async def _begin(self, queue: NamedQueue, deadline: Deadline) -> bool:
        """Opens the queue in all of its partitions. Returns False if it was deleted meanwhile."""
        try:
            await self._subscriptions.begin(*self._rows(queue), deadline)
        except RequestRefused:
            if self._object_of(queue) is not None:
                raise
            return False
        return True

    def _end_of_opening(self, opened: NamedQueue, request_id: int) -> o.PutObject | None:
        queue = self.directory.get(opened.key)
        if queue is None or not queue.is_opening or self._object_of(opened) is None:
            return None
        return _put(queue, request_id, attributes=queue.attributes, is_opening=False)

    def _rows(self, queue: NamedQueue) -> tuple[Topic, Subscription]:
        topic = self._catalog.topic_by_id(queue.topic_id)
        row = self._catalog.subscription_by_id(queue.subscription_id)
        assert topic is not None, f"queue {queue.key} is outdated"
        assert row is not None, f"queue {queue.key} is outdated"
        return topic, row

    def _storage_for(self, key: str, name: str, spec: QueueSpec) -> tuple[str, Topic | None, str]:
        """Returns a new queue's topic name, that topic if it exists, and its subscription name.

        A name of the form TOPIC::SUBSCRIPTION can refer to an existing subscription. If the usual
        topic exists with `retention_keeps_backlog`, the queue uses the spec's spare topic, if any.
        """
        topic_name = full_name(spec.topic or key)
        topic = self._catalog.topic_by_name(topic_name)
        named = None if topic else named_subscription(self._catalog, namespace_of(key), name)
        if named is not None and not spec.is_stream:
            named_topic, subscription = named
            if spec.may_name(named_topic.name):
                return named_topic.name, named_topic, subscription.name
        if topic and spec.spare_topic and settings_of(topic).is_set_to_keep_backlog:
            # A subscription called `queue` would be a second queue, with the spare topic's name.
            spare = self._catalog.topic_by_name(spec.spare_topic)
            return spec.spare_topic, spare, _SPARE_SUBSCRIPTION
        return topic_name, topic, spec.subscription or SUBSCRIPTION

    def _declaration(
        self, key: str, name: str, spec: QueueSpec, request_id: int
    ) -> o.DeclareQueue | None:
        """Returns the command that creates the queue, or None if its key is taken. The command
        reuses an existing topic or subscription, which the queue then does not own."""
        if self.directory.get(key) is not None:
            return None
        if (taken := self._catalog.object_by_name(QUEUE_KIND, key)) is not None:
            if not taken.topic_id:  # An exclusive queue has the key.
                return None
            raise RequestRefused("ALREADY_EXISTS", f"the object {key} is not a valid queue")
        topic_name, topic, subscription = self._storage_for(key, name, spec)
        row = self._catalog.subscription_by_name(topic.number, subscription) if topic else None
        if topic is not None and (row is None or spec.is_stream):
            check_adoption(self._catalog, name, topic, spec)
        elif row is not None and row.kind is not SubscriptionKind.QUEUE:
            text = f"subscription {subscription} of {topic_name} is a stream, not a queue"
            raise RequestRefused("ALREADY_EXISTS", text)
        # The policies that match this subject decide how a new topic is stored.
        subject = named_subject(key, queue_kind(spec.subscription_config.declared), name)
        if served := spec.attributes.get(HOLDING_ATTRIBUTE):
            subject = named_subject(served.decode(), ResourceKind.TOPIC)
        new_topic = _NO_TOPIC if topic else self._new_topic(topic_name, spec, subject)
        definition = QueueDefinition(
            name=name,
            owns_topic=topic is None,
            owns_subscription=row is None or spec.is_stream,
            is_opening=not (new_topic.is_shared or spec.is_stream),
            attributes=_checked_attributes(spec.attributes),
        )
        if topic is not None:
            spec = replace(spec, start=with_default_start(self._catalog, topic, spec.start))
        return o.DeclareQueue(
            put=o.PutObject(
                kind=QUEUE_KIND,
                name=key,
                value=definition.SerializeToString(deterministic=True),
                revision=0,
                topic_id=topic.topic_id if topic else "",
                subscription_id=row.subscription_id if row else "",
                request_id=request_id,
            ),
            topic=new_topic,
            subscription=_new_subscription(topic_name, subscription, spec, topic is None),
        )

    def _new_topic(self, name: str, spec: QueueSpec, queue: Subject) -> t.CreateTopic:
        config = storage_config(spec.topic_config)
        if wrong := violations(config, feature_level_max=feature_level_of(self._catalog)):
            raise settings.bad_config(*wrong[0])
        return self._topics.create_command(name, config, queue, prefers_shared=spec.prefers_shared)

    def _change(
        self, key: str, change: Callable[[NamedQueue], QueueChange], request_id: int
    ) -> o.ChangeQueue:
        if (queue := self.directory.get(key)) is None:
            raise _no_queue(key)
        if queue.is_stream:
            raise NotForStreams("changing its attributes")
        wanted = change(queue)
        topic, _ = self._rows(queue)
        alter_topic = t.AlterTopic(
            topic_id=topic.topic_id,
            settings_version=topic.settings_version,
            settings=topic.settings,
        )
        if queue.owns_topic and (wanted.topic_config is not None or wanted.topic_fields):
            mask = FieldMask(paths=wanted.topic_fields)
            request = pb.AlterTopicRequest(config=wanted.topic_config, update_mask=mask)
            _, alter_topic = self._topics.alter_command(topic.name, topic.topic_id, request)
        alteration = pb.AlterSubscriptionRequest(
            topic=topic.name,
            config=wanted.subscription_config,
            update_mask=FieldMask(paths=wanted.subscription_fields),
        )
        attributes = _checked_attributes({**queue.attributes, **wanted.attributes})
        return o.ChangeQueue(
            put=_put(queue, request_id, attributes=attributes, is_opening=queue.is_opening),
            topic=alter_topic,
            subscription=self._subscriptions.alter_command(queue.subscription_id, alteration),
        )


def _new_subscription(
    topic: str, name: str, spec: QueueSpec, is_new_topic: bool
) -> t.CreateSubscription:
    if spec.is_stream:
        stored = settings.stored(spec.subscription_config)
        return t.CreateSubscription(
            topic_id="", name=name, kind=SubscriptionKind.STREAM, settings=stored, start=b""
        )
    config = deepcopy(spec.subscription_config)
    config.kind = pb.SUBSCRIPTION_KIND_QUEUE
    settings.check(config, topic=topic)
    if spec.start.HasField("offset"):
        raise bad_request("start", "a queue cannot begin at an offset")
    start = StartPosition(earliest=Earliest()) if is_new_topic else spec.start
    return t.CreateSubscription(
        topic_id="",
        name=name,
        kind=SubscriptionKind.QUEUE,
        settings=settings.stored(settings.with_stored_filter(config, b"")),
        start=start.SerializeToString(),
    )


def _put(
    queue: NamedQueue, request_id: int, *, attributes: Mapping[str, bytes], is_opening: bool
) -> o.PutObject:
    definition = QueueDefinition(
        name=queue.name,
        owns_topic=queue.owns_topic,
        owns_subscription=queue.owns_subscription,
        is_opening=is_opening,
        attributes=attributes,
    )
    return o.PutObject(
        kind=QUEUE_KIND,
        name=queue.key,
        value=definition.SerializeToString(deterministic=True),
        revision=queue.revision,
        topic_id=queue.topic_id,
        subscription_id=queue.subscription_id,
        request_id=request_id,
    )


def _checked_attributes(attributes: Mapping[str, bytes]) -> Mapping[str, bytes]:
    """Returns the attributes if they fit. MQTT filters have a limit of their own."""
    size = sum(len(value) for name, value in attributes.items() if name != FILTERS_ATTRIBUTE)
    if size > ATTRIBUTE_BYTES_MAX:
        text = f"have {size} bytes, but at most {ATTRIBUTE_BYTES_MAX} are allowed"
        raise settings.bad_config("attributes", text)
    return attributes


def _no_queue(key: str) -> RequestRefused:
    return RequestRefused("SUBSCRIPTION_NOT_FOUND", f"there is no queue {key}")
