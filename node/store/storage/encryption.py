"""Runs the background work of encryption at rest: converting old data, and rotating keys.

Values are encrypted with a *data key*, which is stored wrapped by the operator's key. A rotation
wraps the data keys again, including those of damaged data that was set aside. It rewrites no value.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from node.base.background.timing import every
from node.base.encryption.key_source import KeySource
from node.base.encryption.keys import Keyring
from node.base.startup import StartupError
from node.store.storage.conversion import Conversion
from node.store.storage.data_key import load_key, wrapped_keys
from node.store.storage.engine_sealed import SealedEngine
from node.store.storage.folder import (
    ENGINE,
    MIGRATION_TRIAL,
    PRESERVED_LOGS,
    SALVAGED,
    SET_ASIDE,
    DataFolder,
)
from node.store.storage.set_aside import may_reveal_filters

logger = logging.getLogger(__name__)

_INTERVAL_S = 1.0
_COMMAND_INTERVAL_S = 60.0  # Keys that come from a command, and not a file, are read less often.


@dataclass(frozen=True, slots=True)
class EncryptionStatus:
    """Has the fields of the API's `EncryptionInfo`."""

    is_complete: bool
    key_ids: list[str]
    converted_percent: int
    clear_text_paths: list[str]
    problems: list[str]


@dataclass(frozen=True, slots=True)
class _Survey:
    """Describes the key files of the folder, and of the databases that were set aside in it."""

    key_ids: list[str]
    clear_text_paths: list[str]
    problems: list[str]


class Encryption:
    """Keeps a data folder's key files in step with the operator's keys, which come from `source`.
    Close it before the folder."""

    def __init__(self, folder: DataFolder, source: KeySource, *, reserved_bytes: int) -> None:
        assert isinstance(folder.engine, SealedEngine)
        assert folder.data_key is not None
        assert folder.keyring is not None
        self._path = folder.path
        self._engine = folder.engine
        self._data_key = folder.data_key
        self.keyring = folder.keyring
        self._source = source
        self._conversion = Conversion(
            folder.engine, folder.path / ENGINE, reserved_bytes=reserved_bytes
        )
        self._reload_problem = ""
        # A thread outlives its cancelled task, and must not write the key of a former database.
        self._writing = threading.Lock()
        self._is_closed = False
        self._survey = _Survey([], [], [])
        self._store_keys()

    def status(self) -> EncryptionStatus:
        survey = self._survey
        conversion = self._conversion
        is_converting = self._data_key.has_clear_text
        problems = (conversion.problem, self._reload_problem, *survey.problems)
        return EncryptionStatus(
            is_complete=not (is_converting or survey.clear_text_paths),
            key_ids=survey.key_ids,
            converted_percent=min(99, int(100 * conversion.progress)) if is_converting else 100,
            clear_text_paths=survey.clear_text_paths,
            problems=list(filter(None, problems)),
        )

    async def convert(self) -> None:
        """Removes the clear text. The node must have joined its cluster, because until then it may
        be salvaging its data."""
        for name in (SALVAGED, MIGRATION_TRIAL):  # An interrupted command has left them.
            await asyncio.to_thread(shutil.rmtree, self._path / name, ignore_errors=True)
        if self._data_key.has_clear_text:
            logger.info("encrypting the existing data in %s", self._path)
            await self._conversion.run()
            self._engine.cipher.has_clear_text = False
            self._data_key = replace(self._data_key, has_clear_text=False)
            logger.info("the database in %s holds no more clear text", self._path)
        await asyncio.to_thread(self._store_keys)

    async def watch_keys(self) -> None:
        """Periodically reloads the operator's keys and checks the key files, until cancelled."""
        interval_s = _COMMAND_INTERVAL_S if self._source.command else 0.0
        read_at = time.monotonic()
        async for _ in every(_INTERVAL_S):
            if time.monotonic() >= read_at + interval_s:
                await self.reload()
                read_at = time.monotonic()
            else:
                await asyncio.to_thread(self._store_keys)

    async def reload(self) -> None:
        """Switches to the present keys if they are usable, and otherwise logs the reason once."""
        try:
            keyring = await self._source.fetch()
        except StartupError as error:
            # The status omits the cause, because it may quote what the command has printed.
            self._report("the keys cannot be read; see the node's log", f": {error}")
        else:
            self._use(keyring)
        await asyncio.to_thread(self._store_keys)

    def close(self) -> None:
        with self._writing:
            self._is_closed = True

    def _use(self, keyring: Keyring) -> None:
        """Adopts a reloaded keyring, if it has the key in use or returns to a known key."""
        used = self.keyring.current
        is_rolled_back = used not in keyring.keys and keyring.current in self.keyring.keys
        if is_rolled_back:
            logger.warning("key %s has left %s, so its rotation is undone", used.id, keyring.origin)
            keyring = replace(keyring, keys=(*keyring.keys, used))  # Set-aside data still needs it.
        if used not in keyring.keys:
            # The new keys may be a mistake. Rotating to a key that nobody keeps loses the data.
            self._report(
                f"key {used.id} is in use, but missing from {keyring.origin}. Put it back, or the"
                " node cannot restart"
            )
            return
        if keyring.current != used:
            logger.info("rotating from key %s to key %s", used.id, keyring.current.id)
        self.keyring = keyring
        self._reload_problem = ""

    def _report(self, problem: str, cause: str = "") -> None:
        if problem != self._reload_problem:
            logger.error("the previous keys remain in use: %s%s", problem, cause)
        self._reload_problem = problem

    def _store_keys(self) -> None:
        """Brings all key files up to date, which also repairs them. Blocks."""
        with self._writing:
            if self._is_closed:
                return
            keyring = self.keyring
            problems = list[str]()
            clear_text_paths = list[str]()
            if exposure := self._source.exposure():  # a warning that others can read the keys
                problems.append(exposure)
                if exposure not in self._survey.problems:
                    logger.warning("%s", exposure)
            try:
                self._data_key.save(self._path, keyring)
            except OSError as error:
                problems.append(f"cannot write the key files in {self._path}: {error.strerror}")
            key_ids = {wrapped.key_id for wrapped in wrapped_keys(self._path)}
            for other in _other_databases(self._path):
                self._rewrap(other, keyring)
                copies = wrapped_keys(other)
                key_ids.update(wrapped.key_id for wrapped in copies)
                is_unconverted = not copies or any(wrapped.has_clear_text for wrapped in copies)
                # Older formats have MQTT filters in the engine's keys, which are not encrypted.
                if is_unconverted or may_reveal_filters(other):
                    clear_text_paths.append(str(other.absolute()))
            self._survey = _Survey(sorted(key_ids), sorted(clear_text_paths), problems)

    def _rewrap(self, database: Path, keyring: Keyring) -> None:
        """Wraps another database's data key with the current key. If that fails, the status goes on
        listing the id of its old key."""
        if database == self._path / SALVAGED:
            return  # A salvage may be writing it.
        with contextlib.suppress(StartupError, OSError):
            if key := load_key(database, keyring):
                key.save(database, keyring)


def _other_databases(folder: Path) -> Iterator[Path]:
    """Yields the directories with a database, except the folder's own and those of its workers."""
    for top in (*folder.glob(f"{SET_ASIDE}*"), folder / SALVAGED, folder / MIGRATION_TRIAL):
        for path, names, _ in os.walk(top):
            if ENGINE in names or PRESERVED_LOGS in names:
                yield Path(path)
            names[:] = set(names) - {ENGINE, PRESERVED_LOGS}  # so that the walk skips these
