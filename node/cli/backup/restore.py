"""Restores a backup into a running cluster.

Topics stay hidden until all of them are complete. Each step is idempotent and the cluster holds all
progress, so an interrupted restore continues when it is run again, from any machine.

The steps are to plan the topics, verify their files, create them hidden, upload their partitions
and catalog rows, and reveal them. *Packs* hold the small shared topics (packs.py).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from cluster.controller.model import number_of
from node.base.rpc import backup_methods as methods
from node.base.rpc.fan_out import for_each
from node.cli.backup import inventory, packs, reader
from node.cli.backup.calls import BackupCalls, ClusterCatalog
from node.cli.backup.denied_sources import add_denied_sources
from node.cli.backup.errors import BackupFailed
from node.cli.backup.manifest import FileSource, Manifest, Pack, TopicFiles
from node.cli.backup.topology import policies_in, promote_policies, restored_bindings
from node.cli.backup.transfer import Pace, TransferProgress
from node.cli.backup.translation import whole_transactions
from node.cli.backup.upload import RestoredTopic, Upload, pages
from node.cli.backup.verify import verify
from node.store.metadata.copies import former_names, names_after_renaming
from node.store.metadata.holding_queues import holding_key, topic_of
from node.store.metadata.objects.model import (
    MQTT_INBOUND_KIND,
    MQTT_OUTBOUND_KIND,
    QUEUE_KIND,
    SCHEDULE_KIND,
)
from node.store.metadata.policies.matching import PolicySet, ResourceKind, stored_policy
from node.store.metadata.policies.precedence import OWN
from node.store.metadata.policies.subjects import named_subject, unowned_subject
from node.store.metadata.policies.topics import topic_values
from node.store.metadata.restore.commands import restore_mark
from node.store.metadata.topics.model import PRODUCER_ID_MARGIN, STREAM_PLACEHOLDER
from node.store.metadata.topics.topic_settings import asks_for_tiering
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic
from node.v1.objects_pb2 import QueueDefinition, StoredObject
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.policies_pb2 import PolicyImpact

_AT_ONCE = 4
_ESTIMATED_MAX = 10_000  # small topics
_PACK_WARNINGS_MAX = 10
_NEEDS_EMPTY_CLUSTER = "A whole backup needs a cluster without topics; --topic restores single ones"
# Attributes whose names begin like this make a queue an MQTT session or share, or a JMS subscriber.
_SUBSCRIBING_ATTRIBUTES = "mqtt", "activemq"


@dataclass(eq=False)
class BackupRestore:
    """Restores the whole backup, or the topics in `names`, which maps their names to new ones."""

    calls: BackupCalls
    store: FileSource
    backup: Manifest
    names: Mapping[str, str]
    replication_factor: int | None
    clears_retention: bool
    pace: Pace
    progress: TransferProgress
    warnings: list[str] = field(default_factory=list)
    _catalog: pb.BackupCatalog = field(default_factory=pb.BackupCatalog)
    _policies: PolicySet = field(default_factory=lambda: PolicySet(()))  # after the restore
    _files: list[TopicFiles] = field(default_factory=list)  # of the topics in `_catalog`
    _promotions_ms: dict[int, set[int]] = field(default_factory=dict)  # by mirror
    restored_packed: int = 0  # how many topics of the packs this run has restored
    impact: PolicyImpact | None = None  # what the topics of this run lose once they are visible

    @property
    def _restore_id(self) -> str:
        return self.backup.backup_id + ("/topic" if self.names else "")

    async def run(self) -> list[RestoredTopic]:
        """Returns the topics, except those in the packs of a whole backup."""
        self._catalog = await asyncio.to_thread(reader.read_catalog, self.store, self.backup)
        self._files = list(self.backup.topics)
        await asyncio.to_thread(self._unpack_named)
        self._promotions_ms = promote_policies(self._catalog)
        self._promote_topics(self._catalog)
        names = sorted({*self.names.values(), *(row.name for row in self._catalog.topics)})
        target = await self.calls.catalog(
            ("topics", "objects", "exchanges", "acls"), lambda _: self.calls.topic_rows(names=names)
        )
        if self.names:  # A whole backup brings its routes along.
            single_names = self._single_names()
            rows = [row for row in self._catalog.topics if row.name in single_names]
            await asyncio.to_thread(add_denied_sources, rows, self._catalog_parts(), target)
        self._warn_of_omissions(target)
        self._choose_policies(target)
        topics, is_started = await self._plan(target)
        pending = [topic for topic in topics if not topic.was_restored]
        wanted_packs = [] if self.names else self.backup.packs or []
        if topics and not pending and not wanted_packs:
            return topics
        await self._warn_of_missing_store([topic.row for topic in pending])
        files = [topic.files for topic in pending]
        known_producers = await verify(
            self.store, self.backup, files, self.progress, includes_packs=not self.names
        )
        committed = await asyncio.to_thread(
            whole_transactions, self.store, self.backup, self._catalog
        )
        upload = Upload(
            self.calls,
            self.store,
            self._restore_id,
            self.pace,
            self.progress,
            self.warnings,
            committed,
        )
        await for_each(pending, self._begin, _AT_ONCE)
        producers = list(self._catalog.producers)
        if self.names:
            producers = [row for row in producers if row.producer_id in known_producers]
        await upload.import_producers(
            producers, self._catalog.next_producer_id + PRODUCER_ID_MARGIN
        )
        await upload.fill_topics(pending)
        # Once a topic is visible the users are in place, and may have been changed since.
        await self._import_rows(upload, pending, is_whole=not self.names and not is_started)
        await self._import_packs(upload, wanted_packs, target)
        await self._estimate(pending, upload.hidden)
        await upload.reveal_packed()
        await for_each(pending, self._reveal, _AT_ONCE)
        self.restored_packed = len(upload.hidden)
        return topics

    def _catalog_parts(self) -> Iterator[pb.BackupCatalog]:
        yield self._catalog
        for pack in self.backup.packs or ():
            rows = packs.read_rows(self.store, pack)
            self._promote_topics(rows)
            yield rows

    def _promote_topics(self, rows: pb.BackupCatalog) -> None:
        """Keeps the topics of a standby's backup in the scope of their mirror's policies."""
        for row in rows.topics:
            row.promotions_ms.extend(sorted(self._promotions_ms.get(row.mirror, ())))

    async def _estimate(self, topics: list[RestoredTopic], packed: Sequence[int]) -> None:
        """Estimates what retention will delete. That needs no confirmation, as the backup
        remains."""
        request = pb.EstimateRestoreRequest(count=len(topics) + len(packed))
        request.numbers.extend(number_of(topic.topic_id) for topic in topics)
        request.numbers.extend(packed[:_ESTIMATED_MAX])
        self.impact = (await self.calls.call(methods.ESTIMATE_RESTORE, request)).impact

    def _unpack_named(self) -> None:
        """Treats the packed topics that a restore of single ones needs like all others: those with
        the names, their holding queues, and the targets of their dead letters."""
        self.store = store = packs.Unpacked(self.store)

        def unpack(names: set[str]) -> None:
            known = {row.name for row in self._catalog.topics}
            for one in packs.find_packed(store, self.backup, names - known, inventory.name_of):
                if one.topic.name not in known:
                    self._catalog.MergeFrom(one.rows)
                    self._files.append(store.add(one))

        unpack({*self.names, *map(holding_key, self.names)})
        numbers = {row.number for row in self._catalog.topics if row.name in self.names}
        rows = (row for row in self._catalog.subscriptions if row.topic in numbers)
        named = pb.BackupCatalog(topics=self._catalog.topics, subscriptions=rows)
        unpack(inventory.target_names(named))

    async def _import_packs(
        self, upload: Upload, stored: list[Pack], target: ClusterCatalog
    ) -> None:
        omitted_warnings = 0
        warnings_max = len(self.warnings) + _PACK_WARNINGS_MAX

        def adapt(rows: pb.BackupCatalog) -> None:
            nonlocal omitted_warnings
            self._promote_topics(rows)
            self._choose_replication(rows.topics[0], target)
            self._choose_retention(rows.topics[0], _queue_topics(rows))
            omitted_warnings += len(self.warnings[warnings_max:])
            del self.warnings[warnings_max:]

        await upload.import_packs(stored, adapt)
        if omitted_warnings:
            self.warnings.append(f"small topics caused {omitted_warnings} more such warnings")

    def _warn_of_omissions(self, target: ClusterCatalog) -> None:
        if not self.names:
            self.warnings += (
                f"not in the backup: {one}" for one in inventory.left_out(self._catalog)
            )
            return
        numbers = {row.number for row in self._catalog.topics if row.name in self.names}
        self.warnings += (
            f"the cluster lacks the {one}. Dead letters wait for a missing topic, but an exchange"
            " drops those that it cannot route"
            for one in inventory.absent_targets(self._catalog, numbers, target.rows)
        )

    async def _warn_of_missing_store(self, rows: list[Topic]) -> None:
        is_tiered = any(asks_for_tiering(TopicConfig.FromString(row.settings)) for row in rows)
        is_tiered |= any(asks_for_tiering(one.settings) for one in self._policies.policies)
        if is_tiered and not await self.calls.has_remote_store():
            self.warnings.append(
                "the nodes have no remote_store, so tiered topics keep all their records on disk"
            )

    def _choose_policies(self, target: ClusterCatalog) -> None:
        """Only a whole backup brings its policies. Single topics get those of the cluster."""
        if self.clears_retention:
            for row in self._catalog.objects:
                policy = stored_policy(row.kind, row.name, row.value)
                if policy is not None and policy.settings.retention_ms:
                    # Without the field, the policy would match other queues.
                    policy.settings.retention_ms = 0
                    row.value = policy.SerializeToString(deterministic=True)
        saved = policies_in(self._catalog).policies
        present = policies_in(target.rows).policies
        taken = {(one.namespace, one.name, one.is_operator) for one in present}
        absent = [one for one in saved if (one.namespace, one.name, one.is_operator) not in taken]
        self._policies = PolicySet(present if self.names else [*present, *absent])
        namespaces = {name.partition("/")[0] for name in self.names}
        self.warnings += (
            f"the cluster lacks the policy {one.name} of namespace {one.namespace}"
            for one in absent
            if one.namespace in namespaces
        )

    async def _plan(self, target: ClusterCatalog) -> tuple[list[RestoredTopic], bool]:
        """Returns the topics to restore, and whether an earlier run has made any visible. Raises
        BackupFailed if the cluster has something that is in the way."""
        if self.backup.machine_version > target.machine_version:
            raise BackupFailed(
                "FEATURE_NOT_ENABLED",
                f"the backup has machine version {self.backup.machine_version} and the cluster"
                f" {target.machine_version}; upgrade all nodes first",
            )
        if (self.replication_factor or 0) > target.active_nodes:
            text = f"the cluster has {target.active_nodes} active nodes"
            raise BackupFailed("NOT_ENOUGH_NODES", text)
        existing = {row.name: row for row in target.rows.topics}
        topics = []
        wanted = self._single_names()
        queue_topics = _queue_topics(self._catalog)
        for files, row in zip(self._files, self._catalog.topics, strict=True):
            if wanted and row.name not in wanted:
                continue
            rename_topic(row, self.names.get(row.name, row.name))
            existing_row = existing.pop(row.name, None)
            if existing_row is None:
                self._choose_replication(row, target)
                self._choose_retention(row, queue_topics)
                if row.pending_partitions:
                    self.warnings.append(
                        f"{row.name} gets {row.partitions} partitions, because the change to"
                        f" {row.pending_partitions} had not finished when the backup ended"
                    )
            elif existing_row.restored_by == restore_mark(self._restore_id, row.topic_id):
                row.replication_factor = existing_row.replication_factor
            else:
                advice = "Use --as to restore it under another name"
                raise _in_the_way(existing_row, advice if self.names else _NEEDS_EMPTY_CLUSTER)
            topics.append(
                RestoredTopic(files, row, existing_row is not None and not existing_row.is_hidden)
            )
        is_started = any(topic.was_restored for topic in topics)
        if not self.names and not is_started:
            is_started = await self._check_empty(target, list(existing.values()))
        return topics, is_started

    async def _check_empty(self, target: ClusterCatalog, others: list[Topic]) -> bool:
        """Raises BackupFailed if the cluster has other topics, unless this restore has already
        made one of its own visible. Returns whether it has."""
        other = min(others, key=lambda row: row.name, default=None)
        mark = restore_mark(self._restore_id) + " "
        if target.shared_factor:
            async for page in self.calls.shared_topics():
                if any(row.restored_by.startswith(mark) and not row.is_hidden for row in page):
                    return True
                other = other or next((r for r in page if not r.restored_by.startswith(mark)), None)
        if other is not None:
            raise _in_the_way(other, _NEEDS_EMPTY_CLUSTER)
        return False

    def _single_names(self) -> set[str]:
        """Returns the topics to restore by their names in the backup, or none for all of it."""
        return {*self.names, *self._holding_queues()}

    def _holding_queues(self) -> list[str]:
        """Returns the queues that hold the delayed messages of single topics. Like schedules, they
        are restored only under the topic's own name."""
        keys = {holding_key(old) for old, new in self.names.items() if old == new}
        queues = (row for row in self._catalog.objects if row.kind == QUEUE_KIND)
        return [row.name for row in queues if row.name in keys and topic_of(row.name, row.value)]

    def _choose_replication(self, row: Topic, target: ClusterCatalog) -> None:
        """Fits the replication factor to the cluster. A factor in the settings is pending, and
        takes effect when there are enough nodes."""
        config = TopicConfig.FromString(row.settings)
        wanted = self.replication_factor or max(row.replication_factor, config.replication_factor)
        factor = min(wanted, target.active_nodes)
        if self.names and self.replication_factor not in (None, target.shared_factor):
            row.is_shared = False  # The shared groups have one factor for all their topics.
        if row.is_shared and target.shared_factor:
            if self.replication_factor not in (None, target.shared_factor):
                text = f"{row.name} gets the shared groups' replication factor"
                self.warnings.append(f"{text} of {target.shared_factor}")
            factor = wanted = target.shared_factor
        elif factor < row.replication_factor and factor < wanted:
            self.warnings.append(
                f"{row.name} gets replication factor {factor} instead of {wanted}, because the"
                " cluster has too few nodes. It gets the other replicas when the cluster has grown"
            )
        config.ClearField("replication_factor")
        if factor < wanted:
            config.replication_factor = wanted
        row.replication_factor = factor
        row.settings = config.SerializeToString(deterministic=True)

    def _choose_retention(self, row: Topic, queue_topics: dict[str, ResourceKind]) -> None:
        """Clears the retention on request, and warns if it would delete the records at once."""
        config = TopicConfig.FromString(row.settings)
        if self.clears_retention:
            config.ClearField("retention_ms")
            row.settings = config.SerializeToString(deterministic=True)
        kind = queue_topics.get(row.topic_id)
        subject = named_subject(row.name, kind) if kind else unowned_subject(row.name, row.settings)
        values = topic_values(row, subject, self._policies.matching(subject))
        retention_ms, source = values.get("retention_ms", (0, OWN))
        if 0 < retention_ms < time.time() * 1000 - self.backup.began_at_ms:
            advice = "restore it with --clear-retention"
            if source != OWN and (self.names or self.clears_retention):
                advice = "change the cluster's policy and restore it again"
            self.warnings.append(
                f"the backup is older than the retention_ms of {row.name}, so its records expire at"
                f" once. To keep them, {advice}"
            )

    async def _begin(self, topic: RestoredTopic) -> None:
        """Creates a hidden topic with its subscriptions, and notes their new ids."""
        rows = [row for row in self._catalog.subscriptions if row.topic == topic.row.number]
        topic.subscriptions = rows
        for page in list(pages(rows)) or [[]]:
            request = pb.BeginRestoreRequest(
                backup_id=self._restore_id, topic=topic.row, subscriptions=page
            )
            response = await self.calls.call(methods.BEGIN_RESTORE, request)
            if not response.topic.is_hidden:
                text = f"another command has just restored {topic.row.name}"
                raise BackupFailed("OPERATION_CONFLICT", text)
            topic.topic_id = response.topic.topic_id
            old_ids = (row.subscription_id for row in page)
            topic.subscription_ids.update(zip(old_ids, response.subscription_ids, strict=True))

    def _objects(
        self, topics: list[RestoredTopic], *, includes_unowned: bool
    ) -> list[StoredObject]:
        """Binds the objects to the new ids. One that has its topic's name is renamed with it."""
        by_old_id = {topic.files.topic_id: topic for topic in topics}
        rows = []
        for row in self._catalog.objects:
            if (topic := by_old_id.get(row.topic_id)) is not None:
                if topic.row.name != topic.files.name:
                    if stays_with_original(row, topic.files.name):
                        continue
                    unsubscribe(row)
                row.name = topic.row.name if row.name == topic.files.name else row.name
                row.topic_id = topic.topic_id
                row.subscription_id = topic.subscription_ids.get(row.subscription_id, "")
            if topic is not None or (includes_unowned and not row.topic_id):
                rows.append(row)
        return rows

    async def _import_rows(
        self, upload: Upload, topics: list[RestoredTopic], *, is_whole: bool
    ) -> None:
        """Imports the topics' objects and bindings and, if `is_whole`, the rows of no topic."""
        if is_whole:
            # An interrupted restore must not leave rights without the entries that limit them.
            self._catalog.acls.sort(key=lambda row: not row.rule.is_deny)
            for table in ("users", "tokens", "acls", "quotas"):
                await upload.import_rows(table, getattr(self._catalog, table))
        await upload.import_rows("objects", self._objects(topics, includes_unowned=is_whole))
        if is_whole:
            await upload.import_rows("exchanges", self._catalog.exchanges)
        ids: dict[str, str] = {}
        for topic in topics:
            # A renamed topic gets no bindings, so that it does not receive the original's messages.
            if topic.row.name == topic.files.name:
                ids.update(topic.subscription_ids)
        bindings = restored_bindings(self._catalog, ids, includes_exchanges=is_whole)
        await upload.import_rows("bindings", bindings)

    async def _reveal(self, topic: RestoredTopic) -> None:
        request = pb.EndRestoreRequest(topic_id=topic.topic_id, topic=topic.row.name)
        await self.calls.call(methods.END_RESTORE, request)


def _queue_topics(rows: pb.BackupCatalog) -> dict[str, ResourceKind]:
    """Returns the ids of the topics that were created for named queues, with their kinds."""
    queues = (row for row in rows.objects if row.kind == QUEUE_KIND)
    streams = {row.subscription_id for row in rows.subscriptions if row.name == STREAM_PLACEHOLDER}
    kinds = {}
    for row in queues:
        if QueueDefinition.FromString(row.value).owns_topic:
            is_stream = row.subscription_id in streams
            kinds[row.topic_id] = (
                ResourceKind.STREAM_QUEUE if is_stream else ResourceKind.CLASSIC_QUEUE
            )
    return kinds


def _in_the_way(topic: Topic, advice: str) -> BackupFailed:
    if not topic.is_hidden:
        return BackupFailed("ALREADY_EXISTS", f"the cluster has a topic {topic.name}. {advice}")
    backup_id = topic.restored_by.split()[1].partition("/")[0]
    return BackupFailed(
        "OPERATION_CONFLICT",
        f"another restore of {topic.name} is unfinished. Repeat that command with --backup"
        f" {backup_id}, or run `quorumq backup abort`",
    )


def rename_topic(row: Topic, name: str) -> None:
    """Makes a topic that is restored under another name inert, so that it sends no dead letters
    until it is activated. A copy that gets the original's name back takes its place instead."""
    if name == row.name:
        return
    row.is_inert = name not in former_names(row.name, row.former_names[:1])
    row.former_names[:] = names_after_renaming(row.name, row.former_names)
    row.name = name


def stays_with_original(row: StoredObject, topic_name: str) -> bool:
    """Returns whether the object would connect a copy to the clients of the original."""
    if row.kind == QUEUE_KIND:
        return row.name != topic_name
    return row.kind in (SCHEDULE_KIND, MQTT_INBOUND_KIND, MQTT_OUTBOUND_KIND)


def unsubscribe(row: StoredObject) -> None:
    """Makes the queue of a session or a subscriber an ordinary queue."""
    if row.kind != QUEUE_KIND:
        return
    definition = QueueDefinition.FromString(row.value)
    for attribute in list(definition.attributes):
        if attribute.startswith(_SUBSCRIBING_ATTRIBUTES):
            del definition.attributes[attribute]
    row.value = definition.SerializeToString(deterministic=True)
