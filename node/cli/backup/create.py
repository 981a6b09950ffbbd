"""Creates a backup of a running cluster, which is complete or else fails."""

from __future__ import annotations

import asyncio
import secrets
import time
from datetime import UTC, datetime

from node.cli.backup import inventory, manifest, reader
from node.cli.backup.calls import BackupCalls, places_of
from node.cli.backup.cut import ConsistentCut
from node.cli.backup.errors import BackupDamaged
from node.cli.backup.locks import locked
from node.cli.backup.manifest import Manifest, TopicFiles
from node.cli.backup.pack_rows import PackRows, WrittenPacks
from node.cli.backup.partition_copy import Destination
from node.cli.backup.store import BackupStore
from node.cli.backup.transfer import Pace, TransferProgress
from node.v1 import backup_pb2 as pb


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
        small, listed = self._cut.small, {topic.number for topic in catalog.topics}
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
