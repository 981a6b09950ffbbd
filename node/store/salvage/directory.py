"""Salvages one data directory into another, and replaces a node's data with the result.

`build` copies the readable rows into a new database, and repairs its replicas. It returns
*findings*, which describe the damage and the losses for the operator. A running node calls it
through `prepare`, and `quorumq salvage` through `salvage_in_place` or `salvage_into`. The damaged
data is kept: it is *set aside* in a subdirectory, with the reason. It counts as *unreplaced* for as
long as the node has no newer data.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import threading
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from pathlib import Path

from cluster.interfaces import Engine, LostDurableData, StorageError
from node.base.config import WORKERS_DIRECTORY
from node.base.encryption.keys import Keyring
from node.base.file_access import list_directory
from node.base.startup import DataFolderUnusable, NoDiskRoom, using_folder
from node.store.migration.folder import linked_copy
from node.store.salvage.checksums import Damage
from node.store.salvage.replicas import Replicas
from node.store.salvage.rows import SurvivingRows
from node.store.salvage.spare_entries import SpareEntries
from node.store.storage import data_key, folder, set_aside
from node.store.storage.data_key import DataKey
from node.store.storage.engine import RocksEngine, ensure_data_readable
from node.store.storage.folder import ENGINE, MARK, PRESERVED_LOGS, REASON, SALVAGED, FolderIdentity

_log = logging.getLogger(__name__)

_BATCH_BYTES = 4 << 20
_FILE_FINDINGS_MAX = 10
_node_of = attrgetter("node_id", "incarnation", "cluster_id")


@dataclass(frozen=True, slots=True)
class Salvage:
    """Describes the data that was salvaged from `source`. No findings mean that it was intact."""

    source: Path
    identity: FolderIdentity
    findings: list[str]


class Prepared(Exception):
    """Raised to stop a node that waits with an empty database, so that it restarts with its
    salvaged data."""

    def __init__(self, salvage: Salvage) -> None:
        super().__init__(f"the data in {salvage.source} has been salvaged")
        self._salvage = salvage

    def install(self, empty: folder.DataFolder) -> None:
        """Replaces the empty database by the salvaged one. Raises StartupError."""
        if empty.cluster_id is not None:
            return  # The node has joined its cluster after all.
        empty.engine.close()
        try:
            _install(empty.path, self._salvage, self._salvage.source, empty.keyring)
        except OSError as error:
            raise DataFolderUnusable(f"cannot use the salvaged data: {error}") from error
        for finding in self._salvage.findings:
            _log.critical("salvaged %s: %s", self._salvage.source, finding)


class _Cancelled(Exception):
    pass


async def prepare(aside: Path, node_id: int, keyring: Keyring | None = None) -> Prepared:
    """Salvages a running node's data in a thread. Raises StartupError."""
    target = aside.parent / SALVAGED
    cancelled = threading.Event()
    await asyncio.to_thread(shutil.rmtree, target, ignore_errors=True)
    try:
        work = partial(build, aside, target, node_id=node_id, keyring=keyring, cancelled=cancelled)
        return Prepared(await asyncio.to_thread(work))
    finally:
        cancelled.set()


def build(
    source: Path,
    target: Path,
    *,
    node_id: int = 0,
    keyring: Keyring | None = None,
    cancelled: threading.Event | None = None,
) -> Salvage:
    """Creates the data directory `target` from the database in `source`, which it only reads.

    This takes as long as copying the data. `node_id` is used only if the source has lost it.
    An encrypted source passes its data key on. Raises StartupError, after which `target` does not
    exist.
    """
    with using_folder(source):
        known = _readable_identity(source) or FolderIdentity(node_id, "")
        key = data_key.load_key(source, keyring, is_expected=known.needs_key)
    try:
        target.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise DataFolderUnusable(f"cannot create {target}: {error}") from error
    try:
        for name in (ENGINE, PRESERVED_LOGS):  # Files that cannot be listed would count as lost.
            ensure_data_readable(source / name)
        _require_space(source, target)
        data_key.copy_key(source, target)
        if key and keyring and not known.hides_filters:
            # The copied keys may hold MQTT filters in clear text, which the node must convert.
            replace(key, has_clear_text=True).save(target, keyring)
        return asyncio.run(_build(source, target, known, key, cancelled or threading.Event()))
    except BaseException as error:
        shutil.rmtree(target, ignore_errors=True)
        if isinstance(error, OSError | StorageError | ValueError | _Cancelled):
            raise DataFolderUnusable(f"cannot salvage {source}: {error}") from error
        raise


def _install(path: Path, salvage: Salvage, aside: Path, keyring: Keyring | None) -> None:
    """Replaces the empty database of a locked directory with the one that was built within it.
    The findings are kept in `aside`, beside the damaged data. Raises OSError."""
    set_aside.write_findings(aside, salvage.findings, keyring)
    # If this is interrupted, the node starts empty and salvages the data again.
    folder.write_identity(path, _unused_identity(salvage.identity))
    shutil.rmtree(path / ENGINE, ignore_errors=True)
    for name in (ENGINE, MARK):
        (path / SALVAGED / name).rename(path / name)
    data_key.copy_key(path / SALVAGED, path)
    folder.write_identity(path, salvage.identity)
    shutil.rmtree(path / SALVAGED)


def salvage_in_place(
    path: Path, *, node_id: int, dry_run: bool, keyring: Keyring | None = None
) -> list[Salvage]:
    """Salvages the directory of a stopped node, and those of its workers. Intact data is not
    changed, and damaged data is set aside. Raises StartupError."""
    with using_folder(path):
        return _salvage_in_place(path, node_id, dry_run, keyring)


def _salvage_in_place(
    path: Path, node_id: int, dry_run: bool, keyring: Keyring | None
) -> list[Salvage]:
    is_set_aside = path.name.startswith(folder.SET_ASIDE)
    if is_set_aside:
        if not dry_run and set_aside.unreplaced(path.parent) != path:
            raise DataFolderUnusable(
                f"the node has newer data than {path}; use --into to salvage that elsewhere"
            )
        path = path if dry_run else path.parent
    elif not any((path / name).exists() for name in (ENGINE, MARK)):
        raise DataFolderUnusable(f"{path} is not a data directory of quorumq")
    if _readable_identity(path) and folder.needs_migration(path):
        raise DataFolderUnusable(f"{path} must first be converted with `quorumq migrate`")
    lock = folder.take_lock(path)
    try:
        folder.protect_from_others(path)
        paths = [path] if is_set_aside else [path, *_workers_of(path)]
        return [_in_place(directory, node_id, dry_run, keyring) for directory in paths]
    finally:
        os.close(lock)


def salvage_into(
    source: Path, target: Path, *, node_id: int, keyring: Keyring | None = None
) -> list[Salvage]:
    """Builds a new directory for the node, with those of its workers. Raises StartupError."""
    salvages = []
    for directory in (source, *_workers_of(source)):
        data = set_aside.unreplaced(directory) or directory
        salvages.append(
            build(data, target / directory.relative_to(source), node_id=node_id, keyring=keyring)
        )
    folder.write_identity(target, salvages[0].identity)
    return salvages


def _in_place(path: Path, node_id: int, dry_run: bool, keyring: Keyring | None) -> Salvage:
    """Salvages one directory, or the data that was set aside in it. Unless it was intact or this
    is a dry run, the result replaces its database."""
    aside = set_aside.unreplaced(path)
    shutil.rmtree(path / SALVAGED, ignore_errors=True)
    reason = _damage_reason(path, aside, keyring)
    salvage = build(aside or path, path / SALVAGED, node_id=node_id, keyring=keyring)
    is_database_intact = not reason and not salvage.findings
    if is_database_intact and not _has_identity(path, salvage.identity):
        reason = "identity.json is damaged or missing"
    if reason and not salvage.findings:
        salvage = replace(salvage, findings=[reason])
    if dry_run or not salvage.findings:
        shutil.rmtree(path / SALVAGED)
    else:
        reason = reason or salvage.findings[0]
        aside = aside or folder.move_aside(path, reason, data_key.load_key(path, keyring))
        _install(path, salvage, aside, keyring)
    return salvage


def _damage_reason(path: Path, aside: Path | None, keyring: Keyring | None) -> str:
    """Returns the damage that a node has recorded or would find when it starts, or ""."""
    has_reason = aside or (path / REASON).exists()
    recorded = set_aside.reason_of(aside or path, keyring) if has_reason else ""
    return recorded or _open_failure(path)


def _has_identity(path: Path, expected: FolderIdentity) -> bool:
    stored = _readable_identity(path) or FolderIdentity(0, "")
    return bool(_node_of(stored) == _node_of(expected))


async def _build(
    source: Path,
    target: Path,
    known: FolderIdentity,
    key: DataKey | None,
    cancelled: threading.Event,
) -> Salvage:
    damage = Damage()
    rows = SurvivingRows(source, damage, key)
    database = RocksEngine.create(target / ENGINE, mark_path=target / MARK)
    with contextlib.closing(database):
        engine = key.seal(database) if key else database
        _copy(rows, engine, cancelled)
        spare = SpareEntries(source / ENGINE, rows.superseded, rows.cipher)
        replicas = Replicas(engine, known, spare)
        version = folder.FORMAT_HIDDEN_FILTERS if key else folder.FORMAT_SALVAGED
        identity = replace(replicas.repair(), format_version=version)
        await engine.sync()
    folder.write_identity(target, identity)
    return Salvage(source, identity, _findings(replicas, rows, damage))


def _findings(replicas: Replicas, rows: SurvivingRows, damage: Damage) -> list[str]:
    """Lists the losses first, and then the faults in the files."""
    findings = replicas.findings
    in_files = damage.findings()
    if count := rows.lost_batches:
        findings.insert(0, f"{count:,} of the latest writes are lost; each can hold many records")
    elif in_files and not findings:
        findings.append("no record is known to be lost")
    findings += in_files[:_FILE_FINDINGS_MAX]
    if len(in_files) > _FILE_FINDINGS_MAX:
        findings.append(f"and {len(in_files) - _FILE_FINDINGS_MAX:,} more faults in files")
    if rows.lost_batches:
        findings += replicas.ends()
    return findings


def _copy(rows: SurvivingRows, engine: Engine, cancelled: threading.Event) -> None:
    batch = engine.new_batch()
    size = 0
    for key, value in rows:
        batch.put(key, value)
        size += len(key) + len(value)
        if size >= _BATCH_BYTES:
            if cancelled.is_set():
                raise _Cancelled("the node is stopping")
            engine.write(batch)
            batch = engine.new_batch()
            size = 0
    engine.write(batch)


def _require_space(source: Path, target: Path) -> None:
    if not (files := list((source / ENGINE).glob("*"))):
        raise DataFolderUnusable(f"{source} holds no database")
    needed = sum(file.stat().st_size for file in files) + 4 * folder.ROOM_TO_OPEN_BYTES
    if (free := shutil.disk_usage(target).free) < needed:
        raise NoDiskRoom(
            f"salvaging {source} needs {needed:,} bytes, and its disk has {free:,} free. Add space,"
            " or use another disk with `quorumq salvage --into`"
        )


def _open_failure(path: Path) -> str:
    """Returns why a node would set the database aside, or "" if it would open it."""
    try:
        with linked_copy(path, SALVAGED) as trial:
            RocksEngine.open(trial / ENGINE, mark_path=trial / MARK).close()
    except (LostDurableData, FileNotFoundError) as error:
        return str(error).replace(f"/{SALVAGED}", "")
    except StorageError as error:
        raise DataFolderUnusable(str(error)) from error
    return ""


def _readable_identity(path: Path) -> FolderIdentity | None:
    with contextlib.suppress(DataFolderUnusable):
        return folder.read_identity(path)
    return None


def _unused_identity(identity: FolderIdentity) -> FolderIdentity:
    return FolderIdentity(identity.node_id, "unused", former_cluster_id=identity.cluster_id)


def _workers_of(path: Path) -> list[Path]:
    with using_folder(path):
        entries = list_directory(path / WORKERS_DIRECTORY)
    return sorted(directory for directory in entries if directory.name.isdigit())
