"""Finds and disposes of the directories of workers, `workers/<k>` in the data directory."""

from __future__ import annotations

import shutil
from pathlib import Path

from node.base.config import WORKERS_DIRECTORY, WORKERS_MAX
from node.base.durable_files import sync_directory
from node.base.file_access import list_directory
from node.base.startup import using_folder

_DELETED = ".deleted"


def stored_workers(data_dir: Path) -> list[int]:
    """Returns the numbers of the workers above 0 that have a directory. Raises StartupError."""
    names = {entry.name for entry in _entries(data_dir)}
    return [worker for worker in range(1, WORKERS_MAX) if str(worker) in names]


def has_workers(data_dir: Path) -> bool:
    """Returns whether any worker's data remains, including that of an interrupted deletion."""
    return bool(stored_workers(data_dir) or _condemned(data_dir))


def delete(directory: Path) -> None:
    """Deletes a worker's directory. It is renamed first, so that a crash cannot leave a part of it
    to be opened as damaged data. Raises OSError."""
    condemned = directory.with_name(directory.name + _DELETED)
    shutil.rmtree(condemned, ignore_errors=True)
    move(directory, condemned)
    shutil.rmtree(condemned)


def move(directory: Path, target: Path) -> None:
    """Renames a worker's directory durably. Raises OSError."""
    directory.rename(target)
    for parent in {target.parent, directory.parent}:
        sync_directory(parent)


def finish_deletions(data_dir: Path) -> None:
    """Raises OSError."""
    for directory in _condemned(data_dir):
        shutil.rmtree(directory)


def _condemned(data_dir: Path) -> list[Path]:
    return [entry for entry in _entries(data_dir) if entry.name.endswith(_DELETED)]


def _entries(data_dir: Path) -> list[Path]:
    with using_folder(data_dir):
        return list_directory(data_dir / WORKERS_DIRECTORY)
