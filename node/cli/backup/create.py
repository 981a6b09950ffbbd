"""Creates a backup of a running cluster, which is complete or else fails.

ConsistentCut (cut.py) first copies the partitions. This module then writes the packs, each of which
holds hundreds of small shared topics, then the catalog, and last the manifest that lists all files.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import chain

from node.base.rpc.fan_out import for_each
from node.cli.backup import inventory, manifest, reader
from node.cli.backup.calls import BackupCalls, places_of
from node.cli.backup.cut import ConsistentCut
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.locks import locked
from node.cli.backup.manifest import BackupStore, Manifest, Pack, TopicFiles
from node.cli.backup.partition_copy import Destination
from node.cli.backup.small_topics import LatestCopy
from node.cli.backup.topology import dead_letter_exchanges
from node.cli.backup.transfer import Pace, TransferProgress
from node.store.metadata.objects.model import QUEUE_KIND
from node.v1 import backup_pb2 as pb
from node.v1.objects_pb2 import StoredObject
from node.v1.routing_pb2 import StoredBinding

_AT_ONCE = 4
_READS_MAX = 10
_NAME_BUCKETS = 256


class BackupCreation:
    """Writes one backup. `written_bytes` is what the store did not have yet, and `left_out`
    describes what was deliberately omitted, such as a topic that was deleted meanwhile."""

    def __init__(
        self, calls: BackupCalls, store: BackupStore, pace: Pace, progress: TransferProgress
    ) -> None:
        self.left_out: list[str] = []
        self._calls = calls
        self._store = store
        self._progress = progress
        self._destination = Destination(store, progress)
        self._cut = ConsistentCut(calls, self._destination, pace, progress)

    @property
    def written_bytes(self) -> int:
        return self._destination.written_bytes

    async def run(self) -> Manifest:
        began_at_ms = time.time_ns() // 1_000_000
        first = await self._cut.read_catalog()
        async with locked(self._store, "create") as lock:
            await self._destination.load()
            last = await self._cut.copy(first)
            packed = await self._write_packs(last.rows)
            last.rows.dead_letter_exchanges.extend(sorted(packed.exchanges))
            rows = inventory.kept_rows(last.rows)
            rows.inventory.CopyFrom(inventory.take_inventory(first.rows, last.rows))
            inventory.note_unpacked(rows, packed.deleted_count, self._cut.small.hidden_count)
            has_shared = packed.packs or any(topic.is_shared for topic in rows.topics)
            began_at = datetime.fromtimestamp(began_at_ms // 1000, UTC)
            stamp = f"{began_at:%Y%m%dT%H%M%S}{began_at_ms % 1000:03}Z"
            backup = Manifest(
                backup_id=f"{stamp}-{secrets.token_hex(4)}",
                cluster_id=last.cluster_id,
                machine_version=last.machine_version,
                began_at_ms=began_at_ms,
                ended_at_ms=time.time_ns() // 1_000_000,
                catalog=await self._destination.put_blob(
                    rows.SerializeToString(deterministic=True)
                ),
                topics=self._copied_topics(rows),
                packs=packed.packs if has_shared else None,
            )
            missing = backup.files() - await asyncio.to_thread(self._destination.intact_files)
            if missing:
                raise BackupDamaged(f"{min(missing)} disappeared during the backup; run it again")
            # This compares the manifest with the catalog, exactly as `verify` and `restore` will.
            stored = await asyncio.to_thread(reader.read_catalog, self._store, backup)
            self.left_out = inventory.left_out(stored)
            lock.check()
            await asyncio.to_thread(manifest.write_manifest, self._store, backup)
        return backup

    async def _write_packs(self, catalog: pb.BackupCatalog) -> WrittenPacks:
        small = self._cut.small
        listed = {topic.number for topic in catalog.topics}
        if count := sum(len(records) for _, records in small.latest_copies(listed)):
            self._progress.begin("describing small topics", count)
        rows = PackRows(self._calls, self._destination, catalog)
        return await rows.write(lambda: small.latest_copies(listed), self._progress)

    def _copied_topics(self, rows: pb.BackupCatalog) -> list[TopicFiles]:
        copied = self._cut.copied
        return [
            TopicFiles(
                topic.name,
                topic.topic_id,
                [copied[place].files for place in places_of([topic]) if place in copied],
            )
            for topic in rows.topics
        ]


@dataclass(slots=True)
class WrittenPacks:
    """`exchanges` are those that receive dead letters from the queues in the packs."""

    packs: list[Pack] = field(default_factory=list)
    exchanges: set[str] = field(default_factory=set)
    deleted_count: int = 0


class PackRows:
    """Adds the catalog rows to the copies of small shared topics, which makes them packs.

    The rows are read after all copies, so no pack has a topic that was deleted and created again.
    Schedules and bindings come from `catalog`, with which the copies agree.
    """

    def __init__(
        self, calls: BackupCalls, destination: Destination, catalog: pb.BackupCatalog
    ) -> None:
        self._calls = calls
        self._destination = destination
        self._exchanges = {f"{row.namespace}/{row.name}" for row in catalog.exchanges}
        self._objects = defaultdict[str, list[StoredObject]](list)  # by topic id
        self._bindings = defaultdict[str, list[StoredBinding]](list)  # by subscription id
        for stored in catalog.objects:
            if stored.kind != QUEUE_KIND:
                self._objects[stored.topic_id].append(stored)
        for binding in catalog.bindings:
            self._bindings[binding.subscription_id].append(binding)
        self._listed_names = _name_hashes(catalog)

    async def write(
        self, copies: Callable[[], Iterable[LatestCopy]], progress: TransferProgress
    ) -> WrittenPacks:
        """Writes a pack for each copy. Raises BackupFailed, QuorumqError.

        Packs read their rows at different times, so a name that passes to another topic can appear
        twice. The packs with such a name are written again.
        """
        written = WrittenPacks()
        # These are keyed by the file that holds a pack's instances (states and records).
        packs: dict[str, Pack] = {}
        names: dict[str, array[int]] = {}
        deleted: dict[str, int] = {}

        async def write(copy: LatestCopy) -> None:
            instances, records = copy
            rows = await self._rows(list(records))
            names[instances] = _name_hashes(rows)
            deleted[instances] = len(records) - len(rows.topics)
            routes = dead_letter_exchanges(rows).values()
            written.exchanges |= self._exchanges & {f"{r.namespace}/{r.exchange}" for r in routes}
            name = await self._destination.put_blob(rows.SerializeToString(deterministic=True))
            count = sum(records[row.number] for row in rows.topics)
            packs[instances] = Pack(name, instances, len(rows.topics), count)
            progress.partitions_done += len(records)

        wanted = copies()
        for _ in range(_READS_MAX):
            await for_each(wanted, write, _AT_ONCE)
            repeated = _repeated([self._listed_names, *names.values()])
            if not repeated:
                written.packs = [pack for _, pack in sorted(packs.items()) if pack.topics]
                written.deleted_count = sum(deleted.values())
                return written
            wanted = [
                (file, records)
                for file, records in copies()
                if not repeated.isdisjoint(names[file])
            ]
        text = "no backup was written, because topics kept exchanging their names; run it again"
        raise BackupFailed("UNAVAILABLE", text)

    async def _rows(self, numbers: list[int]) -> pb.BackupCatalog:
        rows = await self._calls.topic_rows(numbers=numbers)
        for topic in rows.topics:
            rows.objects.extend(self._objects.get(topic.topic_id, ()))
            if not topic.is_shared:  # It has moved, and perhaps grown, since its copy.
                topic.is_shared = True
                topic.partitions = 1
                topic.partition_epoch = 1
                for name in ("growths", "slot_map", "pending_partitions"):
                    topic.ClearField(name)
        for subscription in rows.subscriptions:
            rows.bindings.extend(self._bindings.get(subscription.subscription_id, ()))
        return rows


def _name_hashes(rows: pb.BackupCatalog) -> array[int]:
    return array("q", (hash(topic.name) for topic in rows.topics))


def _repeated(arrays: Iterable[array[int]]) -> set[int]:
    """Returns the values that occur twice. Buckets need a tenth of the memory of one counter."""
    buckets = [array("q") for _ in range(_NAME_BUCKETS)]
    for value in chain.from_iterable(arrays):
        buckets[value % _NAME_BUCKETS].append(value)
    return {value for one in buckets for value, count in Counter(one).items() if count > 1}
