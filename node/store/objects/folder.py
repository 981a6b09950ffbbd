"""Keeps files in a folder, which may be on a shared file system."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from node.base.durable_files import sync_directory, write_durably
from node.store.objects.store import StoredFile, StoreFailed

TEMPORARY = "tmp/"


class FolderStore:
    """Implements ObjectStore. Backups contain secrets, so only the owner can read the files.

    A file is written in the folder TEMPORARY and then renamed.

    `is_shared` is for tiered storage, where all nodes write to one folder. The temporary file is
    then `<name>.part-*` beside its target, so a leftover can be attributed to its object. A missing
    root is then an error, because its file system is probably not mounted.
    """

    def __init__(self, path: Path, *, is_shared: bool = False) -> None:
        self._is_shared = is_shared
        self.location = str(path)
        self._root = path.absolute()

    def put(self, name: str, data: bytes) -> None:
        path = self._root / name
        staging = path.parent if self._is_shared else self._root / TEMPORARY
        prefix = f"{path.name}.part-" if self._is_shared else "part-"
        with self._reporting():
            _make_folder(staging)
            _make_folder(path.parent)
            write_durably(path, data, via=staging / f"{prefix}{secrets.token_hex(8)}")

    def get(self, name: str, start: int = 0, length: int | None = None) -> bytes | None:
        with self._reporting(), suppress(FileNotFoundError), open(self._root / name, "rb") as file:
            file.seek(start)
            return file.read(length)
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

    def folders(self, folder: str) -> list[str]:
        with self._reporting(), suppress(FileNotFoundError), os.scandir(self._root / folder) as it:
            return sorted(f"{folder}{entry.name}/" for entry in it if entry.is_dir())
        return []

    def delete(self, name: str) -> None:
        path = self._root / name
        with self._reporting():
            with suppress(FileNotFoundError):
                path.unlink()
                sync_directory(path.parent)
            if self._is_shared and path.parent != self._root:
                with suppress(OSError):  # It is not empty. A put that loses the race is repeated.
                    path.parent.rmdir()

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        """Converts an OSError into StoreFailed."""
        try:
            if self._is_shared:
                self._root.stat()
            yield
        except OSError as error:
            where = error.filename or self.location
            raise StoreFailed(f"{where}: {error.strerror or error}") from error


def _make_folder(path: Path) -> None:
    if not path.is_dir():
        _make_folder(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)


def _raise_unless_missing(error: OSError) -> None:
    """A folder that cannot be listed must not look empty, or pruning would delete live files."""
    if not isinstance(error, FileNotFoundError):
        raise error
