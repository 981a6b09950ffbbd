"""Reads the content of a backup from its store, and checks all that it reads."""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress

from node.cli.backup import inventory, manifest, packs
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.manifest import BackupStore, FileSource, Manifest, PartitionFiles
from node.partition.commands import NewerMachineVersion
from node.partition.imports import unpack_segments
from node.partition.machine import PartitionMachine
from node.v1 import backup_pb2 as pb


def find_backup(store: BackupStore, backup_id: str | None, topics: list[str]) -> Manifest:
    """Returns the backup with this id, or else the newest one that has all these topics."""
    missing = f"{store.location} has no complete backup"
    for candidate in [backup_id] if backup_id else reversed(manifest.backup_ids(store)):
        backup = manifest.read_manifest(store, candidate)
        absent = _absent(store, backup, topics)
        if not absent:
            return backup
        names = ", ".join(sorted(absent if backup_id else topics))
        missing = (
            f"backup {backup_id} has no topic {names}"
            if backup_id
            else f"no backup in {store.location} has {names}"
        )
    raise BackupFailed("BACKUP_NOT_FOUND", missing)


def check_unambiguous(store: BackupStore, newest: Manifest, topics: list[str]) -> None:
    """Raises BackupFailed if another cluster also has a backup with these topics.

    After a disaster, the newest backup may well be that of the empty replacement cluster.
    """
    newest_ids = {newest.cluster_id: newest.backup_id}
    for backup_id in reversed(manifest.backup_ids(store)):
        with suppress(BackupDamaged):  # It cannot be restored, so it is no alternative.
            backup = manifest.read_manifest(store, backup_id)
            if backup.cluster_id not in newest_ids and not _absent(store, backup, topics):
                newest_ids[backup.cluster_id] = backup_id
    if len(newest_ids) > 1:
        choices = ", ".join(f"{one} (cluster {cluster})" for cluster, one in newest_ids.items())
        raise BackupFailed(
            "USAGE",
            f"{store.location} has backups of several clusters; choose one with --backup. The"
            f" newest of each are {choices}",
        )


def _absent(store: BackupStore, backup: Manifest, topics: list[str]) -> set[str]:
    """Returns the topics that the backup lacks. It reads packs only as far as necessary."""
    absent = set(topics) - {topic.name for topic in backup.topics}
    packed = packs.packed_topics(store, backup)
    while absent and (topic := next(packed, None)) is not None:
        absent.discard(topic.name)
    return absent


def read_catalog(store: FileSource, backup: Manifest) -> pb.BackupCatalog:
    """Raises BackupDamaged if the backup lacks something that the cluster's catalog held."""
    catalog = manifest.read_message(store, backup.catalog, pb.BackupCatalog, "is not a catalog")
    inventory.check_complete(backup, catalog)
    return catalog


def read_state(store: FileSource, files: PartitionFiles) -> PartitionMachine:
    return parse_state(b"".join(manifest.read_checked(store, name) for name in files.state))


def parse_state(packed: bytes) -> PartitionMachine:
    try:
        machine = PartitionMachine.restored(0, unpack_segments(packed))
    except NewerMachineVersion as error:
        text = f"the backup needs a newer version of quorumq: {error}"
        raise BackupFailed("FEATURE_NOT_ENABLED", text) from error
    except (ValueError, LookupError, AssertionError, struct.error) as error:
        raise BackupDamaged(f"the state cannot be read: {error}") from error
    machine.next_offset = machine.visible_end  # A backup omits a mirror's unfinished copy.
    return machine


def read_batches(
    store: FileSource, files: PartitionFiles, ranges: list[tuple[int, int]], start: int = 0
) -> Iterator[list[pb.BackupBatch]]:
    """Yields the live batches from the offset `start` on, one chunk at a time.

    A chunk may also hold batches that had been trimmed, or not yet appended, when the state was
    captured. Raises BackupDamaged if a record of the live `ranges` is missing.
    """
    ends = [end for _, end in ranges]

    def next_live(offset: int) -> int | None:
        at = bisect_right(ends, offset)
        return max(offset, ranges[at][0]) if at < len(ranges) else None

    wanted = next_live(start)
    for name in files.chunks:
        chunk = manifest.chunk_of(name)
        if wanted is None or chunk is None or chunk.end <= wanted:
            continue
        found = []
        stored = manifest.read_message(store, name, pb.BackupBatches, "does not hold batches")
        for batch in stored.batches:
            end = batch.base_offset + batch.record_count
            if wanted is not None and batch.base_offset <= wanted < end:
                found.append(batch)
                wanted = next_live(end)
        yield found
    if wanted is not None:
        raise BackupDamaged(f"no file has the record at offset {wanted}")
