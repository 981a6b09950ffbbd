"""Marks the data folder of a standalone node, which runs without a `node_id` setting.

Such a node opens every port and knows no peers. It must therefore never start on the data of a
node that has merely lost its settings. It marks its folder while that is empty, and accepts no
other. The mark is removed when the folder is first used with a `node_id`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from node.base.startup import DataFolderUnusable, WrongDataFolder
from node.store.storage.durability import sync_directory
from node.store.storage.folder import STANDALONE, has_data, lock_folder, read_identity


def claim(path: Path) -> None:
    """Marks an empty folder, and accepts a marked one. Raises StartupError."""
    if os.path.exists(path / STANDALONE):
        return
    for folder in _same_volume(path):
        if has_data(folder) and not os.path.exists(folder / STANDALONE):
            raise WrongDataFolder(
                f"{folder} has the data of a node that was started with a node_id. Restore its"
                " settings, such as QUORUMQ_NODE_ID and QUORUMQ_PEERS, or use an empty volume"
            )
    with _locked(path):
        (path / STANDALONE).touch()


def release(path: Path, node_id: int) -> None:
    """Removes the mark, unless the folder will refuse this node. Raises StartupError."""
    if not os.path.exists(path / STANDALONE):
        return
    with _locked(path):
        identity = read_identity(path)
        if identity is None or identity.node_id == node_id:
            (path / STANDALONE).unlink()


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
