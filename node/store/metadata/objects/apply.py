"""Applies the catalog commands on objects, such as named queues and policies, deterministically.

An *object* is an encoded value under a kind and a name. It may belong to a topic and a
subscription, its *owner*. Writes are compare-and-set: a command names the revision that it expects,
or 0 for a new object, and is refused as stale otherwise.

A refused command must change nothing, so each handler makes its checks before its first change.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from cluster.controller.commands import CatalogRefused, CatalogReply, Done
from node.store.metadata.former_queues import count_shared_remnants
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import (
    ALL_OBJECTS_BYTES_MAX,
    OBJECT_BYTES_MAX,
    OBJECTS_MAX,
    QUEUE_KIND,
    ObjectCounters,
    StoredObject,
    is_object_kind,
)
from node.store.metadata.objects.virtual_hosts import host_in_force
from node.store.metadata.refusals import bad_config, bad_name, conflict, over_limit, refusal, stale
from node.store.metadata.routing.filter_index import FILTERS_BYTES_MAX, has_filters, session_owner
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.security.model import is_user_principal
from node.store.metadata.topics import apply as apply_topics
from node.store.metadata.topics.commands import SubscriptionCreated, TopicCreated, TopicReason
from node.store.metadata.topics.model import SETTINGS_BYTES_MAX, Topic, is_topic_name, namespace_of
from node.store.metadata.topics.tables import TopicTables


def put_object(tables: TopicTables, command: o.PutObject) -> CatalogReply:
    if (reply := _early_reply(tables, command)) is not None:
        return reply
    is_exclusive_queue = command.kind == QUEUE_KIND and not command.topic_id
    if is_exclusive_queue and (refused := _refuse_further_queue(tables, command)):
        return refused
    return _store(tables, command)


def delete_object(tables: TopicTables, command: o.DeleteObject) -> CatalogReply:
    if (row := tables.object_by_name(command.kind, command.name)) is not None:
        if row.revision != command.revision:
            return stale(f"{row.kind} {row.name} is at revision {row.revision}")
        tables.drop(row)
    return Done()


def declare_queue(tables: RoutingTables, command: o.DeclareQueue) -> CatalogReply:
    """Stores a queue's object, and creates the topic and the subscription whose ids it lacks."""
    put = command.put
    if (reply := _early_reply(tables, put, is_shared=command.topic.is_shared)) is not None:
        return reply
    if refused := _refuse_session(tables, session_owner(put.value)):
        return refused
    if refused := _refuse_further_queue(tables, put):
        return refused
    topic = tables.topic_by_id(put.topic_id)
    if topic is None and tables.topic_by_name(command.topic.name) is not None:
        return stale(f"topic {command.topic.name} exists")
    if not put.subscription_id and (refused := _refuse_new_subscription(tables, command, topic)):
        return refused
    # Creating the topic is the last step that can be refused.
    if topic is None:
        reply = apply_topics.create_topic(tables, command.topic)
        if not isinstance(reply, TopicCreated):
            return reply
        put = replace(put, topic_id=reply.topic_id)
    if not put.subscription_id:
        create = replace(command.subscription, topic_id=put.topic_id)
        reply = apply_topics.create_subscription(tables, create)
        assert isinstance(reply, SubscriptionCreated), f"{reply}"
        put = replace(put, subscription_id=reply.subscription_id)
    return _store(tables, put)


def _refuse_new_subscription(
    tables: RoutingTables, command: o.DeclareQueue, topic: Topic | None
) -> CatalogRefused | None:
    topic_number = 0 if topic is None else topic.number  # 0 stands for the topic to be created
    if tables.subscription_by_name(topic_number, command.subscription.name) is not None:
        return stale(f"subscription {command.subscription.name} exists")
    return apply_topics.refuse_subscription(
        tables, topic_number, command.subscription, is_shared=command.topic.is_shared
    )


def _refuse_further_queue(tables: TopicTables, put: o.PutObject) -> CatalogRefused | None:
    """Returns a refusal if a new queue would exceed the limit of its virtual host."""
    namespace = namespace_of(put.name)
    host = host_in_force(tables, namespace)
    if host is None or not host.HasField("queues_max") or put.revision:
        return None
    excess = tables.count_queues_in(namespace) - host.queues_max
    if excess < 0 or excess < count_shared_remnants(tables, namespace):
        return None
    return over_limit(f'queue limit in vhost "{namespace}" ({host.queues_max}) is reached')


def _refuse_session(tables: RoutingTables, owner: str) -> CatalogRefused | None:
    """Returns a refusal if `owner` may not have another persistent MQTT session.

    Only the state machine can check this, because other nodes may add sessions or delete the user
    meanwhile.
    """
    if not owner or owner.startswith("$"):  # Root and anonymous callers have no quota.
        return None
    user = tables.users.get(owner)
    if is_user_principal(owner) and (user is None or user.is_disabled):
        return refusal("PERMISSION_DENIED", f"user {owner} is disabled or was deleted")
    limit = tables.principal_limit(owner, "mqtt_sessions_max")
    if 0 < limit <= tables.filters.count_sessions(owner):
        return over_limit(f"{owner} has reached its quota of {limit} MQTT sessions")
    return None


def change_queue(tables: TopicTables, command: o.ChangeQueue) -> CatalogReply:
    if (reply := _early_reply(tables, command.put)) is not None:
        return reply
    row = tables.subscription_by_id(command.subscription.subscription_id)
    if row is None or row.settings_version != command.subscription.settings_version:
        return stale("the subscription has changed")
    if len(command.subscription.settings) > SETTINGS_BYTES_MAX:
        return apply_topics.LONG_SETTINGS
    # Altering the topic is the last step that can be refused.
    reply = apply_topics.alter_topic(tables, command.topic)
    if isinstance(reply, CatalogRefused):
        return reply
    apply_topics.alter_subscription(tables, command.subscription)
    return _store(tables, command.put)


def import_objects(tables: TopicTables, command: o.ImportObjects) -> CatalogReply:
    new = {(row.kind, row.name): row for row in command.objects}
    rows = [row for key, row in new.items() if key not in tables.objects]
    for row in rows:
        if refused := _refuse_content(tables, row):
            return refused
        if not _has_owner(tables, row):
            message = f"the topic or subscription of {row.kind} {row.name} was deleted"
            return refusal(TopicReason.TOPIC_NOT_FOUND, message)
    if refused := _refuse_growth(tables, len(rows), sum(len(row.value) for row in rows)):
        return refused
    for row in rows:
        number = tables.take_number("next_object", of=ObjectCounters)
        revision = tables.take_number("next_revision", of=ObjectCounters)
        tables.put(replace(row, number=number, revision=revision))
    return Done()


def _early_reply(
    tables: TopicTables, put: o.PutObject, *, is_shared: bool = False
) -> CatalogReply | None:
    """Returns the reply to a repeated or refused command, or None if the object can be stored."""
    old = tables.objects.get((put.kind, put.name))
    if old is not None and old.request_id == put.request_id:
        return o.ObjectStored(row=old)
    # Unlike `objects`, `object_by_name` omits the objects of topics that a restore still hides.
    if old is not None and tables.object_by_name(put.kind, put.name) is None:
        return conflict(f"{put.kind} {put.name} is being restored from a backup")
    if put.revision != (0 if old is None else old.revision):
        return stale(f"{put.kind} {put.name} is not at revision {put.revision}")
    if not _has_owner(tables, put):
        return stale(f"the topic or subscription of {put.kind} {put.name} was deleted")
    if is_shared or tables.is_paged(put.kind, put.topic_id):
        return _refuse_content(tables, put)  # It stays on disk, so the totals do not count it.
    added_bytes = len(put.value) - (0 if old is None else len(old.value))
    added_count = 1 if old is None else 0
    return _refuse_content(tables, put) or _refuse_growth(tables, added_count, added_bytes)


def _has_owner(tables: TopicTables, row: o.PutObject | StoredObject) -> bool:
    """Returns whether the topic and the subscription that the object names, if any, exist."""
    topic = tables.topic_by_id(row.topic_id)
    if row.subscription_id:
        subscription = tables.subscription_by_id(row.subscription_id)
        return topic is not None and subscription is not None and subscription.topic == topic.number
    return topic is not None or not row.topic_id


def _refuse_content(tables: TopicTables, row: o.PutObject | StoredObject) -> CatalogRefused | None:
    if not is_object_kind(row.kind) or not is_topic_name(row.name):
        return bad_name(f"not an object's kind and name: {row.kind[:64]!r} {row.name[:401]!r}")
    bytes_max = OBJECT_BYTES_MAX
    may_be_large = row.kind == QUEUE_KIND and tables.counters.machine_version >= features.MQTT_HUBS
    if may_be_large and has_filters(row.value):
        bytes_max += FILTERS_BYTES_MAX
    if len(row.value) > bytes_max:
        return bad_config(f"{row.kind} {row.name} has more than {bytes_max} bytes")
    return None


def _refuse_growth(tables: TopicTables, count: int, size: int) -> CatalogRefused | None:
    if len(tables.objects) + count > OBJECTS_MAX:
        return over_limit(f"the cluster has {OBJECTS_MAX} catalog objects, the maximum")
    if tables.object_bytes + size > ALL_OBJECTS_BYTES_MAX:
        message = f"all catalog objects together can have {ALL_OBJECTS_BYTES_MAX} bytes at most"
        return over_limit(message)
    return None


def _store(tables: TopicTables, put: o.PutObject) -> o.ObjectStored:
    old = tables.objects.get((put.kind, put.name))
    now_ms = tables.counters.wall_ms
    row = StoredObject(
        number=old.number if old else tables.take_number("next_object", of=ObjectCounters),
        kind=put.kind,
        name=put.name,
        value=put.value,
        revision=tables.take_number("next_revision", of=ObjectCounters),
        topic_id=put.topic_id,
        subscription_id=put.subscription_id,
        created_at_ms=old.created_at_ms if old else now_ms,
        modified_at_ms=now_ms,
        request_id=put.request_id,
    )
    tables.put(row)
    return o.ObjectStored(row=row)
