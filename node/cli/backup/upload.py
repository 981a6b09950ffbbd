"""Fills the hidden topics of a restore, and discards those of an aborted one.

A restore creates its topics *hidden* from clients, and reveals them when they are complete. It can
be interrupted and run again, and then skips what the cluster already has.

An ordinary partition takes several requests. A *pack* is a part of a backup with hundreds of small
shared topics, which are sent whole, a few dozen in each request. Both kinds of data are first
translated to their new ids (translation.py).
"""

from __future__ import annotations

import asyncio
import hashlib
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import Message

from node.base.background.coalescer import batch_length
from node.base.rpc import backup_methods as methods
from node.base.rpc.fan_out import for_each
from node.base.work.steps import slices
from node.cli.backup import packs, reader
from node.cli.backup.calls import BackupCalls
from node.cli.backup.errors import BackupFailed
from node.cli.backup.manifest import FileSource, Pack, TopicFiles
from node.cli.backup.packs import PackedTopic
from node.cli.backup.topology import restored_bindings
from node.cli.backup.transfer import Pace, TransferProgress
from node.cli.backup.translation import TransactionKey, Translation
from node.store.metadata.objects.model import QUEUE_KIND
from node.v1 import backup_pb2 as pb
from node.v1.catalog_pb2 import NamedProducer, Subscription, Topic
from quorumq.channel import Method

# Every node applies a request's catalog command in one step, so a request must be small.
REQUEST_TOPICS = 64
_REQUEST_BYTES = 1 << 20
_AT_ONCE = 8
_PARTITIONS_AT_ONCE = 4
_PAGE_BATCHES = 1_000
_PAGE_ROWS = 200
_STALLS_MAX = 100  # How often a request is sent while the leader stores only a part of it.
_NAMED_SHARED_MAX = 100


@dataclass(slots=True)
class RestoredTopic:
    """Follows one topic through a restore. `row` has the new name and replication factor."""

    files: TopicFiles
    row: Topic
    was_restored: bool = False  # by an earlier run
    topic_id: str = ""  # in the new cluster
    subscriptions: Sequence[Subscription] = ()  # as in the backup
    subscription_ids: dict[str, str] = field(default_factory=dict)  # the new ones, by the old


@dataclass(eq=False)
class Upload:
    """Sends the data of one restore to the cluster. Methods raise BackupFailed and QuorumqError."""

    calls: BackupCalls
    store: FileSource
    restore_id: str
    pace: Pace
    progress: TransferProgress
    warnings: list[str]
    committed: frozenset[TransactionKey]  # Open transactions that the restore commits.
    # The numbers of the topics from packs that `reveal_packed` has to reveal.
    hidden: array[int] = field(default_factory=lambda: array("Q"))
    _producer_ids: dict[int, int] = field(default_factory=dict)  # the new ones, by the old

    async def import_producers(self, rows: Sequence[NamedProducer], next_id: int) -> None:
        """Imports named producers. This comes first, since partitions need their new ids."""
        for page in list(pages(rows)) or [[]]:  # Even without rows, `next_id` must be sent.
            imported = await self._import(producers=page, next_producer_id=next_id)
            old_ids = (row.producer_id for row in page)
            self._producer_ids.update(zip(old_ids, imported.producer_ids, strict=True))

    async def import_rows(self, table: str, rows: Sequence[Message]) -> None:
        """Imports catalog rows. `table` names their field in BackupCatalog."""
        for page in pages(rows):
            await self._import(**{table: page})

    async def _import(self, **tables: Any) -> pb.ImportCatalogResponse:
        """Imports these fields of a BackupCatalog, and warns of the rows that exist already."""
        rows = pb.BackupCatalog(**tables).SerializeToString()
        request = pb.ImportCatalogRequest(backup_id=self.restore_id, rows=rows)
        response = await self.calls.call(methods.IMPORT_CATALOG, request)
        for name in response.existing_users:
            kept = "password, tokens and rights"
            self.warnings.append(f"user {name} exists already and keeps its present {kept}")
        self._warn_of_existing(response.existing_objects)
        return response

    def _warn_of_existing(self, names: Sequence[str]) -> None:
        for name in names:
            self.warnings.append(f"{name} exists already and keeps its present definition")

    async def fill_topics(self, topics: list[RestoredTopic]) -> None:
        """Fills all partitions of hidden topics."""

        async def fill(item: tuple[RestoredTopic, int]) -> None:
            await self._fill_partition(*item)
            self.progress.partitions_done += 1

        items = [(topic, number) for topic in topics for number in range(topic.row.partitions)]
        self.progress.begin("restoring", len(items))
        await for_each(items, fill, _PARTITIONS_AT_ONCE)

    async def _fill_partition(self, topic: RestoredTopic, partition: int) -> None:
        """Sends the records that the partition still lacks, and then its state."""
        place = pb.BackupPlace(topic_id=topic.topic_id, partition=partition)
        files = topic.files.partitions[partition]
        # A request without data only asks how far an earlier run has come.
        status = await self._send(pb.ImportPartitionRequest(place=place))
        if status.is_complete:
            return
        machine = await asyncio.to_thread(reader.read_state, self.store, files)
        translation = self._translation(topic.subscriptions, topic.subscription_ids)
        translation = translation.for_partition(machine)
        first_later = _first_later_subscription(topic.row, partition)
        await asyncio.to_thread(translation.end_unfinished, machine, first_later)
        chunks = reader.read_batches(self.store, files, machine.live_ranges(), status.next_offset)
        while (batches := await asyncio.to_thread(next, chunks, None)) is not None:
            await asyncio.to_thread(translation.translate_batches, machine, batches)
            for page in pages(batches, _PAGE_BATCHES):
                await self._send_batches(place, page)
        state = await asyncio.to_thread(translation.translate_state, machine)
        await self._send_state(place, state)

    def _translation(
        self, subscriptions: Sequence[Subscription], new_ids: dict[str, str]
    ) -> Translation:
        return Translation(subscriptions, new_ids, self._producer_ids, self.committed)

    async def _send_state(self, place: pb.BackupPlace, state: bytes) -> None:
        """Sends the state in parts, and then its checksum, which completes the partition."""
        for number, part in enumerate(slices(state, _REQUEST_BYTES)):
            await self.pace.spend(len(part))
            await self._send(pb.ImportPartitionRequest(place=place, state=part, state_part=number))
        sha256 = hashlib.sha256(state).hexdigest()
        await self._send(pb.ImportPartitionRequest(place=place, state_sha256=sha256))

    async def _send_batches(self, place: pb.BackupPlace, page: list[pb.BackupBatch]) -> None:
        data = pb.BackupBatches(batches=page).SerializeToString()
        request = pb.ImportPartitionRequest(place=place, batches=data)
        await self.pace.spend(len(data), batches=len(page))
        last = page[-1].base_offset
        await self._repeat(methods.IMPORT_PARTITION, request, lambda done: done.next_offset > last)
        self.progress.moved_bytes += len(data)

    async def import_packs(
        self, stored: Sequence[Pack], adapt: Callable[[pb.BackupCatalog], None]
    ) -> None:
        """Creates and fills the topics of packs. `adapt` first changes the rows of each."""

        async def fill(pack: Pack) -> None:
            topics = await asyncio.to_thread(packs.read_pack, self.store, pack)
            for packed in topics:
                adapt(packed.rows)
            while count := batch_length(map(_size, topics), REQUEST_TOPICS, _REQUEST_BYTES):
                await self._fill_packed(topics[:count])
                del topics[:count]
                self.progress.partitions_done += count

        if stored:
            self.progress.begin("restoring small topics", sum(pack.topics for pack in stored))
            await for_each(stored, fill, _AT_ONCE)

    async def reveal_packed(self) -> None:
        if self.hidden:
            self.progress.begin("making small topics visible", len(self.hidden))
            await end_hidden(self.calls, sorted(self.hidden), self.progress, discards=False)

    async def _fill_packed(self, topics: list[PackedTopic]) -> None:
        """Creates hidden topics, sends their data, and imports the rows that refer to them."""
        request = pb.ImportInstancesRequest()
        dependent_rows = pb.BackupCatalog()
        for packed, begun in zip(topics, await self._begin_packed(topics), strict=True):
            if not begun.topic.is_hidden:
                continue  # An earlier run has restored it.
            self.hidden.append(begun.topic.number)
            old_ids = (row.subscription_id for row in packed.rows.subscriptions)
            new_ids = dict(zip(old_ids, begun.subscription_ids, strict=True))
            _translate(packed.instance, self._translation(packed.rows.subscriptions, new_ids))
            packed.instance.number = begun.topic.number
            request.instances.append(packed.instance)
            for row in packed.rows.objects:
                if row.kind != QUEUE_KIND:  # Queues were created with their topics.
                    row.topic_id = begun.topic.topic_id
                    row.subscription_id = new_ids.get(row.subscription_id, "")
                    dependent_rows.objects.append(row)
            dependent_rows.bindings.extend(
                restored_bindings(packed.rows, new_ids, includes_exchanges=False)
            )
        if request.instances:
            size = request.ByteSize()
            await self.pace.spend(size)
            await self._repeat(methods.IMPORT_INSTANCES, request, lambda done: done.is_complete)
            self.progress.moved_bytes += size
            await self.import_rows("objects", dependent_rows.objects)
            await self.import_rows("bindings", dependent_rows.bindings)

    async def _begin_packed(self, topics: list[PackedTopic]) -> Sequence[pb.BeginRestoreResponse]:
        """Creates hidden topics with their subscriptions and queues, and returns the new ids."""
        rows = pb.BackupCatalog()
        for packed in topics:
            rows.topics.append(packed.topic)
            rows.subscriptions.extend(packed.rows.subscriptions)
            rows.objects.extend(row for row in packed.rows.objects if row.kind == QUEUE_KIND)
        request = pb.BeginSharedRestoreRequest(
            backup_id=self.restore_id, rows=rows.SerializeToString()
        )
        response = await self.calls.call(methods.BEGIN_SHARED_RESTORE, request)
        self._warn_of_existing(response.existing_objects)
        return response.topics

    async def _send(self, request: pb.ImportPartitionRequest) -> pb.ImportPartitionResponse:
        return await self.calls.call(methods.IMPORT_PARTITION, request)

    async def _repeat[Q, R](
        self, method: Method[Q, R], request: Q, is_done: Callable[[R], bool]
    ) -> None:
        """Repeats a request while a busy or deposed leader stores only a part of it."""
        for stalls in range(_STALLS_MAX):
            if is_done(await self.calls.call(method, request)):
                return
            await asyncio.sleep(0.01 * stalls)
        raise BackupFailed("UNAVAILABLE", "the cluster stores no more records; run it again")


async def end_hidden(
    calls: BackupCalls, numbers: Sequence[int], progress: TransferProgress, *, discards: bool
) -> None:
    """Reveals or discards hidden shared topics."""

    async def end(part: Sequence[int]) -> None:
        request = pb.EndSharedRestoreRequest(numbers=part, discards=discards)
        await calls.call(methods.END_SHARED_RESTORE, request)
        progress.partitions_done += len(part)

    await for_each(slices(numbers, REQUEST_TOPICS), end, _AT_ONCE)


def _first_later_subscription(topic: Topic, partition: int) -> int:
    """Returns the number of the first subscription that is newer than an added partition, or 0 if
    the topic was created with that partition."""
    # A growth has a boundary offset for each partition that existed before it. So the last growth
    # without one for this partition has added it.
    growths = [growth for growth in topic.growths if len(growth.boundary_offsets) <= partition]
    return growths[-1].next_subscription if growths else 0


def _size(packed: PackedTopic) -> int:
    return packed.rows.ByteSize() + packed.instance.ByteSize()


def _translate(instance: pb.BackupInstance, translation: Translation) -> None:
    machine = reader.parse_state(instance.state)
    translation = translation.for_partition(machine)
    translation.end_unfinished(machine)
    translation.translate_batches(machine, instance.batches.batches)
    instance.state = translation.translate_state(machine)


def pages[Row: Message](rows: Sequence[Row], count_max: int = _PAGE_ROWS) -> Iterator[list[Row]]:
    """Yields lists of at most `count_max` rows and _REQUEST_BYTES, or of one larger row."""
    rest = list(rows)
    while count := batch_length((row.ByteSize() for row in rest), count_max, _REQUEST_BYTES):
        yield rest[:count]
        del rest[:count]


@dataclass(slots=True)
class UnfinishedTopics:
    """Collects the hidden topics that restores have left, to report or discard them.

    `names` is for the report. Beyond _NAMED_SHARED_MAX shared topics, `unnamed_count` counts the
    rest, unless the user has named them.
    """

    names: list[str] = field(default_factory=list)
    unnamed_count: int = 0
    _dedicated: list[Topic] = field(default_factory=list)
    _shared: array[int] = field(default_factory=lambda: array("Q"))

    def add(self, topics: Iterable[Topic], names: Collection[str]) -> None:
        """Adds the hidden ones among `topics`. An empty `names` selects all."""
        for topic in topics:
            if not topic.is_hidden or (names and topic.name not in names):
                continue
            if not topic.is_shared:
                self._dedicated.append(topic)
            else:
                self._shared.append(topic.number)
            if names or len(self._shared) <= _NAMED_SHARED_MAX:
                self.names.append(topic.name)
            else:
                self.unnamed_count += 1

    async def discard(self, calls: BackupCalls) -> None:
        for topic in self._dedicated:
            request = pb.EndRestoreRequest(topic_id=topic.topic_id, topic=topic.name, discards=True)
            await calls.call(methods.END_RESTORE, request)
        await end_hidden(calls, self._shared, TransferProgress(), discards=True)


async def unfinished_topics(calls: BackupCalls, names: Collection[str] = ()) -> UnfinishedTopics:
    """Returns the hidden topics with these names, by default all."""
    found = UnfinishedTopics()
    catalog = await calls.catalog(("topics",))
    found.add(catalog.rows.topics, names)
    if catalog.shared_factor:
        async for page in calls.shared_topics():
            found.add(page, names)
    return found
