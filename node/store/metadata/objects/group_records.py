"""Encodes the catalog objects of Kafka groups, and finds the members of a subscription.

Each group is one object that holds a compressed GroupRecord. In each topic that it reads, it uses
the subscription with its name: a stream for a consumer group, and a queue for a share group.

A record's `topics` are those in which the group keeps offsets, and its `active_topics` those that
members read now. A backup or a mirror can bring a record from another cluster, whose members are
not connected here, so each record names its cluster.
"""

from __future__ import annotations

import zlib
from functools import lru_cache

from node.store.metadata.objects.model import (
    GROUP_KIND,
    GROUP_PREFIX,
    StoredObject,
)
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.tables import TopicTables
from node.v1.groups_pb2 import STORED_GROUP_TYPE_SHARE, GroupMemberRecord, GroupRecord

# Group names are not divided into namespaces, because one group can read topics of several.


def encode_group(record: GroupRecord) -> bytes:
    return zlib.compress(record.SerializeToString())


def stored_group(catalog: TopicTables, key: str) -> GroupRecord | None:
    """Returns a group's record, which the caller must not modify. `key` is the escaped name of
    the group, and therefore the name of its subscriptions."""
    row = catalog.object_by_name(GROUP_KIND, object_name(key))
    return None if row is None else record_of(catalog, row)


def record_of(catalog: TopicTables, row: StoredObject) -> GroupRecord:
    return _decode(row.value, catalog.cluster_id)


def exported_group(value: bytes) -> bytes:
    """Returns an object's value as another cluster reads it, without this cluster's secret id."""
    record = GroupRecord()
    record.CopyFrom(_decode(value, cluster_id=""))  # a copy, because `_decode` caches its result
    record.ClearField("cluster_id")
    return encode_group(record)


def key_of(row: StoredObject) -> str:
    return row.name.removeprefix(GROUP_PREFIX)


def stored_keys(catalog: TopicTables) -> list[str]:
    return sorted(map(key_of, catalog.objects_of(GROUP_KIND)))


def object_name(key: str) -> str:
    return GROUP_PREFIX + key


def using_group(
    catalog: TopicTables, topic: Topic, subscription: Subscription
) -> GroupRecord | None:
    """Returns the group that keeps its offsets in this subscription, if there is one."""
    if subscription.kind is not SubscriptionKind.STREAM:
        return None
    record = stored_group(catalog, subscription.name)
    if record is None or record.type == STORED_GROUP_TYPE_SHARE:
        return None
    return record if topic.name in record.topics else None


def belongs_to_group(catalog: TopicTables, topic: Topic, subscription: Subscription) -> bool:
    """Returns whether a consumer group or a share group keeps its offsets in the subscription."""
    record = stored_group(catalog, subscription.name)
    if record is None or topic.name not in record.topics:
        return False
    return (record.type == STORED_GROUP_TYPE_SHARE) == (subscription.kind is SubscriptionKind.QUEUE)


def active_group(
    catalog: TopicTables, topic: Topic, subscription: Subscription
) -> GroupRecord | None:
    """Returns the group whose members consume through this subscription, if there is one."""
    record = using_group(catalog, topic, subscription)
    return record if record is not None and topic.name in record.active_topics else None


def empty_generation(catalog: TopicTables, topic: Topic, subscription: Subscription) -> int:
    """Returns the generation of the subscription's group if no member reads a topic, else 0. It
    changes whenever members have come and gone."""
    record = using_group(catalog, topic, subscription)
    return 0 if record is None or record.active_topics else record.generation


def has_members(record: GroupRecord) -> bool:
    """Returns whether the group has members, even if the record does not list them."""
    return bool(record.has_members or record.members or record.active_topics)


def directory_entry(record: GroupRecord) -> GroupRecord:
    """Returns the catalog's summary of a group whose members are stored in a coordinator's
    partition."""
    return GroupRecord(
        name=record.name,
        owner=record.owner,
        cluster_id=record.cluster_id,
        topics=record.topics,
        protocol_type=record.protocol_type,
        active_topics=record.active_topics,
        type=record.type,
        has_members=True,
    )


def members_in(
    record: GroupRecord | None, topic: Topic
) -> list[tuple[GroupMemberRecord, list[int]]]:
    """Returns the members that subscribe to the topic, each with its partitions of it."""
    return [
        (member, _partitions(member, topic))
        for member in (record.members if record else ())
        if topic.name in member.topics
    ]


def _partitions(member: GroupMemberRecord, topic: Topic) -> list[int]:
    assigned = {
        partition
        for entry in member.assignment.topics
        if entry.topic == topic.name
        for partition in entry.partitions
    }
    return sorted(partition for partition in assigned if 0 <= partition < topic.partitions)


@lru_cache(maxsize=16)
def _decode(value: bytes, cluster_id: str) -> GroupRecord:
    """Decodes a record. If it comes from another cluster, its members are omitted."""
    record = GroupRecord.FromString(zlib.decompress(value))
    if record.cluster_id != cluster_id:
        record.ClearField("members")
        record.ClearField("active_topics")
        record.ClearField("has_members")
    return record
