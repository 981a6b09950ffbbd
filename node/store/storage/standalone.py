"""Marks the data folder of a standalone node, which runs without a `node_id` setting.

Such a node opens every port and knows no peers. It must therefore never start on the data of a
node that has merely lost its settings. It marks its folder while that is empty, and accepts no
other. The mark is removed when the folder is first used with a `node_id`.

The mark also says how far the node has been set up, and a second file holds the fingerprints of
the definitions that it has applied. Earlier releases wrote an empty mark and no fingerprints.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from enum import StrEnum, auto
from pathlib import Path

from node.base.durable_files import sync_directory, write_durably
from node.base.startup import DataFolderUnusable, WrongDataFolder
from node.store.storage.data_key import open_note, seal_note
from node.store.storage.folder import (
    APPLIED_DEFINITIONS,
    STANDALONE,
    STANDALONE_TEMPORARY,
    DataFolder,
    has_data,
    lock_folder,
    read_identity,
)


class DefaultUserState(StrEnum):
    NONE = auto()
    CREATING = auto()
    CREATED = auto()


@dataclass(frozen=True, slots=True)
class Mark:
    is_new: bool = False  # No start has got as far as opening the ports.
    default_user: DefaultUserState = DefaultUserState.NONE


def claim(path: Path) -> None:
    """Marks an empty folder, and accepts a marked one. Raises StartupError."""
    if os.path.exists(path / STANDALONE) and has_data(path):
        return
    for folder in _same_volume(path):
        if has_data(folder) and not os.path.exists(folder / STANDALONE):
            raise WrongDataFolder(
                f"{folder} has the data of a node that was started with a node_id. Restore its"
                " settings, such as QUORUMQ_NODE_ID and QUORUMQ_PEERS, or use an empty volume"
            )
    with _locked(path):
        (path / APPLIED_DEFINITIONS).unlink(missing_ok=True)
        write_mark(path, Mark(is_new=True))


def release(path: Path, node_id: int) -> bool:
    """Removes the mark, unless the folder will refuse this node, and returns whether it has.

    Raises StartupError.
    """
    if not os.path.exists(path / STANDALONE):
        return False
    with _locked(path):
        identity = read_identity(path)
        if identity is not None and identity.node_id != node_id:
            return False
        (path / APPLIED_DEFINITIONS).unlink(missing_ok=True)
        (path / STANDALONE).unlink()
    return True


def read_mark(path: Path) -> Mark:
    try:
        content = json.loads((path / STANDALONE).read_bytes())
        return Mark(content["is_new"], DefaultUserState(content["default_user"]))
    except OSError, ValueError, KeyError, TypeError:
        return Mark()


def write_mark(path: Path, mark: Mark) -> None:
    """Raises OSError."""
    content = json.dumps(asdict(mark)).encode()
    write_durably(path / STANDALONE, content, via=path / STANDALONE_TEMPORARY)


def requires_login(path: Path) -> bool:
    """Returns whether the folder has had a default user. Removing its variables must not open the
    data to everybody."""
    return read_mark(path).default_user is not DefaultUserState.NONE and has_data(path)


def read_fingerprints(folder: DataFolder) -> str:
    """Returns "" if the node has run only without definitions. Raises OSError if it is unknown."""
    try:
        return open_note(folder.path, APPLIED_DEFINITIONS, folder.keyring)
    except OSError:  # The file may be older than the folder's encryption.
        return (folder.path / APPLIED_DEFINITIONS).read_bytes().decode(errors="replace")


def write_fingerprints(folder: DataFolder, text: str) -> None:
    """Raises OSError."""
    with suppress(OSError):
        if open_note(folder.path, APPLIED_DEFINITIONS, folder.keyring) == text:
            return
    content = seal_note(text, folder.data_key)
    write_durably(
        folder.path / APPLIED_DEFINITIONS, content, via=folder.path / STANDALONE_TEMPORARY
    )


def record_no_definitions(folder: DataFolder) -> None:
    """Lets the definitions of a later start count as new, unless the folder has had some."""
    with suppress(OSError):  # That start then applies nothing, and warns.
        has_record = (folder.path / APPLIED_DEFINITIONS).exists()
        write_fingerprints(folder, read_fingerprints(folder) if has_record else "")


def _same_volume(path: Path) -> list[Path]:
    """Returns where a node's data may be, since `data_dir` may have been lost too.

    The image's working directory is its volume.
    """
    parent = path.absolute().parent
    siblings = sorted(parent.glob("*/")) if parent == Path.cwd() else []
    return [path, parent, *siblings]


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Holds the folder's lock, and makes the block's change durable."""
    lock = lock_folder(path)
    try:
        yield
        sync_directory(path)
    except OSError as error:
        raise DataFolderUnusable(f"cannot use {path}: {error}") from error
    finally:
        os.close(lock)
