"""Stores the topics, records and group offsets that a mirror copies from a Kafka source.

The *driver*, in node/protocols/, reads the source. It keeps the catalog in step through a LogSink,
and writes each partition through a PartitionSink, at the source's offsets.

The catalog is changed through MirroredRows, of which one with nothing but a key is a deletion.
`is_shared` marks a share group, which becomes a queue. A consumer group becomes a position.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import NamedTuple

from cluster import features
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.records.ingest import BYTES_LIMIT, BatchLimits, BatchRefused, ingest_steps
from node.base.records.timestamps import SOURCE_TIMED, mark_batch
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.base.work.steps import Steps, slices
from node.delivery.kafka_groups.model import NO_OFFSET
from node.log.placement.choice import default_factor
from node.log.topics import stored_settings
from node.messaging.mirrors.context import OWN_STAMP
from node.messaging.mirrors.run import MirrorRun, mirrored_row
from node.partition import commands as c
from node.partition.commands import Command as Command
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.partition.offset_bits import bits_at
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import MirroredRow
from node.store.metadata.mirrors.tables import PROBLEM
from node.store.metadata.topics.growth import grown
from node.store.metadata.topics.kafka_configs import with_kafka_configs
from node.store.metadata.topics.model import (
    GROWTHS_MAX,
    REPLICATION_FACTOR,
    TOPICS_MAX,
    Topic,
    TopicGrowth,
)
from node.store.metadata.topics.model import PARTITIONS_PER_TOPIC_MAX as PARTITIONS_PER_TOPIC_MAX
from node.store.metadata.topics.replication import pending_factor
from node.store.metadata.topics.topic_settings import feature_level_of
from node.v1.definitions_pb2 import KafkaConfig
from node.v1.mirror_feed_pb2 import MirrorWritten
from node.v1.wire_pb2 import OpaqueRecordBatch
from quorumq.v1.admin_pb2 import TopicConfig

# The source has accepted the records, perhaps compressed or under other settings.
_LIMITS = BatchLimits(BYTES_LIMIT, BYTES_LIMIT)
_COMMITS_PER_COMMAND = 100


class CopiedTopic(NamedTuple):
    """Describes a topic of the source. `name` is its full name here."""

    name: str
    partitions: int
    settings: TopicConfig
    kafka_configs: Sequence[KafkaConfig]


class CopiedBatch(NamedTuple):
    """Covers the offsets from `base_offset` to `next_offset`. `offsets` are those of the records in
    `batch`, and the others are gaps. `time_ms` is its latest timestamp, or negative without one.
    With `has_append_times`, the source assigned the timestamps."""

    base_offset: int
    next_offset: int
    offsets: Sequence[int] = ()
    batch: bytes = b""
    time_ms: int = 0
    has_append_times: bool = False


class CopiedOffset(NamedTuple):
    """Holds what a group has committed in a partition, or the start offset of a share group."""

    offset: int = NO_OFFSET
    metadata: str = ""
    leader_epoch: int = NO_LEADER_EPOCH
    is_shared: bool = False


class _Group(NamedTuple):
    name: str
    is_shared: bool


class LogSink:
    """Changes the topics for one run of a mirror. They are named by their ids at the source. The
    methods raise RequestRefused."""

    def __init__(self, run: MirrorRun) -> None:
        self._run = run
        self._catalog = run.context.catalog
        self._sent: dict[str, CopiedTopic] = {}  # the topics of the last `put_topics`

    def copies(self) -> list[Topic]:
        """Returns the mirror's topics. A dry run, whose mirror number is 0, has none."""
        number = self._run.row.number
        return self._catalog.dedicated_copies(number) if number else []

    def first_refusal(self) -> str:
        """Says what the catalog has refused, or returns an empty string."""
        problems = self._catalog.row_problems(self._run.row.number, 1)
        return f"{problems[0].subject}: {problems[0].message}" if problems else ""

    async def put_topics(self, topics: Mapping[str, CopiedTopic], deleted: Iterable[str]) -> None:
        """Creates or changes topics, and sets the copies of deleted ones aside."""
        obsolete_refusals = (one for one in self.refused(keys.TOPIC) if one not in topics)
        gone = [*deleted, *obsolete_refusals]
        rows = []
        if gone:  # This comes first, because a topic that is copied anew needs new replicas.
            for topic_id in gone:
                self._sent.pop(topic_id, None)
            await self._run.copy_rows([MirroredRow(key=keys.key(keys.TOPIC, one)) for one in gone])
        changed = {one: topic for one, topic in topics.items() if self._sent.get(one) != topic}
        for topic_id, topic in changed.items():
            rows.append(self._topic_row(topic_id, topic))
            await pause_if_due()
        if rows:
            await self._run.copy_rows(rows)
        self._sent = dict(topics)

    def mark(self) -> tuple[int, int]:
        """Returns an epoch and a sequence for group offsets that are about to be read. They fence
        the commits of a deposed controller leader, and this node's own delayed commits."""
        router = self._run.context.router
        node_id, term = router.leadership(CONTROLLER_GROUP_ID) or (0, 0)
        if node_id != router.node_id:
            raise RequestRefused("OPERATION_CONFLICT", "another node has taken the mirror over")
        now_us = int(asyncio.get_running_loop().time() * 1e6)
        return term, 1 + now_us

    def refused(self, kind: str) -> list[str]:
        """Returns the ids of the rows of a kind that the catalog has refused."""
        pages = self._catalog.mirror_pages(self._run.row.number, PROBLEM, TOPICS_MAX)
        names = (keys.parts_of(name.decode()) for name, _ in pages)
        return [parts[1] for parts in names if parts[0] == kind]

    def _topic_row(self, topic_id: str, topic: CopiedTopic) -> MirroredRow:
        copy = self._run.copy_of(topic_id)
        pending = self._pending_factor(copy)
        settings = stored_settings(topic.settings, feature_level_of(self._catalog), pending)
        row = Topic(
            number=0,
            name=topic.name,
            replication_factor=0,
            group_ids=(),
            topic_id=topic_id,
            partitions=topic.partitions,
            settings=with_kafka_configs(settings, topic.kafka_configs),
            settings_version=1,
            created_at_ms=self._run.row.created_at_ms,
        )
        return mirrored_row(row if copy is None else _with_growths(row, copy))

    def _pending_factor(self, copy: Topic | None) -> int:
        """Returns the factor that the promoted topic gets once the cluster has more nodes, or 0."""
        if copy is not None:
            return pending_factor(copy)
        is_short = default_factor(self._catalog) < REPLICATION_FACTOR
        return REPLICATION_FACTOR if is_short and not self._run.config.replication_factor else 0


def _with_growths(row: Topic, copy: Topic) -> Topic:
    """Records added partitions as a growth, without which clients do not learn of them. The source
    keeps no order across it, so its boundaries hold no reader back."""
    if row.partitions > copy.partitions:
        if len(copy.growths) >= GROWTHS_MAX:
            # A longer history could not be restored, so one growth replaces it. The epoch goes on.
            copy = replace(copy, partitions=copy.initial_partitions, slot_map=b"", growths=())
        boundaries = (0,) * copy.partitions
        growth = TopicGrowth(
            partitions=row.partitions, boundary_offsets=boundaries, next_subscription=0
        )
        copy = grown(copy, growth)
    return replace(
        row,
        partitions=copy.partitions,
        partition_epoch=copy.partition_epoch,
        slot_map=copy.slot_map,
        growths=copy.growths,
    )


class PartitionSink:
    """Makes and applies the commands for one partition. Each of them may be repeated.

    `stored` describes the partition after the latest write. Its `lineage` is a text that the driver
    keeps there through `note`. It is empty in a partition that the driver has not begun to copy.
    """

    def __init__(self, run: MirrorRun, topic: Topic, partition: int) -> None:
        self.stored = MirrorWritten()
        self._run = run
        self.topic = topic
        self._partition = partition
        self._committed: dict[_Group, CopiedOffset] = {}  # what `commit` has written

    async def open(self) -> None:
        """Learns where the partition ends. Raises RequestRefused."""
        await self.write(())
        if not self.stored.lineage:
            await self.write([c.SetMachineVersion(OWN_STAMP, features.SERVED_VERSION_MIN)])

    async def write(self, commands: Sequence[Command]) -> None:
        """Raises RequestRefused, after which some of the commands may have been applied."""
        self.stored = await self._run.write(self.topic, self._partition, commands)

    def append(self, copied: CopiedBatch) -> Steps[Command]:
        """Builds the command for a batch. Raises RequestRefused.

        The batch is dated by its records, as for Kafka's retention, but never in the future.
        """
        base_offset = copied.base_offset
        span = copied.next_offset - copied.base_offset
        if not copied.offsets:  # The batch is only a gap.
            return c.Append(OWN_STAMP, b"", span, expected_next_offset=base_offset, kept=0)
        try:
            append, _ = yield from ingest_steps(copied.batch, _LIMITS, has_producer=False)
        except BatchRefused as refused:
            raise RequestRefused(refused.reason, refused.message) from refused
        if append.record_count < span:
            # The batch has gaps. It takes up all its offsets, and `kept` has a bit for each record.
            deltas = [offset - base_offset for offset in copied.offsets]
            append.batch = (
                copied.batch + OpaqueRecordBatch(offset_deltas=deltas).SerializeToString()
            )
            if append.created_count == append.record_count:
                append.created_count = span
            append.record_count = span
            append.kept = bits_at(deltas, span)
        if copied.has_append_times:
            mark_batch(append, SOURCE_TIMED)
        now_ms = self._run.context.now_ms()
        time_ms = copied.time_ms if 0 <= copied.time_ms < now_ms else now_ms
        append.stamp = c.MirroredStamp(0, time_ms)
        append.expected_next_offset = base_offset
        return append

    def trim(self, first_offset: int) -> Command:
        return c.Trim(OWN_STAMP, first_offset, is_purge=True)

    def skip(self, next_offset: int, first_offset: int) -> list[Command]:
        """Empties a partition that ends at `next_offset`, and lets it begin at `first_offset`."""
        commands = [self.trim(next_offset), c.SkipOffsets(OWN_STAMP, next_offset, first_offset)]
        for queue in self._run.context.catalog.queues_of(self.topic.number):
            commands += _start_queue(queue.source_id, first_offset)
        return commands

    def note(self, lineage: str, cursor_index: int, missed_records: int) -> Command:
        """Returns a command that stores the driver's own values in `stored`."""
        mirror = self._run.row.number
        return c.MoveCursor(OWN_STAMP, mirror, cursor_index, lineage, missed_records=missed_records)

    async def commit(
        self, offsets: Mapping[str, CopiedOffset | None], mark: tuple[int, int]
    ) -> None:
        """Stores the offsets of all groups, where None keeps the former one. No offset passes the
        copied records, or a group would skip new ones after a forced promotion."""
        changed = self._changed_offsets(offsets)
        commands = self._commit_commands(changed, mark)
        gone = []
        for group in self._committed:
            has_changed_type = _Group(group.name, not group.is_shared) in changed
            if group.name not in offsets or has_changed_type:
                gone.append(group)
        if gone:
            ids = tuple(subscription_id(self.topic.source_id, *group) for group in gone)
            commands.append(c.DropPositions(OWN_STAMP, ids))
        for group in gone:
            del self._committed[group]
        # If the write fails, its outcome is unknown and the next call must repeat it.
        self._committed.update(dict.fromkeys(changed, _UNKNOWN_OFFSET))
        if commands:
            await self._run.write(self.topic, self._partition, commands)
        self._committed.update(changed)

    def _changed_offsets(
        self, offsets: Mapping[str, CopiedOffset | None]
    ) -> dict[_Group, CopiedOffset]:
        changed = {}
        for name, given in offsets.items():
            if given is None:
                continue
            copied = self._storable(given)
            group = _Group(name, copied.is_shared)
            if copied != self._committed.get(group):
                changed[group] = copied
        return changed

    def _commit_commands(
        self, changed: Mapping[_Group, CopiedOffset], mark: tuple[int, int]
    ) -> list[Command]:
        commits = []
        commands: list[Command] = []
        for group, copied in changed.items():
            key = subscription_id(self.topic.source_id, group.name, group.is_shared)
            if group.is_shared:
                commands += _start_queue(key, copied.offset)
            else:
                position = self.stored.first_offset if copied.offset < 0 else copied.offset
                group_mark = c.GroupMark(*mark, copied.offset, copied.leader_epoch)
                commits.append(c.PositionCommit(key, position, None, copied.metadata, group_mark))
        for batch in slices(commits, _COMMITS_PER_COMMAND):
            commands.append(c.CommitPositions(OWN_STAMP, tuple(batch)))
        return commands

    def _storable(self, given: CopiedOffset) -> CopiedOffset:
        """Limits an offset to the copied records."""
        offset = min(given.offset, self.stored.next_offset)
        if given.is_shared:
            offset = max(offset, self.stored.first_offset)
        return given._replace(offset=offset)


_UNKNOWN_OFFSET = CopiedOffset(NO_OFFSET - 1)  # differs from every offset, so it is written again


def subscription_id(topic_id: str, name: str, is_shared: bool) -> str:
    """Derives the source id of a group's subscription, since Kafka has none. A group that changes
    its type gets another id."""
    digest = blake2b(f"{topic_id}/{name}".encode(), digest_size=12).hexdigest()
    return ("q" if is_shared else "g") + digest


def _start_queue(queue_id: str, offset: int) -> list[Command]:
    return [c.OpenQueue(OWN_STAMP, queue_id, offset), c.SeekQueue(OWN_STAMP, queue_id, offset)]
