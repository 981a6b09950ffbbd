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

_PACKS_AT_ONCE = 4
_PACK_ROUNDS_MAX = 10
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

    @property
    def warnings(self) -> list[str]:
        return self._cut.warnings

    async def run(self) -> Manifest:
        began_at_ms = time.time_ns() // 1_000_000
        at_start = await self._cut.read_catalog()
        async with locked(self._store, "create") as lock:
            await self._destination.load()
            at_end = await self._cut.copy(at_start)
            packed = await self._write_packs(at_end.rows)
            rows = self._rows_to_store(at_start.rows, at_end.rows, packed)
            has_shared = packed.packs or any(topic.is_shared for topic in rows.topics)
            backup = Manifest(
                backup_id=_new_backup_id(began_at_ms),
                cluster_id=at_end.cluster_id,
                machine_version=at_end.machine_version,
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

    def _rows_to_store(
        self, at_start: pb.BackupCatalog, at_end: pb.BackupCatalog, packed: WrittenPacks
    ) -> pb.BackupCatalog:
        """Returns the backup's catalog, with an inventory of what it contains and omits."""
        at_end.dead_letter_exchanges.extend(sorted(packed.exchanges))
        rows = inventory.kept_rows(at_end)
        rows.inventory.CopyFrom(inventory.take_inventory(at_start, at_end))
        inventory.note_unpacked(rows, packed.deleted_count, self._cut.small.hidden_count)
        return rows

    async def _write_packs(self, catalog: pb.BackupCatalog) -> WrittenPacks:
        """Packs the small topics, except those that `catalog` lists, which have their own files."""
        small = self._cut.small
        listed = {topic.number for topic in catalog.topics}
        if count := sum(len(records) for _, records in small.latest_copies(listed)):
            self._progress.begin("describing small topics", count)
        writer = PackWriter(self._calls, self._destination, catalog)
        return await writer.write(lambda: small.latest_copies(listed), self._progress)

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


def _new_backup_id(began_at_ms: int) -> str:
    """Returns an id that sorts by time, such as 20260131T120000123Z-0a1b2c3d."""
    began_at = datetime.fromtimestamp(began_at_ms // 1000, UTC)
    stamp = f"{began_at:%Y%m%dT%H%M%S}{began_at_ms % 1000:03}Z"
    return f"{stamp}-{secrets.token_hex(4)}"


@dataclass(slots=True)
class WrittenPacks:
    """`exchanges` are those that receive dead letters from the queues in the packs."""

    packs: list[Pack] = field(default_factory=list)
    exchanges: set[str] = field(default_factory=set)
    deleted_count: int = 0  # Topics that were copied, but deleted before their rows were read.


class PackWriter:
    """Completes packs. A pack is two files: the states and records of some small shared topics,
    which have been copied already, and their catalog rows, which this class writes.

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
        self._unpacked_name_hashes = _name_hashes(catalog)

    async def write(
        self, copies: Callable[[], Iterable[LatestCopy]], progress: TransferProgress
    ) -> WrittenPacks:
        """Writes a pack for each copy. Raises BackupFailed, QuorumqError.

        Packs read their rows at different times, so a name that passes to another topic can appear
        twice. The packs with such a name are written again.
        """
        written = WrittenPacks()
        # These are keyed by a pack's data file, so that writing a pack again replaces its entries.
        packs: dict[str, Pack] = {}
        name_hashes: dict[str, array[int]] = {}
        deleted_counts: dict[str, int] = {}

        async def write_pack(copy: LatestCopy) -> None:
            data_file, record_counts = copy  # The counts are keyed by topic number.
            rows = await self._read_rows(list(record_counts))
            name_hashes[data_file] = _name_hashes(rows)
            deleted_counts[data_file] = len(record_counts) - len(rows.topics)
            written.exchanges |= self._existing_dead_letter_exchanges(rows)
            rows_file = await self._destination.put_blob(rows.SerializeToString(deterministic=True))
            record_count = sum(record_counts[row.number] for row in rows.topics)
            packs[data_file] = Pack(rows_file, data_file, len(rows.topics), record_count)
            progress.partitions_done += len(record_counts)

        to_write = copies()
        for _ in range(_PACK_ROUNDS_MAX):
            await for_each(to_write, write_pack, _PACKS_AT_ONCE)
            repeated = _repeated([self._unpacked_name_hashes, *name_hashes.values()])
            if not repeated:
                written.packs = [pack for _, pack in sorted(packs.items()) if pack.topics]
                written.deleted_count = sum(deleted_counts.values())
                return written
            to_write = [
                (data_file, record_counts)
                for data_file, record_counts in copies()
                if not repeated.isdisjoint(name_hashes[data_file])
            ]
        text = "no backup was written, because topics kept exchanging their names; run it again"
        raise BackupFailed("UNAVAILABLE", text)

    def _existing_dead_letter_exchanges(self, rows: pb.BackupCatalog) -> set[str]:
        routes = dead_letter_exchanges(rows).values()
        return self._exchanges & {f"{route.namespace}/{route.exchange}" for route in routes}

    async def _read_rows(self, numbers: list[int]) -> pb.BackupCatalog:
        rows = await self._calls.topic_rows(numbers=numbers)
        for topic in rows.topics:
            rows.objects.extend(self._objects.get(topic.topic_id, ()))
            # A topic may have moved to Raft groups of its own since it was copied. Its row must
            # describe the copy, which is one shared partition.
            if not topic.is_shared:
                topic.is_shared = True
                topic.partitions = 1
                topic.partition_epoch = 1
                for name in ("growths", "slot_map", "pending_partitions"):
                    topic.ClearField(name)
        for subscription in rows.subscriptions:
            rows.bindings.extend(self._bindings.get(subscription.subscription_id, ()))
        return rows


def _name_hashes(rows: pb.BackupCatalog) -> array[int]:
    """Hashes stand for the topic names, because a million names would need too much memory."""
    return array("q", (hash(topic.name) for topic in rows.topics))


def _repeated(arrays: Iterable[array[int]]) -> set[int]:
    """Returns the values that occur twice. Buckets need a tenth of the memory of one counter."""
    buckets = [array("q") for _ in range(_NAME_BUCKETS)]
    for value in chain.from_iterable(arrays):
        buckets[value % _NAME_BUCKETS].append(value)
    return {value for bucket in buckets for value, count in Counter(bucket).items() if count > 1}
