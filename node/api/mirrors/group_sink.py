"""Stores the catalog rows of the groups that a mirror copies from a Kafka source.

A group has a record, optional configs, and a subscription on each topic that it reads. The driver
passes the source's current state, and the sink sends only the rows that differ. A MirroredRow with
nothing but a key deletes its row. Committed offsets are stored by log_sink.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from node.api.mirrors.log_sink import LogSink, subscription_id
from node.base.work.pace import pause_if_due
from node.delivery.kafka_groups.configs import config_row, group_settings
from node.delivery.kafka_groups.model import CONSUMER_PROTOCOL_TYPE, GroupType
from node.delivery.kafka_groups.offsets import GROUP_SETTINGS
from node.delivery.kafka_groups.share_queues import queue_config
from node.messaging.mirrors.run import MirrorRun, mirrored_row
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import MirroredRow
from node.store.metadata.objects.group_records import (
    encode_group,
    has_members,
    key_of,
    object_name,
    stored_group,
)
from node.store.metadata.objects.model import GROUP_CONFIG_KIND, GROUP_KIND, StoredObject
from node.store.metadata.topics import subscription_settings
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.v1.group_configs_pb2 import GroupConfigs
from node.v1.groups_pb2 import STORED_GROUP_TYPE_SHARE, GroupRecord
from quorumq.v1.messaging_pb2 import StartPosition

_EARLIEST = StartPosition(earliest={}).SerializeToString()

SubscriptionKey = tuple[str, str]  # its topic's id at the source, and its group's key


class CopiedGroup(NamedTuple):
    """Describes a group of the source. `name` is spelled as clients do."""

    name: str
    is_shared: bool  # a share group, as opposed to a consumer group


class _SubscriptionState(NamedTuple):
    topic_number: int
    source_id: str
    settings: bytes


class GroupSink:
    """Serves one run of a mirror. A `key` is the escaped name of a group. The `put` methods raise
    RequestRefused, and do not repeat a row that the catalog has refused."""

    def __init__(self, run: MirrorRun, topics: LogSink) -> None:
        self._run = run
        self._catalog = run.context.catalog
        self._topics = topics
        # What the last `put_groups` and `put_configs` asked for. If the catalog lacks one of these,
        # it has refused it.
        self._sent_subscriptions: set[_SubscriptionState] = set()
        self._sent_configs: dict[str, bytes] = {}  # by group key

    def _subscriptions(self) -> dict[SubscriptionKey, Subscription]:
        return {
            (topic.source_id, row.name): row
            for topic in self._topics.copies()
            for row in self._catalog.subscriptions_of(topic.number)
        }

    def groups(self) -> dict[SubscriptionKey, bool]:
        """Returns whether each subscription belongs to a share group."""
        rows = self._subscriptions().items()
        return {key: row.kind is SubscriptionKind.QUEUE for key, row in rows}

    def blocker(self, key: str, *, is_shared: bool) -> str:
        """Says why a group cannot be copied, or returns an empty string."""
        record = stored_group(self._catalog, key)
        if record is None or _is_shared(record) == is_shared:
            return ""
        if self._reads_other_topics(key, record) or has_members(record):
            return "this cluster has a group of that name and another type"
        return ""

    def _reads_other_topics(self, key: str, record: GroupRecord) -> bool:
        """Returns whether the group subscribes to a topic that this mirror has not copied."""
        for name in record.topics:
            if self._run.is_name_taken(name):
                topic = self._catalog.topic_by_name(name)
                if topic and self._catalog.subscription_by_name(topic.number, key):
                    return True
        return False

    def config_blocker(self, key: str, configs: GroupConfigs) -> str:
        """Says why a group's configs cannot be copied, or returns an empty string."""
        row = config_row(self._catalog, key)
        if row is None or self._is_copied(row) or GroupConfigs.FromString(row.value) == configs:
            return ""
        return "this cluster has other configs for the group"

    async def put_configs(self, configs: Mapping[str, GroupConfigs], kept: Collection[str]) -> None:
        """Stores the configs, and deletes the copied configs of all other groups but the `kept`."""
        rows = []
        values = {}
        for row in list(self._catalog.objects_of(GROUP_CONFIG_KIND)):
            key = key_of(row)
            if key not in configs and key not in kept and self._is_copied(row):
                rows.append(MirroredRow(key=mirrored_row(row).key))
            await pause_if_due()
        for key, group_configs in configs.items():
            value = group_configs.SerializeToString(deterministic=True)
            values[key] = value
            stored = config_row(self._catalog, key)
            last_value = stored.value if stored else self._sent_configs.get(key)
            if value != last_value:
                rows.append(_object_row(GROUP_CONFIG_KIND, key, value))
            await pause_if_due()
        if rows:
            await self._run.copy_rows(rows)
        self._sent_configs = values

    async def put_groups(
        self, wanted: Collection[SubscriptionKey], groups: Mapping[str, CopiedGroup]
    ) -> None:
        """Creates a subscription for each subscription key, as the Kafka listener would, and
        deletes all others. A subscription key whose group is not in `groups` keeps its subscription
        unchanged."""
        existing = self._subscriptions()
        rows = []
        wanted_ids: set[str] = set()  # the source ids of the subscriptions that are to exist
        states: set[_SubscriptionState] = set()
        topics_by_group = defaultdict[str, set[str]](set)
        for topic_id, key in sorted(wanted):
            old = existing.get((topic_id, key))
            topic = self._run.copy_of(topic_id)
            if topic is None or key not in groups:
                wanted_ids.add(old.source_id if old else "")
                continue
            is_shared = groups[key].is_shared
            source_id = subscription_id(topic_id, key, is_shared)
            wanted_ids.add(source_id)
            settings = self._queue_settings(key, topic) if is_shared else GROUP_SETTINGS
            state = _SubscriptionState(topic.number, source_id, settings)
            states.add(state)
            is_stored = old is not None and old.source_id == source_id and old.settings == settings
            if not is_stored and state not in self._sent_subscriptions:
                rows.append(self._subscription_row(topic_id, key, is_shared, settings))
            topics_by_group[key].add(topic.name)
            await pause_if_due()
        for key, topic_names in sorted(topics_by_group.items()):
            rows += self._group_rows(key, groups[key], topic_names)
            await pause_if_due()
        rows = self._deletions(existing.values(), wanted_ids) + rows
        if rows:
            await self._run.copy_rows(rows)
        self._sent_subscriptions = states

    def _deletions(
        self, existing: Collection[Subscription], wanted_ids: set[str]
    ) -> list[MirroredRow]:
        """Returns the rows that delete the unwanted subscriptions. That includes those that the
        catalog has refused, so that it stops reporting them as problems."""
        source_ids = {row.source_id for row in existing}
        source_ids.update(self._topics.refused(keys.SUBSCRIPTION))
        unwanted = sorted(source_ids - wanted_ids)
        return [MirroredRow(key=keys.key(keys.SUBSCRIPTION, source_id)) for source_id in unwanted]

    def _is_copied(self, row: StoredObject) -> bool:
        return self._catalog.is_copied(self._run.row.number, row)

    def _queue_settings(self, key: str, topic: Topic) -> bytes:
        config = queue_config(group_settings(self._catalog, key), topic.name)
        return subscription_settings.stored(config)

    def _subscription_row(
        self, topic_id: str, key: str, is_shared: bool, settings: bytes
    ) -> MirroredRow:
        row = Subscription(
            number=0,
            subscription_id=subscription_id(topic_id, key, is_shared),
            topic=0,
            name=key,
            kind=SubscriptionKind.QUEUE if is_shared else SubscriptionKind.STREAM,
            settings=settings,
            settings_version=1,
            start=_EARLIEST,
            created_at_ms=self._run.row.created_at_ms,
        )
        return mirrored_row(row, topic_id)

    def _group_rows(self, key: str, group: CopiedGroup, topics: set[str]) -> list[MirroredRow]:
        """Returns a row that adds topics to the group's record, if needed. Only the coordinator
        deletes unused records, and writes the record of a group with members in this cluster."""
        stored = stored_group(self._catalog, key) or GroupRecord()
        is_up_to_date = topics.issubset(stored.topics) and _is_shared(stored) == group.is_shared
        if has_members(stored) or is_up_to_date:
            return []
        record = GroupRecord(name=group.name, owner=stored.owner, generation=stored.generation)
        record.cluster_id = self._catalog.cluster_id
        record.protocol_type = CONSUMER_PROTOCOL_TYPE
        if group.is_shared:
            record.type = GroupType.SHARE.value
            record.protocol_type = GroupType.SHARE.name.lower()
        record.topics.extend(sorted(topics.union(stored.topics)))
        record.committed_topics.extend(sorted(topics.union(stored.committed_topics)))
        return [_object_row(GROUP_KIND, key, encode_group(record))]


def _is_shared(record: GroupRecord) -> bool:
    return record.type == STORED_GROUP_TYPE_SHARE


def _object_row(kind: str, key: str, value: bytes) -> MirroredRow:
    row = StoredObject(
        number=0,
        kind=kind,
        name=object_name(key),
        value=value,
        revision=0,
        topic_id="",
        subscription_id="",
        created_at_ms=0,
        modified_at_ms=0,
        request_id=0,
    )
    return mirrored_row(row)
