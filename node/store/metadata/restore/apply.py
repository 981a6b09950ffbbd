"""Applies the catalog commands that restore a backup, deterministically.

A restore creates each topic *hidden*, fills its partitions, and then reveals or discards it. Its
topics and users carry a *mark* with the id of the backup, by which a repeated restore recognizes
them. It never replaces an existing row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from cluster.controller.catalog import Handlers
from cluster.controller.commands import CatalogRefused, CatalogReply, Done
from node.store.metadata import kinds
from node.store.metadata.copies import history_of
from node.store.metadata.objects.apply import import_objects
from node.store.metadata.objects.commands import ImportObjects
from node.store.metadata.refusals import already_exists, over_limit, refusal
from node.store.metadata.restore import commands as r
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.security.model import is_user_principal
from node.store.metadata.topics.apply import create_subscription, create_topic, delete_topic
from node.store.metadata.topics.commands import (
    CreateTopic,
    DeleteTopic,
    SubscriptionCreated,
    TopicCreated,
    TopicReason,
)
from node.store.metadata.topics.growth import grown
from node.store.metadata.topics.model import NUMBER_MAX, NamedProducer, Topic, TopicCounters


def create_hidden_topic(tables: RoutingTables, command: r.CreateHiddenTopic) -> CatalogReply:
    name = command.topic.name
    mark = r.restore_mark(command.backup_id, command.original_id)
    existing = tables.topic_by_name(name) or tables.hidden_topic(name)
    if existing is not None:
        if existing.restored_by == mark:
            return TopicCreated(topic_id=existing.topic_id, already_existed=True)
        return already_exists(f"topic {name} exists already")
    reply = create_topic(tables, command.topic)
    if (topic := tables.topic_by_name(name)) is not None:
        if command.growths:
            topic = _with_growths(topic, command)
        history = history_of(tables, command)
        topic = replace(
            topic, restored_by=mark, is_hidden=True, created_at_ms=command.created_at_ms, **history
        )
        tables.put(topic)
        _count_hidden(tables, topic, 1)
        # A restored partition remembers its last redrive as operation 1, so skip that id.
        if tables.counters.next_operation == 1:
            tables.take_number("next_operation")
    return reply


def _with_growths(topic: Topic, command: r.CreateHiddenTopic) -> Topic:
    """Replays each addition of partitions, so that keys map to the same ones as before."""
    # A growth has a boundary offset for each partition that existed before it.
    topic = replace(topic, partitions=len(command.growths[0].boundary_offsets))
    for growth in command.growths:
        topic = grown(topic, growth)
    return topic


def end_hidden_topic(tables: RoutingTables, command: r.EndHiddenTopic) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if command.discards:
        if topic is not None and not topic.is_hidden:
            return already_exists(f"topic {topic.name} has been restored completely")
        if topic is not None:
            _count_hidden(tables, topic, -1)
        return delete_topic(tables, DeleteTopic(topic_id=command.topic_id))
    if topic is None:
        return refusal(TopicReason.TOPIC_NOT_FOUND, "the restore was aborted")
    if topic.is_hidden:
        # Count all subscriptions as older than the added partitions. One that had no position in
        # such a partition when the backup was taken then reads all of it.
        number = tables.numbers.next_subscription
        growths = tuple(replace(growth, next_subscription=number) for growth in topic.growths)
        tables.put(replace(topic, is_hidden=False, growths=growths))
        _count_hidden(tables, topic, -1)
    return Done()


def create_hidden_shared_topics(
    tables: RoutingTables, command: r.CreateHiddenSharedTopics
) -> CatalogReply:
    for shared in command.topics:
        reply = _create_hidden_shared(tables, command, shared)
        if isinstance(reply, CatalogRefused):
            # A refusal promises that nothing has changed, so a partial success cannot return it.
            return Done() if tables.changed else reply
    return Done()


def _create_hidden_shared(
    tables: RoutingTables, command: r.CreateHiddenSharedTopics, shared: r.HiddenSharedTopic
) -> CatalogReply:
    create = CreateTopic(
        name=shared.name,
        partitions=1,
        replication_factor=command.replication_factor,
        settings=shared.settings,
        assignment=command.assignment,
        is_shared=True,
        group_settings=command.group_settings,
    )
    hidden = r.CreateHiddenTopic(
        backup_id=command.backup_id,
        original_id=shared.original_id,
        topic=create,
        created_at_ms=shared.created_at_ms,
        **history_of(tables, shared),
    )
    reply = create_hidden_topic(tables, hidden)
    if not (shared.subscriptions or shared.queues):
        return reply
    if not isinstance(reply, TopicCreated) or tables.hidden_topic(shared.name) is None:
        return reply  # It was refused, or an earlier attempt has already revealed the topic.
    return _create_queues(tables, shared, reply.topic_id)


def _create_queues(
    tables: RoutingTables, shared: r.HiddenSharedTopic, topic_id: str
) -> CatalogReply:
    """Creates the subscriptions of a restored shared topic, and the objects of its queues."""
    ids_by_name = {}
    for row in shared.subscriptions:
        reply = create_subscription(tables, replace(row, topic_id=topic_id))
        if not isinstance(reply, SubscriptionCreated):
            return reply
        ids_by_name[row.name] = reply.subscription_id
    # In the command, a queue's `subscription_id` holds the name of its subscription.
    queues = tuple(
        replace(row, topic_id=topic_id, subscription_id=ids_by_name.get(row.subscription_id, ""))
        for row in shared.queues
    )
    return import_objects(tables, ImportObjects(objects=queues))


def end_hidden_topics(tables: RoutingTables, command: r.EndHiddenTopics) -> CatalogReply:
    for number in command.numbers:
        if (topic := tables.topic(number)) is not None and topic.is_hidden:
            end = r.EndHiddenTopic(topic_id=topic.topic_id, discards=command.discards)
            end_hidden_topic(tables, end)
    return Done()


def hidden_shared_count(tables: RoutingTables, restored: Topic) -> int:
    """Returns how many shared topics are still hidden by the restore that created this topic."""
    return int.from_bytes(tables.pages.get(_hidden_page(restored)) or b"")


def _count_hidden(tables: RoutingTables, topic: Topic, step: int) -> None:
    if topic.is_shared:
        count = hidden_shared_count(tables, topic) + step
        tables.pages.put(_hidden_page(topic), count.to_bytes(8) if count > 0 else None)


def _hidden_page(restored: Topic) -> bytes:
    """Returns the name of the on-disk value that holds `hidden_shared_count`."""
    return b"h" + r.restore_of(restored).encode()


def import_rows(tables: RoutingTables, command: r.ImportRows) -> CatalogReply:
    """Adds the backup's producers and users, and then the rows that belong to its principals."""
    owned = command.tokens + command.acls + command.quotas
    rows = command.producers + command.users + owned
    if refused := refuse_rows(tables, rows, command.next_producer_id):
        return refused
    if command.next_producer_id > tables.numbers.next_producer_id:
        tables.put(replace(tables.numbers, next_producer_id=command.next_producer_id))
    for producer in command.producers:
        _import_producer(tables, producer)
    mark = r.restore_mark(command.backup_id)
    for user in command.users:
        if user.name not in tables.users:
            tables.put(replace(user, number=tables.take_row_number(), request_id=mark))
    for row in owned:
        if _may_restore(tables, row, mark) and kinds.find_local(tables, row) is None:
            tables.put(replace(row, number=tables.take_row_number()))
    return Done()


def _may_restore(tables: RoutingTables, row: object, mark: str) -> bool:
    """Returns whether a token, an ACL entry or a quota may be given to its principal.

    A user that existed before the restore may be a different person of the same name. It gains the
    restored rights of `*`, so it gets the deny entries of its name, but nothing else.
    """
    principal = kinds.principal_of(row)
    if not is_user_principal(principal):
        return True
    user = tables.users.get(principal)
    return user is not None and (user.request_id == mark or kinds.kind_of(row) is kinds.DENY)


def _import_producer(tables: RoutingTables, producer: NamedProducer) -> None:
    """Ensures that the name's next epoch is above the one that the restored partitions know."""
    existing = tables.producer(producer.name)
    if existing is None:
        producer_id = tables.take_number("next_producer_id", of=TopicCounters)
        tables.put(replace(producer, producer_id=producer_id))
    elif existing.epoch < producer.epoch:
        tables.put(replace(existing, epoch=producer.epoch))


def refuse_rows(
    tables: RoutingTables, rows: Sequence[object], next_producer_id: int = 0
) -> CatalogRefused | None:
    """Returns a refusal if a restore or a mirror would exceed a limit by adding these rows."""
    added = Counter(type(row) for row in rows if kinds.find_local(tables, row) is None)
    next_producer_id = max(next_producer_id, tables.numbers.next_producer_id)
    # Each item is the count after the addition, its limit, and the name of what is counted.
    usage = [(next_producer_id + added[NamedProducer], NUMBER_MAX, "producer ids")]
    for kind in kinds.KINDS:
        if kind.limit is not None:
            count = len(tables.rows_of(kind.row_type)) + added[kind.row_type]
            usage.append((count, *kind.limit))
    for count, limit, what in usage:
        if count > limit:
            return over_limit(f"a cluster can have {limit} {what} at most")
    return None


HANDLERS: Handlers = {
    r.CreateHiddenTopic: create_hidden_topic,
    r.EndHiddenTopic: end_hidden_topic,
    r.CreateHiddenSharedTopics: create_hidden_shared_topics,
    r.EndHiddenTopics: end_hidden_topics,
    r.ImportRows: import_rows,
}
