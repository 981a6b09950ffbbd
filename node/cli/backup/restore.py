"""Restores a backup into a running cluster.

Topics stay hidden until all of them are complete. Each step is idempotent and the cluster holds all
progress, so an interrupted restore continues when it is run again, from any machine.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from google.protobuf.message import Message

from cluster import features
from cluster.controller.model import number_of
from node.base.background.coalescer import batch_length
from node.base.rpc import backup_methods as methods
from node.base.rpc.fan_out import for_each
from node.base.work.steps import slices
from node.cli.backup import inventory, packs, reader, renaming
from node.cli.backup.calls import BackupCalls, ClusterCatalog
from node.cli.backup.decisions import TransactionKey, whole_transactions
from node.cli.backup.errors import BackupFailed
from node.cli.backup.manifest import Manifest, TopicFiles
from node.cli.backup.pack_restore import PackRestore
from node.cli.backup.store import BackupStore
from node.cli.backup.topology import policies_in, promote_policies, restored_bindings
from node.cli.backup.transfer import Pace, TransferProgress
from node.cli.backup.translation import Translation, drop_compacted
from node.cli.backup.verify import verify
from node.store.metadata.holding_queues import holding_key, topic_of
from node.store.metadata.objects.model import (
    QUEUE_KIND,
)
from node.store.metadata.policies.matching import PolicySet, ResourceKind, stored_policy
from node.store.metadata.policies.precedence import OWN
from node.store.metadata.policies.subjects import named_subject
from node.store.metadata.policies.topics import topic_values
from node.store.metadata.restore.commands import restore_mark
from node.store.metadata.topics.model import PRODUCER_ID_MARGIN
from node.store.metadata.topics.topic_settings import asks_for_tiering
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import Topic
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.policies_pb2 import PolicyImpact

Row = TypeVar("Row", bound=Message)

_AT_ONCE = 4
_PAGE_BYTES, _PAGE_BATCHES, _PAGE_ROWS = 1 << 20, 1_000, 200
_ESTIMATED_MAX = 10_000  # small topics
_STALLS_MAX = 100
_PACK_WARNINGS_MAX = 10
_NEEDS_EMPTY_CLUSTER = "A whole backup needs a cluster without topics; --topic restores single ones"


@dataclass(slots=True)
class RestoredTopic:
    """Follows one topic through a restore. `row` has the new name and replication factor."""

    files: TopicFiles
    row: Topic
    was_restored: bool = False  # by an earlier run
    topic_id: str = ""
    subscription_ids: dict[str, str] = field(default_factory=dict)


@dataclass(eq=False)
class BackupRestore:
    """Restores the whole backup, or the topics in `names`, which maps their names to new ones."""

    calls: BackupCalls
    store: BackupStore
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
    _committed: frozenset[TransactionKey] = frozenset()
    _promotions_ms: dict[int, set[int]] = field(default_factory=dict)  # by mirror
    _omitted_warnings: int = 0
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
            ("topics", "objects", "exchanges"), lambda _: self.calls.topic_rows(names=names)
        )
        self._warn_of_omissions(target)
        self._choose_policies(target)
        topics, is_started = await self._plan(target)
        pending = [topic for topic in topics if not topic.was_restored]
        stored = [] if self.names else self.backup.packs or []
        if topics and not pending and not stored:
            return topics
        await self._warn_of_missing_store([topic.row for topic in pending])
        files = [topic.files for topic in pending]
        known_producers = await verify(
            self.store, self.backup, files, self.progress, includes_packs=not self.names
        )
        self._committed = await asyncio.to_thread(
            whole_transactions, self.store, self.backup, self._catalog
        )
        await for_each(pending, self._begin, _AT_ONCE)
        producer_ids = await self._import_producers(known_producers)
        await self._import_partitions(pending, producer_ids)
        # Once a topic is visible the users are in place, and may have been changed since.
        is_whole = not self.names and not is_started
        if is_whole:
            await self._import_security()
        await self._import_objects(pending, includes_unowned=is_whole)
        await self._import_topology(pending, includes_exchanges=is_whole)
        packed = self._pack_restore(target, producer_ids)
        await packed.fill(stored)
        if target.machine_version >= features.ARRIVALS:
            await self._estimate(pending, packed.hidden)
        await packed.publish()
        await for_each(pending, self._publish, _AT_ONCE)
        self.restored_packed = len(packed.hidden)
        if self._omitted_warnings:
            self.warnings.append(f"small topics caused {self._omitted_warnings} more such warnings")
        return topics

    def _promote_topics(self, rows: pb.BackupCatalog) -> None:
        for row in rows.topics:
            row.promotions_ms.extend(sorted(self._promotions_ms.get(row.mirror, ())))

    async def _estimate(self, topics: list[RestoredTopic], packed: Sequence[int]) -> None:
        """A loss needs no confirmation, because the backup remains."""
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

    def _pack_restore(self, target: ClusterCatalog, producer_ids: dict[int, int]) -> PackRestore:
        warnings_max = len(self.warnings) + _PACK_WARNINGS_MAX

        def adapt(rows: pb.BackupCatalog) -> None:
            self._promote_topics(rows)
            self._choose_replication(rows.topics[0], target)
            self._choose_retention(rows.topics[0], _queue_topics(rows))
            self._omitted_warnings += len(self.warnings[warnings_max:])
            del self.warnings[warnings_max:]

        async def import_rows(rows: pb.BackupCatalog) -> None:
            for table in ("objects", "bindings"):
                for page in _pages(getattr(rows, table), _PAGE_ROWS):
                    await self._import(**{table: page})

        return PackRestore(
            calls=self.calls,
            store=self.store,
            restore_id=self._restore_id,
            producer_ids=producer_ids,
            committed=self._committed,
            adapt=adapt,
            import_rows=import_rows,
            warnings=self.warnings,
            pace=self.pace,
            progress=self.progress,
        )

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
        for row in self._catalog.objects if self.clears_retention else ():
            if (policy := stored_policy(row.kind, row.name, row.value)) is not None:
                policy.settings.ClearField("retention_ms")
                row.value = policy.SerializeToString(deterministic=True)
        saved, present = policies_in(self._catalog).policies, policies_in(target.rows).policies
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
        """Also returns whether an earlier run has made any topic visible. Raises BackupFailed if
        the cluster has something that is in the way."""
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
        topics, wanted = [], {*self.names, *self._holding_queues()}
        queue_topics = _queue_topics(self._catalog)
        for files, row in zip(self._files, self._catalog.topics, strict=True):
            if wanted and row.name not in wanted:
                continue
            self._rename(row, target)
            there = existing.pop(row.name, None)
            if there is None:
                self._choose_replication(row, target)
                self._choose_retention(row, queue_topics)
                if row.pending_partitions:
                    self.warnings.append(
                        f"{row.name} gets {row.partitions} partitions, because the change to"
                        f" {row.pending_partitions} had not finished when the backup ended"
                    )
            elif there.restored_by == restore_mark(self._restore_id, row.topic_id):
                row.replication_factor = there.replication_factor
            else:
                advice = "Use --as to restore it under another name"
                raise _in_the_way(there, advice if self.names else _NEEDS_EMPTY_CLUSTER)
            topics.append(RestoredTopic(files, row, there is not None and not there.is_hidden))
        is_started = any(topic.was_restored for topic in topics)
        if not self.names and not is_started:
            is_started = await self._check_empty(target, list(existing.values()))
        return topics, is_started

    def _rename(self, row: Topic, target: ClusterCatalog) -> None:
        renaming.rename_topic(row, self.names.get(row.name, row.name))
        if row.is_inert and target.machine_version < features.CONFINED_COPIES:
            self.warnings.append(
                f"not all nodes are upgraded, so {row.name} sends dead letters like the original,"
                " and deny entries on the original do not cover it"
            )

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

    def _holding_queues(self) -> list[str]:
        """Returns those of the single topics. Like schedules, they need the topic's own name."""
        keys = {holding_key(old) for old, new in self.names.items() if old == new}
        queues = (row for row in self._catalog.objects if row.kind == QUEUE_KIND)
        return [row.name for row in queues if row.name in keys and topic_of(row.name, row.value)]

    def _choose_replication(self, row: Topic, target: ClusterCatalog) -> None:
        """The settings hold the pending factor; see node/store/metadata/topics/replication.py."""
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

    def _choose_retention(self, row: Topic, queue_topics: set[str]) -> None:
        """Records keep their append times, so retention may delete them at once."""
        config = TopicConfig.FromString(row.settings)
        if self.clears_retention:
            config.ClearField("retention_ms")
            row.settings = config.SerializeToString(deterministic=True)
        subject = named_subject(row.name, ResourceKind.TOPIC)
        if row.topic_id in queue_topics:
            subject = subject._replace(kind=ResourceKind.CLASSIC_QUEUE)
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
        rows = [row for row in self._catalog.subscriptions if row.topic == topic.row.number]
        for page in list(_pages(rows, _PAGE_ROWS)) or [[]]:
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

    async def _import_producers(self, known_to_topics: set[int]) -> dict[int, int]:
        """Returns the ids that the named producers have in the new cluster, by their old ids."""
        rows = [
            row
            for row in self._catalog.producers
            if not self.names or row.producer_id in known_to_topics
        ]
        next_id = self._catalog.next_producer_id + PRODUCER_ID_MARGIN
        new_ids: list[int] = []
        for page in list(_pages(rows, _PAGE_ROWS)) or [[]]:
            imported = await self._import(producers=page, next_producer_id=next_id)
            new_ids += imported.producer_ids
        return dict(zip((row.producer_id for row in rows), new_ids, strict=True))

    async def _import_security(self) -> None:
        # An interrupted restore must not leave rights without the entries that limit them.
        self._catalog.acls.sort(key=lambda row: not row.rule.is_deny)
        for table in ("users", "tokens", "acls", "quotas"):
            for page in _pages(getattr(self._catalog, table), _PAGE_ROWS):
                await self._import(**{table: page})

    async def _import_objects(self, topics: list[RestoredTopic], *, includes_unowned: bool) -> None:
        """Binds the objects to the new ids. One that has its topic's name is renamed with it."""
        by_old_id = {topic.files.topic_id: topic for topic in topics}
        rows = []
        for row in self._catalog.objects:
            if (topic := by_old_id.get(row.topic_id)) is not None:
                if topic.row.name != topic.files.name:
                    if renaming.stays_with_original(row, topic.files.name):
                        continue
                    renaming.unsubscribe(row)
                row.name = topic.row.name if row.name == topic.files.name else row.name
                row.topic_id = topic.topic_id
                row.subscription_id = topic.subscription_ids.get(row.subscription_id, "")
            if topic is not None or (includes_unowned and not row.topic_id):
                rows.append(row)
        for page in _pages(rows, _PAGE_ROWS):
            await self._import(objects=page)

    async def _import_topology(
        self, topics: list[RestoredTopic], *, includes_exchanges: bool
    ) -> None:
        """A renamed topic gets no bindings, so that it does not receive the original's messages."""
        for exchanges in _pages(self._catalog.exchanges if includes_exchanges else [], _PAGE_ROWS):
            await self._import(exchanges=exchanges)
        ids: dict[str, str] = {}
        for topic in topics:
            if topic.row.name == topic.files.name:
                ids.update(topic.subscription_ids)
        rows = restored_bindings(self._catalog, ids, includes_exchanges=includes_exchanges)
        for bindings in _pages(rows, _PAGE_ROWS):
            await self._import(bindings=bindings)

    async def _import(self, **tables: Any) -> pb.ImportCatalogResponse:
        """Imports these fields of a BackupCatalog, and warns of the rows that exist already."""
        rows = pb.BackupCatalog(**tables).SerializeToString()
        request = pb.ImportCatalogRequest(backup_id=self._restore_id, rows=rows)
        response = await self.calls.call(methods.IMPORT_CATALOG, request)
        for name in response.existing_users:
            kept = "password, tokens and rights"
            self.warnings.append(f"user {name} exists already and keeps its present {kept}")
        for name in response.existing_objects:
            self.warnings.append(f"{name} exists already and keeps its present definition")
        return response

    async def _import_partitions(
        self, topics: list[RestoredTopic], producer_ids: dict[int, int]
    ) -> None:
        async def restore(item: tuple[RestoredTopic, Translation, int]) -> None:
            topic, translation, number = item
            await self._import_partition(topic, number, translation)
            self.progress.partitions_done += 1

        by_id = {row.subscription_id: row for row in self._catalog.subscriptions}
        items = []
        for topic in topics:
            rows = [by_id[old_id] for old_id in topic.subscription_ids]
            translation = Translation(rows, topic.subscription_ids, producer_ids, self._committed)
            items += [(topic, translation, number) for number in range(topic.row.partitions)]
        self.progress.begin("restoring", len(items))
        await for_each(items, restore, _AT_ONCE)

    async def _import_partition(
        self, topic: RestoredTopic, partition: int, translation: Translation
    ) -> None:
        place = pb.BackupPlace(topic_id=topic.topic_id, partition=partition)
        files = topic.files.partitions[partition]
        status = await self._send(pb.ImportPartitionRequest(place=place))
        if status.is_complete:
            return
        machine = await asyncio.to_thread(reader.read_state, self.store, files)
        translation = translation.of(machine)
        added_by = [g for g in topic.row.growths if len(g.boundary_offsets) <= partition]
        older_below = added_by[-1].next_subscription if added_by else 0
        await asyncio.to_thread(translation.end_unfinished, machine, older_below)
        chunks = reader.read_batches(self.store, files, machine.live_ranges(), status.next_offset)
        while (batches := await asyncio.to_thread(next, chunks, None)) is not None:
            for batch in batches:
                translation.translate_batch(batch)
            if machine.compacted:
                await asyncio.to_thread(drop_compacted, machine, batches)
            for page in _pages(batches, _PAGE_BATCHES):
                await self._send_batches(place, page)
        state = await asyncio.to_thread(translation.translate_state, machine)
        for number, part in enumerate(slices(state, _PAGE_BYTES)):
            await self.pace.spend(len(part))
            await self._send(pb.ImportPartitionRequest(place=place, state=part, state_part=number))
        sha256 = hashlib.sha256(state).hexdigest()
        await self._send(pb.ImportPartitionRequest(place=place, state_sha256=sha256))

    async def _send_batches(self, place: pb.BackupPlace, page: list[pb.BackupBatch]) -> None:
        """Repeats the request while a busy or deposed leader stores only some of the batches."""
        data = pb.BackupBatches(batches=page).SerializeToString()
        await self.pace.spend(len(data), batches=len(page))
        for stalls in range(_STALLS_MAX):
            status = await self._send(pb.ImportPartitionRequest(place=place, batches=data))
            if status.next_offset > page[-1].base_offset:
                self.progress.moved_bytes += len(data)
                return
            await asyncio.sleep(0.01 * stalls)
        raise BackupFailed("UNAVAILABLE", "the cluster stores no more records; run it again")

    async def _send(self, request: pb.ImportPartitionRequest) -> pb.ImportPartitionResponse:
        return await self.calls.call(methods.IMPORT_PARTITION, request)

    async def _publish(self, topic: RestoredTopic) -> None:
        request = pb.EndRestoreRequest(topic_id=topic.topic_id, topic=topic.row.name)
        await self.calls.call(methods.END_RESTORE, request)


def _queue_topics(rows: pb.BackupCatalog) -> set[str]:
    """Returns the ids of the topics that were created for named queues."""
    queues = (row for row in rows.objects if row.kind == QUEUE_KIND)
    return {row.topic_id for row in queues if QueueDefinition.FromString(row.value).owns_topic}


def _in_the_way(topic: Topic, advice: str) -> BackupFailed:
    if not topic.is_hidden:
        return BackupFailed("ALREADY_EXISTS", f"the cluster has a topic {topic.name}. {advice}")
    backup_id = topic.restored_by.split()[1].partition("/")[0]
    return BackupFailed(
        "OPERATION_CONFLICT",
        f"another restore of {topic.name} is unfinished. Repeat that command with --backup"
        f" {backup_id}, or run `quorumq backup abort`",
    )


def _pages(rows: Sequence[Row], count_max: int) -> Iterator[list[Row]]:
    """Yields runs of at most `count_max` rows and _PAGE_BYTES, or of one larger row."""
    rest = list(rows)
    while count := batch_length((row.ByteSize() for row in rest), count_max, _PAGE_BYTES):
        yield rest[:count]
        del rest[:count]
