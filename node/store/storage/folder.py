"""Manages the data folder of a node: its identity, its lock, and the quarantine of damaged data.

    lock               held while a process uses the folder
    identity.json      format, node id, incarnation, cluster id
    engine/            the engine's files
    data.key           see data_key.py; only in an encrypted folder, as is data.key.copy
    durable.mark       see durability.py
    logs-before-open/  see engine.py; remains only after a failed open
    ballast            reserved space, released so that a node with a full disk can start
    audit-unwritten    exists while audit entries wait for a stalled log; see audit.py
    salvaged/          a salvage in progress, see node/store/salvage
    spill/             see spill_files.py; emptied at every open
    standalone         see standalone.py, as for standalone.applied
    workers/<k>/       the folder of worker k, laid out like this one; see node/server/workers
    set-aside-<n>/     quarantined data, with the cause in reason.txt

If durable data was lost, the rest is set aside until an operator deletes it. The node continues as
a new incarnation, which the cluster treats as a different node, so that it cannot vote with a
shortened log. If the cluster cannot do without the data, the node salvages it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import secrets
import shlex
import shutil
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from cluster.interfaces import Engine, LostDurableData, StorageError, shown
from node.base.config import WORKERS_DIRECTORY, default_of
from node.base.durable_files import sync_directory, write_durably
from node.base.encryption.keys import Key, Keyring
from node.base.private_files import make_tree_private
from node.base.startup import (
    DataFolderInUse,
    DataFolderUnusable,
    MigrationRequired,
    NewerFormat,
    NoDiskRoom,
    WrongDataFolder,
    using_folder,
)
from node.base.system_calls import allocate, birth_time_ns
from node.store.storage import data_key
from node.store.storage.data_key import DataKey
from node.store.storage.durability import has_legacy_layout
from node.store.storage.engine import EngineSettings, RocksEngine, delete_unfinished_files
from node.store.storage.page_tree import hide_names

_log = logging.getLogger(__name__)

# Format 1 names two layouts: that of b8c6abc, which needs a migration, and that of the releases up
# to 5c4ed57, which opens as it is. Format 2 is the latter, plus the command AdvanceVersion.
# Format 3 is format 2 with the folders of workers, which older releases would ignore.
# Format 4 is format 3 with salvaged replicas, which older releases would let vote.
# Format 5 is format 4 with sealed values, which older releases would take for damage.
# Format 6 is format 5 with MQTT filters in the page tree, where older releases would miss them.
FORMAT_VERSION = 6
FORMAT_HIDDEN_FILTERS = 6
FORMAT_ENCRYPTED = 5
FORMAT_SALVAGED = 4
_FORMAT_WITHOUT_WORKERS = 2
_FORMAT_WITH_WORKERS = 3
_LOCK = "lock"
_IDENTITY = "identity.json"
ENGINE = "engine"
MARK = "durable.mark"
PRESERVED_LOGS = "logs-before-open"
_BALLAST = "ballast"
SET_ASIDE = "set-aside-"
SPILL = "spill"
AUDIT_UNWRITTEN = "audit-unwritten"
SALVAGED = "salvaged"
STANDALONE = "standalone"
APPLIED_DEFINITIONS = "standalone.applied"
STANDALONE_TEMPORARY = "standalone.new"
REASON = "reason.txt"
DIVERGED = "diverged.txt"
_TEMPORARY = ".new"
MIGRATION_TRIAL = "migration-trial"
_OWN_FILES = (
    *data_key.KEY_FILES,
    _LOCK,
    _IDENTITY,
    _IDENTITY + _TEMPORARY,
    ENGINE,
    MARK,
    PRESERVED_LOGS,
    _BALLAST,
    _BALLAST + _TEMPORARY,
    STANDALONE,
    APPLIED_DEFINITIONS,
    STANDALONE_TEMPORARY,
    WORKERS_DIRECTORY,
    "lost+found",
)
_ORPHANS_DIE_WITHIN_S = 5.0
# Opening the engine needs space, because it flushes what it recovers.
ROOM_TO_OPEN_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class FolderLimits:
    """Below `disk_free_bytes_min`, a new folder is refused and a running node rejects appends. A
    `ballast_bytes` of 0 disables the ballast."""

    disk_free_bytes_min: int = default_of("disk_free_bytes_min")
    ballast_bytes: int = default_of("disk_ballast_bytes")


@dataclass(frozen=True, slots=True)
class FolderIdentity:
    """Holds the content of identity.json."""

    node_id: int
    incarnation: str  # chosen at random whenever the folder is initialised
    cluster_id: str | None = None
    # The cluster of data that was set aside. The node may rejoin it, but may not found another.
    former_cluster_id: str | None = None
    ready: bool = False  # The engine exists. Until then, this incarnation acknowledged nothing.
    migrating: bool = False  # `quorumq migrate` has begun and not finished.
    format_version: int = _FORMAT_WITHOUT_WORKERS  # of the file when it was read

    @property
    def needs_key(self) -> bool:
        return self.ready and self.format_version >= FORMAT_ENCRYPTED

    @property
    def hides_filters(self) -> bool:
        """Whether the format keeps MQTT topic filters out of the database's unencrypted keys."""
        return self.format_version >= FORMAT_HIDDEN_FILTERS


@dataclass(eq=False, repr=False)
class DataFolder:
    """Represents an open data folder. `lost_durable_data` is normally None. If the data was set
    aside since the folder was opened, it gives the reason in one line.

    All rows go through `engine`. In an encrypted folder, it seals them for `database`.
    """

    path: Path
    _lock: int
    _limits: FolderLimits
    _settings: EngineSettings
    keyring: Keyring | None
    data_key: DataKey | None = None
    lost_durable_data: str | None = None
    _identity: FolderIdentity = field(init=False)
    database: RocksEngine = field(init=False)
    engine: Engine = field(init=False)

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        node_id: int,
        limits: FolderLimits | None = None,
        settings: EngineSettings | None = None,
        lock: int | None = None,
        keyring: Keyring | None = None,
    ) -> DataFolder:
        """Opens a folder, and initialises it if it is empty or missing. Raises StartupError.

        `lock` is the result of `lock_folder`, if the caller has already locked the folder. A
        `keyring` turns encryption on, for good.
        """
        limits = FolderLimits() if limits is None else limits
        lock = lock_folder(path) if lock is None else os.dup(lock)
        folder = cls(path, lock, limits, settings or EngineSettings(), keyring)
        try:
            folder._open(node_id)
        except BaseException:
            os.close(lock)
            raise
        return folder

    @property
    def node_id(self) -> int:
        return self._identity.node_id

    @property
    def incarnation(self) -> str:
        return self._identity.incarnation

    @property
    def cluster_id(self) -> str | None:
        return self._identity.cluster_id

    @property
    def former_cluster_id(self) -> str | None:
        return self._identity.former_cluster_id

    def fingerprint(self) -> str:
        """Returns a value that a copy of the files does not share. Renaming the folder, changing
        its owner and mounting its disk elsewhere keep it."""
        engine = self.path / ENGINE
        return str(birth_time_ns(engine) or engine.stat().st_ino)

    def bind_cluster(self, cluster_id: str) -> None:
        """Durably assigns the folder to a cluster. Raises WrongDataFolder if the folder, or data
        that was set aside in it, belongs to another cluster."""
        bound = self._identity.cluster_id or self._identity.former_cluster_id
        if bound is not None and bound != cluster_id:
            raise WrongDataFolder(
                f"{self.path} belongs to cluster {shown(bound)}, not to {shown(cluster_id)}: check"
                " the peers configured, or use another folder"
            )
        if self._identity.cluster_id is None:
            self._write_identity(replace(self._identity, cluster_id=cluster_id))
            shutil.rmtree(self.path / SALVAGED, ignore_errors=True)

    def admit_workers(self) -> None:
        """Durably prepares the folder for workers' data. From then on, a release without workers
        refuses it. Raises OSError."""
        if self._identity.format_version < _FORMAT_WITH_WORKERS:
            (self.path / WORKERS_DIRECTORY).mkdir(exist_ok=True)
            self._write_identity(replace(self._identity, format_version=_FORMAT_WITH_WORKERS))

    def raise_encrypted_format(self) -> None:
        """Durably gives an encrypted folder format 6. Raises StorageError.

        A folder keeps format 5, so that the node can return to its former release, until it hides
        a filter or the cluster rejects that release. Until then, every start converts it.
        """
        if self._identity.hides_filters:
            return
        try:
            self._write_identity(replace(self._identity, format_version=FORMAT_HIDDEN_FILTERS))
        except OSError as error:
            raise StorageError(f"cannot write {self.path / _IDENTITY}: {error}") from error

    def copy_aside(self, reason: str, findings: Sequence[str]) -> Path:
        """Sets a copy of the open database aside, and returns its directory. The copy shares the
        large files. Raises OSError, and then leaves no directory."""
        copy = self.path / SALVAGED
        shutil.rmtree(copy, ignore_errors=True)
        try:
            copy.mkdir()
            data_key.copy_key(self.path, copy)
            for name in (MARK, _IDENTITY):  # The mark must not be ahead of the database.
                write_durably(copy / name, (self.path / name).read_bytes())
            self.database.copy_to(copy / ENGINE)
            _write_notes(copy, reason, findings, self.data_key)
            aside = copy.rename(_next_aside(self.path))
        finally:
            shutil.rmtree(copy, ignore_errors=True)
        sync_directory(self.path)
        _log.critical("a copy of the data of node %d was set aside in %s", self.node_id, aside)
        return aside

    def set_aside(
        self, reason: str, *, rejoins: str | None = None, findings: Sequence[str] = ()
    ) -> None:
        """Quarantines all data after a loss, such as a corrupt log or checkpoint, and continues
        with a new incarnation and a new, empty `engine`. Raises StartupError.

        `rejoins` is the id of the cluster to return to, if it is not that of the data. `findings`
        say what the data has that the cluster lacks.
        """
        self.engine.close()
        with using_folder(self.path):
            self._set_aside(reason, findings)
            former = rejoins or self._identity.former_cluster_id
            self._initialise(replace(self._identity, former_cluster_id=former))

    def disk_free_bytes(self) -> int:
        return shutil.disk_usage(self.path).free

    def disk_total_bytes(self) -> int:
        return shutil.disk_usage(self.path).total

    def release_ballast(self) -> int:
        """Deletes the ballast file, and returns the number of bytes freed."""
        ballast = self.path / _BALLAST
        try:
            size = ballast.stat().st_size
            ballast.unlink()
        except FileNotFoundError:
            return 0
        _log.warning("released the ballast of %s: %d bytes", self.path, size)
        return size

    def restore_ballast(self) -> bool:
        """Recreates the ballast file if there is enough space, and returns whether it exists."""
        ballast = self.path / _BALLAST
        size = self._limits.ballast_bytes
        if ballast.exists():
            return True
        if not size or self.disk_free_bytes() < self._limits.disk_free_bytes_min + size:
            return False
        temporary = ballast.with_name(_BALLAST + _TEMPORARY)
        file = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            allocate(file, size)
        except OSError as error:
            _log.warning("no ballast in %s: %s", self.path, error)
            temporary.unlink()
            return False
        finally:
            os.close(file)
        temporary.rename(ballast)
        return True

    def close(self) -> None:
        self.engine.close()
        os.close(self._lock)

    def _open(self, node_id: int) -> None:
        with using_folder(self.path):
            identity = self._read_identity(node_id)
            needs_key = identity is not None and identity.needs_key
            self.data_key = data_key.load_key(self.path, self.keyring, is_expected=needs_key)
            shutil.rmtree(self.path / SPILL, ignore_errors=True)
            self._ensure_free_space(is_new=identity is None)
            if identity is None or not identity.ready:
                self._start_empty(node_id, identity)
            else:
                self._identity = identity
                self._open_engine()
            self.restore_ballast()

    def _start_empty(self, node_id: int, identity: FolderIdentity | None) -> None:
        """Initialises a new folder, or one whose initialisation was interrupted and which therefore
        acknowledged nothing. Engine files without an identity may hold data, and are set aside."""
        fresh = FolderIdentity(node_id, "") if identity is None else identity
        if identity is None and (self.path / MARK).exists():
            self._identity = fresh
            self._set_aside(f"{self.path / _IDENTITY} is missing")
        elif identity is not None:
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(self.path / ENGINE)
            (self.path / MARK).unlink(missing_ok=True)
        self._initialise(fresh)

    def _initialise(self, identity: FolderIdentity) -> None:
        """Writes `identity` with a new incarnation, and creates an empty engine."""
        identity = replace(identity, incarnation=secrets.token_hex(16), ready=False)
        self._write_identity(identity)
        try:
            self.engine = self.database = RocksEngine.create(
                self.path / ENGINE, mark_path=self.path / MARK, settings=self._settings
            )
            if self.keyring is not None:
                self._seal(DataKey(Key.generate()))
        except StorageError as error:
            raise DataFolderUnusable(str(error)) from error
        self._write_identity(replace(self._identity, ready=True))

    def _open_engine(self) -> None:
        try:
            self._open_database()
        except LostDurableData as error:
            self._set_aside(str(error))
            self._initialise(self._identity)
        except StorageError as error:
            raise DataFolderUnusable(str(error)) from error

    def _open_database(self) -> None:
        """Raises StorageError, StartupError or OSError, and then leaves the database closed."""
        key = self.data_key
        if key is None and self.keyring is not None:
            key = DataKey(Key.generate(), has_clear_text=True)
        elif key is not None and not self._identity.hides_filters:
            key = replace(key, has_clear_text=True)  # Even deleted filters may be in the files.
        settings = replace(self._settings, renews_manifest=key is not None and key.has_clear_text)
        self.engine = self.database = RocksEngine.open(
            self.path / ENGINE, mark_path=self.path / MARK, settings=settings
        )
        try:
            recorded_id = data_key.recorded_key_id(self.database)
            data_key.check_key(self.path, self.data_key, recorded_id)
            if key is not None and recorded_id is None and not key.has_clear_text:
                # A copy from before the encryption has been restored beside the key files.
                self.database.close()
                self.data_key = replace(key, has_clear_text=True)
                self._open_database()
            elif key is not None:
                self._seal(key)
        except BaseException:
            self.database.close()
            raise

    def _seal(self, key: DataKey) -> None:
        """Makes the key and the format durable, before the first value depends on them."""
        assert self.keyring is not None
        key.save(self.path, self.keyring)
        self.data_key = key
        if not self._identity.needs_key:
            self.raise_encrypted_format()
        self.engine = sealed = key.seal(self.database)
        sealed.before_hiding_filter = self.raise_encrypted_format
        if key.has_clear_text:
            hide_names(self.engine)

    def _set_aside(self, reason: str, findings: Sequence[str] = ()) -> None:
        aside = move_aside(self.path, reason, self.data_key, findings)
        former = self._identity.cluster_id or self._identity.former_cluster_id
        self._identity = FolderIdentity(self._identity.node_id, "", former_cluster_id=former)
        self.lost_durable_data = reason
        _log.critical(
            "durable data of node %d is gone: %s. It was set aside in %s; the node rejoins"
            " empty, or salvages it if the cluster has no other copy",
            self._identity.node_id,
            reason,
            aside,
        )

    def _ensure_free_space(self, *, is_new: bool) -> None:
        free = self.disk_free_bytes()
        least = self._limits.disk_free_bytes_min
        if is_new:
            if free < least:
                raise NoDiskRoom(
                    f"{self.path} has {free} bytes of disk room, and a new node needs"
                    f" disk_free_bytes_min = {least}: enlarge the disk or lower that setting"
                )
            return
        if free < least:
            free += self.release_ballast()
            with contextlib.suppress(StorageError):  # Opening the engine deals with damage.
                delete_unfinished_files(
                    self.path / ENGINE, mark_path=self.path / MARK, settings=self._settings
                )
            free = max(free, self.disk_free_bytes())
        if free < ROOM_TO_OPEN_BYTES:
            raise NoDiskRoom(
                f"{self.path} has {free} bytes of disk room, and to open it takes"
                f" {ROOM_TO_OPEN_BYTES}: free some"
            )

    def _read_identity(self, node_id: int) -> FolderIdentity | None:
        identity = read_identity(self.path)
        if identity is not None and identity.node_id != node_id:
            raise WrongDataFolder(
                f"{self.path} belongs to node {identity.node_id}, not to {node_id}: check node_id"
                " and the folder configured"
            )
        return identity

    def _write_identity(self, identity: FolderIdentity) -> None:
        write_identity(self.path, identity)
        self._identity = identity


def lock_folder(path: Path) -> int:
    """Creates, checks and locks a folder, and closes it to other accounts. Returns the lock's
    descriptor. Raises StartupError."""
    with using_folder(path):
        _create_directory(path)
        _refuse_foreign(path)
        _refuse_unmigrated(path)
        make_tree_private(path)
        return take_lock(path)


def move_aside(
    folder: Path, reason: str, key: DataKey | None = None, findings: Sequence[str] = ()
) -> Path:
    """Moves a node's data into a new directory within its folder, and returns that. The identity
    moves last, so that after an interruption the rest still counts as lost. Raises OSError."""
    aside = _next_aside(folder)
    aside.mkdir()
    data_key.copy_key(folder, aside)
    _write_notes(aside, reason, findings, key)
    for name in (ENGINE, MARK, PRESERVED_LOGS, _IDENTITY):
        if (folder / name).exists():
            (folder / name).rename(aside / name)
    sync_directory(aside)
    sync_directory(folder)
    return aside


def _next_aside(folder: Path) -> Path:
    suffixes = (aside.name.removeprefix(SET_ASIDE) for aside in folder.glob(f"{SET_ASIDE}*"))
    last_number = max((int(suffix) for suffix in suffixes if suffix.isdecimal()), default=0)
    return folder / f"{SET_ASIDE}{last_number + 1}"


def _write_notes(aside: Path, reason: str, findings: Sequence[str], key: DataKey | None) -> None:
    (aside / REASON).write_bytes(data_key.seal_note(reason + "\n", key))
    if findings:
        text = "".join(f"{finding}\n" for finding in findings)
        write_durably(aside / DIVERGED, data_key.seal_note(text, key))


def has_data(folder: Path) -> bool:
    """Returns whether a node has stored anything in the folder, even if that is damaged."""
    names = (_IDENTITY, MARK, f"{SET_ASIDE}*/{REASON}", f"{WORKERS_DIRECTORY}/*/{_IDENTITY}")
    try:
        return any(any(folder.glob(name)) for name in names)
    except OSError:  # Opening the folder reports this.
        return False


def read_identity(folder: Path) -> FolderIdentity | None:
    """Returns None if the folder has no identity file. Raises StartupError and OSError."""
    path = folder / _IDENTITY
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        return None
    try:
        content = json.loads(text)
        version = int(content.pop("format_version"))
        if version > FORMAT_VERSION:
            raise NewerFormat(
                f"{folder} has format {version}, and this version of quorumq knows"
                f" {FORMAT_VERSION}: use the newer one"
            )
        return replace(_parse_identity(content), format_version=version)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataFolderUnusable(
            f"{path} is damaged ({error}): restore it, run `quorumq salvage` on the folder, or move"
            " the folder away to let the node rejoin empty"
        ) from error


def write_identity(folder: Path, identity: FolderIdentity) -> None:
    """Replaces the identity file atomically and durably, with the format that it needs."""
    path = folder / _IDENTITY
    temporary = path.with_name(_IDENTITY + _TEMPORARY)
    has_workers = (folder / WORKERS_DIRECTORY).exists()
    version = _FORMAT_WITH_WORKERS if has_workers else _FORMAT_WITHOUT_WORKERS
    if identity.format_version == FORMAT_SALVAGED:
        version = FORMAT_SALVAGED
    if data_key.has_key_file(folder):
        version = max(FORMAT_ENCRYPTED, identity.format_version)
    content = asdict(replace(identity, format_version=version))
    write_durably(path, json.dumps(content, indent=2).encode() + b"\n", via=temporary)


def needs_migration(folder: Path) -> bool:
    """Returns whether b8c6abc wrote the folder, or its migration is unfinished. Writes nothing.

    Opening the engine would modify it, so the two layouts of format 1 are distinguished by the
    durable mark, whose layout changed before the first release.
    """
    identity = read_identity(folder)
    mark = folder / MARK
    if identity is None or not identity.ready:
        return False
    is_legacy = identity.format_version == 1 and mark.is_file() and has_legacy_layout(mark)
    return is_legacy or identity.migrating


def _refuse_unmigrated(path: Path) -> None:
    if needs_migration(path):
        raise MigrationRequired(
            f"{path} was written before the first release (commit b8c6abc), or its migration was"
            " interrupted. Nothing was changed. Stop all nodes and migrate each of them:"
            f" quorumq migrate --data-dir {shlex.quote(str(path))}"
        )


def _parse_identity(content: dict[str, Any]) -> FolderIdentity:
    """Raises TypeError for unknown or missing fields, and ValueError for invalid values."""
    identity = FolderIdentity(**content)
    if type(identity.node_id) is not int or not identity.incarnation:
        raise ValueError("node_id or incarnation is not one")
    return identity


def _create_directory(path: Path) -> None:
    """Creates the folder and syncs its parents before anything is stored in it. Otherwise a power
    failure could lose the whole folder, even though every file in it was synced."""
    if (path / _IDENTITY).exists():
        return
    made = [folder for folder in (path, *path.parents) if not folder.exists()]
    path.mkdir(parents=True, exist_ok=True)
    for folder in made or [path]:  # An interrupted start may have created it without a sync.
        with contextlib.suppress(PermissionError):  # The parent may be unreadable.
            sync_directory(folder.parent)


def _refuse_foreign(path: Path) -> None:
    names = sorted(entry.name for entry in path.iterdir())
    if _IDENTITY in names:
        return
    own_files = (*_OWN_FILES, SPILL, SALVAGED, AUDIT_UNWRITTEN) if _LOCK in names else _OWN_FILES
    foreign = [n for n in names if n not in own_files and not n.startswith(SET_ASIDE)]
    if foreign:
        raise DataFolderUnusable(
            f"{path} is not a data folder of quorumq: it holds {foreign[0]}; name an empty folder"
        )


def take_lock(path: Path) -> int:
    """Locks the folder, and returns a descriptor that holds the lock until it is closed."""
    lock = os.open(path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    gives_up_at = time.monotonic() + _ORPHANS_DIE_WITHIN_S
    while not _try_lock(lock):
        holder = os.pread(lock, 20, 0).decode("ascii", "replace").strip()
        # The workers of a killed supervisor hold its lock until they have died too.
        is_orphaned = (path / WORKERS_DIRECTORY).exists() and not Path("/proc", holder).exists()
        if not is_orphaned or time.monotonic() > gives_up_at:
            os.close(lock)
            raise DataFolderInUse(f"{path} is in use by process {holder or 'unknown'}")
        time.sleep(0.02)
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    return lock


def protect_from_others(path: Path) -> None:
    """Closes a stopped node's folder to other accounts, before a command writes copies into it.
    Root does so only for its own node, because another may reach its folder through a group."""
    if (path / _LOCK).stat().st_uid == os.geteuid():
        make_tree_private(path)


def _try_lock(lock: int) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
