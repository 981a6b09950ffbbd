"""Removes old backups, and the files that no remaining backup needs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass

from node.base.rpc.fan_out import for_each
from node.cli.backup import manifest
from node.cli.backup.errors import BackupDamaged, BackupFailed
from node.cli.backup.locks import locked
from node.cli.backup.manifest import BackupStore
from node.store.objects.folder import TEMPORARY

_AT_ONCE = 8


@dataclass(frozen=True, slots=True)
class Pruning:
    """Lists what is removed."""

    backup_ids: list[str]
    files: dict[str, int]  # their sizes, by name


def plan_pruning(store: BackupStore, keep: int | None, named: Collection[str]) -> Pruning:
    """Chooses the named backups, and those beyond the newest `keep` of each cluster."""
    ids = manifest.backup_ids(store)
    if unknown := set(named) - set(ids):
        raise BackupFailed("BACKUP_NOT_FOUND", f"{store.location} has no backup {min(unknown)!r}")
    removed = set(named)
    needed = set[str]()
    kept = Counter[str]()
    for backup_id in reversed([one for one in ids if one not in removed]):
        try:
            backup = manifest.read_manifest(store, backup_id)
        except BackupDamaged as error:
            advice = f"the files that it needs are unknown. Remove it with --backup {backup_id}"
            raise BackupDamaged(f"{error.message}, so {advice}") from error
        if kept[backup.cluster_id] == keep:
            removed.add(backup_id)
        else:
            kept[backup.cluster_id] += 1
            needed |= backup.files()
    files = {name: size for name, size in manifest.data_sizes(store).items() if name not in needed}
    for name, file in store.files(TEMPORARY).items():
        if name.startswith(f"{TEMPORARY}part-"):
            files[name] = file.size
    return Pruning(sorted(removed), files)


async def prune(store: BackupStore, keep: int | None, named: Collection[str]) -> Pruning:
    """Deletes manifests first, so that an interruption leaves no backup with missing files."""
    async with locked(store, "prune") as lock:

        async def delete(name: str) -> None:
            lock.check()
            await asyncio.to_thread(store.delete, name)

        plan = await asyncio.to_thread(plan_pruning, store, keep, named)
        await for_each(map(manifest.manifest_name, plan.backup_ids), delete, _AT_ONCE)
        await for_each(plan.files, delete, _AT_ONCE)
    return plan
