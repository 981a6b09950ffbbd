"""Defines where backups are kept, and keeps them in a folder."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from node.cli.backup.errors import BackupFailed
from node.store.storage.durability import sync_directory

TEMPORARY = "tmp/"


class StoredFile(NamedTuple):
    size: int
    modified_at_s: float  # by the store's clock


class BackupStore(Protocol):
    """Holds files under names such as `backups/x.json`. All methods block, may be called from any
    thread, and raise BackupFailed."""

    location: str

    def put(self, name: str, data: bytes) -> None:
        """Stores a file durably. Readers see either all of it or none of it."""

    def get(self, name: str) -> bytes | None:
        """Returns None if there is no such file."""

    def files(self, folder: str) -> dict[str, StoredFile]:
        """Lists all files below a folder, whose name ends with a slash."""

    def delete(self, name: str) -> None:
        """Deletes a file durably, if it exists."""


class FolderStore:
    """Keeps backups in a folder. Backups contain secrets, so only the owner can read them."""

    def __init__(self, path: Path) -> None:
        self.location = str(path)
        self._root = path.absolute()

    def put(self, name: str, data: bytes) -> None:
        path = self._root / name
        with self._reporting():
            _make_folder(self._root / TEMPORARY)
            _make_folder(path.parent)
            descriptor, temporary = tempfile.mkstemp(prefix="part-", dir=self._root / TEMPORARY)
            try:
                with open(descriptor, "wb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(descriptor)
                os.replace(temporary, path)
            except OSError:
                Path(temporary).unlink(missing_ok=True)
                raise
            sync_directory(path.parent)

    def get(self, name: str) -> bytes | None:
        with self._reporting(), suppress(FileNotFoundError):
            return (self._root / name).read_bytes()
        return None

    def files(self, folder: str) -> dict[str, StoredFile]:
        found: dict[str, StoredFile] = {}
        with self._reporting():
            for parent, _, names in os.walk(self._root / folder, onerror=_raise_unless_missing):
                prefix = Path(parent).relative_to(self._root).as_posix()
                for name in names:
                    with suppress(FileNotFoundError):  # Another command has just removed it.
                        status = os.stat(f"{parent}/{name}")
                        found[f"{prefix}/{name}"] = StoredFile(status.st_size, status.st_mtime)
        return found

    def delete(self, name: str) -> None:
        path = self._root / name
        with self._reporting():
            try:
                path.unlink()
            except FileNotFoundError:
                return
            sync_directory(path.parent)

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise BackupFailed("STORE_FAILED", f"{self.location}: {error}") from error


def _make_folder(path: Path) -> None:
    if not path.is_dir():
        _make_folder(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)


def _raise_unless_missing(error: OSError) -> None:
    """A folder that cannot be listed must not look empty, or pruning would delete live files."""
    if not isinstance(error, FileNotFoundError):
        raise error
