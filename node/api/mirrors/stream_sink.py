"""Stores the streams and consumer groups that a mirror copies from a Redis source.

The mirror's *driver*, in node/protocols/, reads the source and calls a StreamSink. A stream becomes
a topic with one partition, and each of its groups a queue subscription.

The sink changes the catalog by sending it MirroredRows. Each has a *row key*, made of a kind and an
id at the source, and a row with nothing but its key is a deletion. Under that key, the catalog
notes that the row is COPIED, or the PROBLEM for which it refused the row.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from node.api.mirrors.calls import MirrorApi
from node.api.redis_streams.keys import key_of_stream
from node.base.rpc.errors import RequestRefused
from node.log.placement.choice import is_placed_shared, shared_factors
from node.messaging.mirrors.run import MirrorRun, mirrored_row
from node.partition.commands import QUEUES_MAX, SESSIONS_MAX
from node.partition.redis_groups.group import PENDING_MAX
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import MirroredRow
from node.store.metadata.mirrors.tables import COPIED, PROBLEM, RowProblem
from node.store.metadata.policies.matching import ResourceKind
from node.store.metadata.policies.subjects import named_subject
from node.store.metadata.topics import subscription_settings, topic_settings
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.v1 import stream_copy_pb2 as pb
from node.v1.definitions_pb2 import StoredRedisKey
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.messaging_pb2 import StartPosition

__all__ = ["PENDING_MAX", "QUEUES_MAX", "SESSIONS_MAX", "StreamSink", "Topic", "subscription_id"]

_PAGES_AT_ONCE = 200
_GROUP_SETTINGS = subscription_settings.stored(
    admin.SubscriptionConfig(leased_records_max=subscription_settings.LEASED_RECORDS_MAX)
)
_EARLIEST = StartPosition(earliest={}).SerializeToString()
_LISTED = b"listed"  # the mirror's stored position once `note_listed` has been called


@dataclass(slots=True)
class _RowBatch:
    """The rows of concurrent callers of `_store`. The first to get the lock stores them all."""

    rows: list[MirroredRow] = field(default_factory=list)
    is_stored: bool = False


def subscription_id(topic: Topic, name: str) -> str:
    """Returns the id under which the partition of a copy knows a group."""
    return f"{topic.source_id}/{name}"


class StreamSink:
    """Changes the catalog and the copies for one run. Its coroutines raise RequestRefused.

    A `name` is the one that the Redis listener gives to a key or a group, without a namespace.
    Redis has no ids, so the name of a topic also serves as its id at the source.
    """

    def __init__(self, api: MirrorApi, run: MirrorRun, record_bytes_max: int) -> None:
        self._operation = api.copy_stream
        self._run = run
        self._catalog = run.context.catalog
        self._config = admin.TopicConfig(record_bytes_max=record_bytes_max)
        self._batch = _RowBatch()
        self._storing = asyncio.Lock()
        self.namespace = run.config.target_namespace or "default"

    @property
    def is_listed(self) -> bool:
        """Whether the streams that the source had when the mirror began have their copies."""
        return self._run.current.position == _LISTED

    def record_bytes_max(self, copy: Topic | None = None) -> int:
        """Returns the largest entry that a copy accepts, or that a new one would."""
        if copy is None:
            return self._config.record_bytes_max
        return topic_settings.settings_of(copy).limits.record_bytes_max

    async def note_listed(self) -> None:
        await self._run.copy_rows((), _LISTED)

    def copied_keys(self) -> Iterator[bytes]:
        """Yields the Redis keys that have copies. The catalog may change meanwhile."""
        for kind, source_id in map(keys.parts_of, self._row_keys(COPIED)):
            topic = self._run.copy_of(source_id) if kind == keys.TOPIC else None
            if topic is not None and (key := key_of_stream(topic)) is not None:
                yield key

    async def forget_problems(self) -> None:
        """Drops the problems of rows that have no copy, since the source may have deleted their
        keys while no driver ran. Problems that persist are reported again."""
        for key in self._row_keys(PROBLEM):
            if not self._catalog.copied_number(self._run.row.number, key):
                self._batch.rows.append(MirroredRow(key=key))
        await self._store(())

    def _row_keys(self, kind: bytes) -> Iterator[str]:
        """Yields the row keys that the catalog has noted as COPIED, or as a PROBLEM."""
        mirror = self._run.row.number
        after = b""
        while pages := self._catalog.mirror_pages(mirror, kind, _PAGES_AT_ONCE, after):
            after, _ = pages[-1]
            yield from (name.decode() for name, _ in pages)

    async def create(self, name: str, key: bytes, replaced: Topic | None = None) -> Topic:
        """Creates the copy of a stream where XADD would place it, and sets `replaced` aside.

        The catalog treats another creation time as another topic. The time is therefore derived, so
        that a deposed driver and its successor choose the same one.
        """
        created_at_ms = replaced.created_at_ms + 1 if replaced else self._run.row.created_at_ms
        copied = mirrored_row(self._topic_row(name, key, created_at_ms))
        await self._store([copied])
        topic = self._run.copy_of(name)
        if topic is None or topic.created_at_ms != created_at_ms:
            raise self._not_copied(copied)
        return topic

    def _topic_row(self, name: str, key: bytes, created_at_ms: int) -> Topic:
        """Describes a stream as a topic. The catalog assigns its number and its replicas."""
        catalog = self._catalog
        topic_name = f"{self.namespace}/{name}"
        requested = admin.TopicConfig(
            replication_factor=self._run.config.replication_factor or None
        )
        subject = named_subject(topic_name, ResourceKind.TOPIC)
        is_shared = is_placed_shared(catalog, requested, subject, by_default=True)
        config = admin.TopicConfig(feature_level=topic_settings.feature_level_of(catalog))
        config.MergeFrom(self._config)
        current_factor, target_factor = shared_factors(catalog)
        if target_factor > current_factor and (is_shared or not requested.replication_factor):
            config.replication_factor = target_factor  # pending until the cluster has more nodes
        # Appending a serialized message adds its field to the settings.
        key_field = StoredRedisKey(redis_key=key).SerializeToString()
        return Topic(
            number=0,
            name=topic_name,
            replication_factor=0,
            group_ids=(),
            topic_id=name,
            partitions=1,
            settings=config.SerializeToString(deterministic=True) + key_field,
            settings_version=0,
            created_at_ms=created_at_ms,
            is_shared=is_shared,
        )

    async def set_aside(self, name: str) -> None:
        """Reports a stream as deleted at the source. Its copy is kept under another name."""
        await self._store([MirroredRow(key=keys.key(keys.TOPIC, name))])

    async def put_groups(self, topic: Topic, names: Sequence[str]) -> bool:
        """Gives a topic exactly these subscriptions. Returns whether that is a change."""
        unwanted = {row.name: row for row in self._catalog.subscriptions_of(topic.number)}
        added = {}
        for name in names:
            if unwanted.pop(name, None) is None:
                added[name] = _group_row(topic, name)
        deletions = [
            MirroredRow(key=keys.key(keys.SUBSCRIPTION, old.source_id)) for old in unwanted.values()
        ]
        if not (added or deletions):
            return False
        await self._store([*deletions, *added.values()])
        for name, row in added.items():
            if self._catalog.subscription_by_name(topic.number, name) is None:
                refusal = self._not_copied(row)
                # This clears the noted problem, which would outlive a group that is deleted.
                await self._store([MirroredRow(key=row.key)])
                raise refusal
        return True

    async def copy(self, topic: Topic, request: pb.CopyStreamRequest) -> pb.CopiedStream:
        request.mirror = self._run.row.number
        request.revision = self._run.row.revision
        return await self._run.context.ask(topic.group_ids[0], self._operation, request)

    async def _store(self, rows: Sequence[MirroredRow]) -> None:
        """Applies rows to the catalog, together with those of all other waiting callers."""
        batch = self._batch
        batch.rows += rows
        async with self._storing:
            if batch is self._batch:  # No other caller has taken this batch yet.
                self._batch = _RowBatch()
                if batch.rows:
                    await self._run.copy_rows(batch.rows)
                batch.is_stored = True
        if not batch.is_stored:
            raise RequestRefused("OUTCOME_UNKNOWN", "the catalog could not be changed")

    def _not_copied(self, row: MirroredRow) -> RequestRefused:
        page = self._catalog.mirror_page(self._run.row.number, PROBLEM, row.key.encode())
        why = RowProblem(*json.loads(page)).message if page else "the catalog has not stored it"
        return RequestRefused("BAD_CONFIG", why)


def _group_row(topic: Topic, name: str) -> MirroredRow:
    row = Subscription(
        number=0,
        subscription_id=subscription_id(topic, name),
        topic=0,
        name=name,
        kind=SubscriptionKind.QUEUE,
        settings=_GROUP_SETTINGS,
        settings_version=0,
        start=_EARLIEST,
        created_at_ms=topic.created_at_ms,
    )
    return mirrored_row(row, topic.source_id)
