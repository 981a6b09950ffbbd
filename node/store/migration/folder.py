"""Migrates one data folder from the first storage format, which commit b8c6abc wrote.

Each step can be repeated after a crash:

1. A trial run migrates a temporary copy. If it fails, b8c6abc can still use the folder.
2. The identity file is marked as migrating. From here on, no version starts on the folder.
3. The engine is rewritten with one atomic batch.
4. The mark is removed.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from google.protobuf.message import DecodeError

from cluster.api import MEMBERSHIP_KEY, Membership
from cluster.controller.commands import Announcement
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.interfaces import Engine, Entry, EntryKind, StorageError, WriteBatch
from node.base.startup import DataFolderUnusable
from node.partition.commands import Append, Command
from node.partition.machine import PartitionMachine
from node.store.migration.catalog import CatalogTranslator
from node.store.replica import codec
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.engine import RocksEngine, ensure_data_readable
from node.store.storage.folder import (
    ENGINE,
    MARK,
    MIGRATION_TRIAL,
    needs_migration,
    protect_from_others,
    read_identity,
    take_lock,
    write_identity,
)
from node.store.storage.raft_log import RaftLog

_READ_BYTES_MAX = 4 << 20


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
            protect_from_others(path)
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
    """Provides a temporary copy of a folder's database within that folder.

    Raises OSError or StorageError.
    """
    ensure_data_readable(path / ENGINE)
    trial = path / name
    shutil.rmtree(trial, ignore_errors=True)
    try:
        _link_tree(path / ENGINE, trial / ENGINE)
        shutil.copyfile(path / MARK, trial / MARK)
        yield trial
    finally:
        shutil.rmtree(trial, ignore_errors=True)


def _link_tree(source: Path, target: Path) -> None:
    """Raises OSError for the first file that fails, where `copytree` lists them all."""
    try:
        shutil.copytree(source, target, copy_function=_link_or_copy)
    except shutil.Error as error:
        _, _, reason = error.args[0][0]
        raise OSError(f"cannot link or copy a file of the database: {reason}") from error


def _link_or_copy(source: str, target: str) -> None:
    """RocksDB never modifies a table or blob file, so a hard link is as good as a copy."""
    if source.endswith((".sst", ".blob")):
        os.link(source, target)
    else:
        shutil.copyfile(source, target)


async def _rewrite_engine(path: Path) -> Contents | None:
    with contextlib.closing(RocksEngine.open(path / ENGINE, mark_path=path / MARK)) as engine:
        return await rewrite(engine)


@dataclass(slots=True)
class Contents:
    """Counts what one node stores, including entries that are not known to be committed."""

    topics: int = 0
    subscriptions: int = 0
    named_producers: int = 0
    partitions: int = 0
    records: int = 0


async def rewrite(engine: Engine) -> Contents | None:
    """Migrates the engine durably. Returns None if it holds nothing in the legacy format."""
    membership = engine.get(MEMBERSHIP_KEY)
    # This row was JSON. It changes in the same batch as the rest, so it identifies the format.
    if membership is None or not membership.startswith(b"{"):
        return None
    batch = engine.new_batch()
    batch.put(MEMBERSHIP_KEY, _membership(membership).encode())
    catalog = _rewrite_controller(engine, batch).catalog
    contents = Contents(catalog.topic_count, catalog.subscription_count, catalog.producer_count)
    for group_id in range(CONTROLLER_GROUP_ID + 1, catalog.counters.next_group_id):
        machine = _rewrite_partition(engine, batch, group_id)
        if machine.applied_index and catalog.group(group_id) is not None:
            contents.partitions += 1
            contents.records += machine.count_records()
    engine.write(batch)
    await engine.sync()
    return contents


def _membership(data: bytes) -> Membership:
    row = json.loads(data)
    for founder in row["founders"]:
        founder["advertised"] = founder.pop("client_endpoint")
    founders = tuple(Announcement(**founder) for founder in row["founders"])
    return Membership(row["cluster_id"], row["controller_replica_id"], founders)


def _rewrite_controller(engine: Engine, batch: WriteBatch) -> CatalogTranslator:
    log = RaftLog(engine, CONTROLLER_GROUP_ID)
    checkpoints = CheckpointStore(engine, CONTROLLER_GROUP_ID)
    translator = CatalogTranslator(data for _, data in checkpoints.segments())
    if (meta := checkpoints.meta()) is not None:
        checkpoints.stage(batch, translator.checkpoint())
        checkpoints.replace(batch, meta)
        # Earlier entries cannot be translated without the state before them. A follower that lacks
        # them receives the checkpoint instead.
        log.compact(batch, meta.index)
        log.delete_history(batch, meta.index + 1)
    for entry in _command_entries(log):
        _replace_data(log, batch, entry, translator.translate(bytes(entry.data)))
    return translator


def _rewrite_partition(engine: Engine, batch: WriteBatch, group_id: int) -> PartitionMachine:
    """Replays a partition, and rewrites the appends whose meaning changed.

    An append with a known dedup id now consumes its producer sequence; under b8c6abc it did not.
    Replaying it unchanged would discard the producer's next batch as a repeat, and shift every
    later offset. Without the producer identity it has its original effect.
    """
    log = RaftLog(engine, group_id)
    checkpoints = CheckpointStore(engine, group_id)
    machine = PartitionMachine()
    if (meta := checkpoints.meta()) is not None:
        machine = PartitionMachine.restored(meta.index, checkpoints.segments())
    checkpoint_index = machine.applied_index
    must_compact = False
    for entry in _command_entries(log):
        command: Command = codec.decode(entry.data)
        if isinstance(command, Append) and command.producer is not None and command.dedup_id:
            if entry.index <= checkpoint_index:
                must_compact = True  # its outcome is unknown, so no follower may replay it
            elif _is_duplicate(machine, command):
                command = replace(command, producer=None)
                _replace_data(log, batch, entry, codec.encode(command))
        if entry.index > checkpoint_index:
            machine.apply(entry.index, entry.term, command)
    if must_compact:
        log.compact(batch, checkpoint_index)
    return machine


def _is_duplicate(machine: PartitionMachine, append: Append) -> bool:
    now_ms = max(machine.log_time_ms, append.stamp.log_time_ms)
    return machine.dedup.find(append.dedup_id, machine.settings, now_ms) is not None


def _command_entries(log: RaftLog) -> Iterator[Entry]:
    index = log.first_index
    while index <= log.last_index:
        entries = log.entries(index, log.last_index, _READ_BYTES_MAX)
        yield from (entry for entry in entries if entry.kind is EntryKind.COMMAND)
        index += len(entries)


def _replace_data(log: RaftLog, batch: WriteBatch, entry: Entry, data: bytes) -> None:
    log.repair(batch, Entry.create(index=entry.index, term=entry.term, kind=entry.kind, data=data))
