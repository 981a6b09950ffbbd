"""Keeps the files that a node writes from the other accounts of its machine.

RocksDB creates its own files, so a node sets its umask instead of giving each file a mode. The
functions here correct what exists already. They never add a right, and leave alone what belongs to
another account, such as the root of a volume that the node may use through its group.
"""

from __future__ import annotations

import logging
import os
import stat
from contextlib import suppress
from pathlib import Path

logger = logging.getLogger(__name__)

GROUP_AND_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def make_tree_private(directory: Path) -> None:
    """Restricts a directory and all in it to their owner. Warns if any account can still read a
    file. Symbolic links within it are not followed."""
    entries = [entry for entry in directory.rglob("*") if not os.path.islink(entry)]
    for path in (directory, *entries):
        remove_rights(path, GROUP_AND_OTHERS)
    if not _allows(directory, stat.S_IXOTH):
        return
    for path in entries:
        if _is_readable_by_all(path, directory):
            text = "other accounts can read %s, and the node cannot change that; run chmod o= %s"
            logger.warning(text, path, directory)
            return


def make_log_private(file: Path) -> None:
    """Restricts a log file to its owner. If the operator has given it to a group other than the
    node's, such as that of a log collector, that group keeps its rights."""
    if os.path.isfile(file):  # It may be a device or a pipe.
        is_shared = file.stat().st_gid != os.getegid()
        remove_rights(file, stat.S_IRWXO if is_shared else GROUP_AND_OTHERS)


def remove_rights(path: Path, rights: int) -> None:
    """Does nothing if the path belongs to another account, or its file system has no modes."""
    with suppress(OSError):
        status = path.stat()
        if status.st_uid == os.geteuid() and status.st_mode & rights:
            path.chmod(stat.S_IMODE(status.st_mode) & ~rights)


def _is_readable_by_all(path: Path, root: Path) -> bool:
    parents = (root / parent for parent in path.relative_to(root).parents)
    is_reachable = all(_allows(parent, stat.S_IXOTH) for parent in parents)
    return is_reachable and os.path.isfile(path) and _allows(path, stat.S_IROTH)


def _allows(path: Path, right: int) -> bool:
    with suppress(OSError):
        return bool(path.stat().st_mode & right)
    return False
