"""Writes files so that a crash or a power cut leaves either the old contents or the new ones."""

from __future__ import annotations

import os
import secrets
from pathlib import Path


def write_durably(
    path: Path,
    content: bytes,
    *,
    mode: int = 0o600,
    like: os.stat_result | None = None,
    replace: bool = True,
    via: Path | None = None,
) -> None:
    """Writes a file atomically, and returns when it is on disk under its name. Raises OSError.

    Args:
        mode: The rights of the file, before the umask is applied.
        like: The status of a file whose owner, group and rights it gets instead.
        replace: Whether the file may exist. Otherwise that raises FileExistsError.
        via: The temporary file, which a crash can leave behind. It is beside `path` by default.
    """
    temporary = via or path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    temporary.unlink(missing_ok=True)
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            if like is not None:
                os.fchown(file.fileno(), like.st_uid, like.st_gid)
                os.fchmod(file.fileno(), like.st_mode)
            file.write(content)
            file.flush()
            os.fsync(file)
        if replace:
            temporary.rename(path)
        else:
            os.link(temporary, path)  # Unlike a rename, this fails if the target exists.
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Makes creations, renames and deletions in the directory durable. Raises OSError."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
