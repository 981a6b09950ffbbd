"""Restores the packs of a backup, a few dozen topics in each request."""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from node.base.background.coalescer import batch_length
from node.base.rpc import backup_methods as methods
from node.base.rpc.fan_out import for_each
from node.base.work.steps import slices
from node.cli.backup import packs, reader
from node.cli.backup.calls import BackupCalls
from node.cli.backup.decisions import TransactionKey
from node.cli.backup.errors import BackupFailed
from node.cli.backup.manifest import Pack
from node.cli.backup.packs import PackedTopic
from node.cli.backup.store import BackupStore
from node.cli.backup.topology import restored_bindings
from node.cli.backup.transfer import Pace, TransferProgress
from node.cli.backup.translation import Translation, drop_compacted
from node.store.metadata.objects.model import QUEUE_KIND
from node.v1 import backup_pb2 as pb

# Every node applies a request's catalog command in one step.
REQUEST_TOPICS = 64
_REQUEST_BYTES = 1 << 20
_AT_ONCE = 8
_STALLS_MAX = 100


@dataclass(eq=False)
class PackRestore:
    """Fills hidden topics, and keeps only their numbers.

    - `adapt` changes the rows of a topic before it is created.
    - `import_rows` imports the objects and the bindings of a catalog.
    """

    calls: BackupCalls
    store: BackupStore
    restore_id: str
    producer_ids: Mapping[int, int]
    committed: frozenset[TransactionKey]
    adapt: Callable[[pb.BackupCatalog], None]
    import_rows: Callable[[pb.BackupCatalog], Awaitable[None]]
    warnings: list[str]
    pace: Pace
    progress: TransferProgress
    hidden: array[int] = field(default_factory=lambda: array("Q"))

    async def fill(self, stored: Sequence[Pack]) -> None:
        async def fill(pack: Pack) -> None:
            topics = await asyncio.to_thread(packs.read_pack, self.store, pack)
            while count := batch_length(map(_size, topics), REQUEST_TOPICS, _REQUEST_BYTES):
                await self._fill(topics[:count])
                del topics[:count]
                self.progress.partitions_done += count

        if stored:
            self.progress.begin("restoring small topics", sum(pack.topics for pack in stored))
            await for_each(stored, fill, _AT_ONCE)

    async def publish(self) -> None:
        if self.hidden:
            self.progress.begin("making small topics visible", len(self.hidden))
            await end_hidden(self.calls, sorted(self.hidden), self.progress, discards=False)

    async def _fill(self, topics: list[PackedTopic]) -> None:
        request, others = pb.ImportInstancesRequest(), pb.BackupCatalog()
        for one, begun in zip(topics, await self._begin(topics), strict=True):
            if not begun.topic.is_hidden:
                continue  # An earlier run has restored it.
            self.hidden.append(begun.topic.number)
            old_ids = (row.subscription_id for row in one.rows.subscriptions)
            ids = dict(zip(old_ids, begun.subscription_ids, strict=True))
            rows = one.rows.subscriptions
            _translate(one.instance, Translation(rows, ids, self.producer_ids, self.committed))
            one.instance.number = begun.topic.number
            request.instances.append(one.instance)
            for row in one.rows.objects:
                if row.kind != QUEUE_KIND:
                    row.topic_id = begun.topic.topic_id
                    row.subscription_id = ids.get(row.subscription_id, "")
                    others.objects.append(row)
            others.bindings.extend(restored_bindings(one.rows, ids, includes_exchanges=False))
        if request.instances:
            await self._send(request)
            await self.import_rows(others)

    async def _begin(self, topics: list[PackedTopic]) -> Sequence[pb.BeginRestoreResponse]:
        rows = pb.BackupCatalog()
        for one in topics:
            self.adapt(one.rows)
            rows.topics.append(one.topic)
            rows.subscriptions.extend(one.rows.subscriptions)
            rows.objects.extend(row for row in one.rows.objects if row.kind == QUEUE_KIND)
        request = pb.BeginSharedRestoreRequest(
            backup_id=self.restore_id, rows=rows.SerializeToString()
        )
        response = await self.calls.call(methods.BEGIN_SHARED_RESTORE, request)
        for name in response.existing_objects:
            self.warnings.append(f"{name} exists already and keeps its present definition")
        return response.topics

    async def _send(self, request: pb.ImportInstancesRequest) -> None:
        """Repeats the request while a busy or deposed leader stores only a part."""
        await self.pace.spend(size := request.ByteSize())
        for stalls in range(_STALLS_MAX):
            if (await self.calls.call(methods.IMPORT_INSTANCES, request)).is_complete:
                self.progress.moved_bytes += size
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


def _size(one: PackedTopic) -> int:
    return one.rows.ByteSize() + one.instance.ByteSize()


def _translate(instance: pb.BackupInstance, translation: Translation) -> None:
    machine = reader.parse_state(instance.state)
    translation = translation.of(machine)
    translation.end_unfinished(machine)
    for batch in instance.batches.batches:
        translation.translate_batch(batch)
    if machine.compacted:
        drop_compacted(machine, instance.batches.batches)
    instance.state = translation.translate_state(machine)
