"""Migrates one data folder in steps that can be repeated after a crash.

1. A trial run migrates a temporary copy. If it fails, b8c6abc can still use the folder.
2. The identity file is marked as migrating. From here on, no version starts on the folder.
3. The engine is rewritten with one atomic batch.
4. The mark is removed.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from google.protobuf.message import DecodeError

from cluster.interfaces import StorageError
from node.base.startup import DataFolderUnusable
from node.store.migration.replicas import Contents, rewrite
from node.store.storage.engine import RocksEngine
from node.store.storage.folder import (
    ENGINE,
    MARK,
    MIGRATION_TRIAL,
    needs_migration,
    read_identity,
    take_lock,
    write_identity,
)


@dataclass(frozen=True, slots=True)
class MigrationResult:
    """`contents` is None if there was nothing left to rewrite."""

    node_id: int
    was_needed: bool
    contents: Contents | None = None


async def migrate(path: Path, *, dry_run: bool = False) -> MigrationResult:
    """Migrates the folder of a stopped node, unless it is current. Raises StartupError."""
    try:
        if read_identity(path) is None:
            raise DataFolderUnusable(f"{path} is not a data folder: it has no identity.json")
        lock = take_lock(path)
        try:
            return await _migrate_locked(path, dry_run=dry_run)
        finally:
            os.close(lock)
    except (OSError, StorageError, ValueError, KeyError, DecodeError) as error:
        raise DataFolderUnusable(f"cannot migrate {path}: {error}") from error


async def _migrate_locked(path: Path, *, dry_run: bool) -> MigrationResult:
    identity = read_identity(path)
    assert identity is not None
    if not needs_migration(path):
        return MigrationResult(identity.node_id, was_needed=False)
    with linked_copy(path, MIGRATION_TRIAL) as trial:
        contents = await _rewrite_engine(trial)
    if not dry_run:
        write_identity(path, replace(identity, migrating=True))
        await _rewrite_engine(path)
        write_identity(path, replace(identity, migrating=False))
    return MigrationResult(identity.node_id, was_needed=True, contents=contents)


@contextlib.contextmanager
def linked_copy(path: Path, name: str) -> Iterator[Path]:
    """Provides a temporary copy of a folder's database within that folder."""
    trial = path / name
    shutil.rmtree(trial, ignore_errors=True)
    try:
        shutil.copytree(path / ENGINE, trial / ENGINE, copy_function=_link_or_copy)
        shutil.copyfile(path / MARK, trial / MARK)
        yield trial
    finally:
        shutil.rmtree(trial, ignore_errors=True)


def _link_or_copy(source: str, target: str) -> None:
    """RocksDB never modifies a table or blob file, so a hard link is as good as a copy."""
    if source.endswith((".sst", ".blob")):
        os.link(source, target)
    else:
        shutil.copyfile(source, target)


async def _rewrite_engine(path: Path) -> Contents | None:
    with contextlib.closing(RocksEngine.open(path / ENGINE, mark_path=path / MARK)) as engine:
        return await rewrite(engine)
