"""Distinguishes a file that the process cannot use now from one that is damaged.

A node sets damaged data aside, repairs it from other nodes, or gives it up. None of that may
follow from a wrong owner, a read-only mount or a lack of descriptors, after which the data is
still intact.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

# These errors say nothing about a file's content, and end when the operator removes their cause.
ACCESS_ERRNOS = (
    *(errno.EACCES, errno.EPERM, errno.EROFS),
    *(errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC, errno.EDQUOT),
    *(errno.EAGAIN, errno.EBUSY, errno.ETXTBSY, errno.ENOLCK),
    *(errno.ESTALE, errno.ENOTCONN, errno.ETIMEDOUT),  # of network file systems
)
_ACCESS_TEXTS = tuple(os.strerror(number) for number in ACCESS_ERRNOS)


def is_access_failure(message: str) -> bool:
    """Classifies an error by its text, because RocksDB does not pass its number on."""
    return any(text in message for text in _ACCESS_TEXTS)


def is_forbidden(message: str) -> bool:
    """Returns whether the error is one of permissions, which does not end by itself."""
    return any(os.strerror(number) in message for number in (errno.EACCES, errno.EPERM))


def list_directory(directory: Path) -> list[Path]:
    """Returns the entries of a directory, or none if it does not exist. Raises OSError if they
    cannot be listed or reached, where `Path.glob` would find nothing."""
    try:
        # The dot makes the call require the permission to search the directory, too.
        return [directory / name for name in os.listdir(f"{directory}/.")]
    except FileNotFoundError, NotADirectoryError:
        return []


def ensure_readable(file: Path) -> None:
    """Raises OSError if access to the file is refused. A missing or damaged file passes."""
    try:
        os.close(os.open(file, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        if error.errno in ACCESS_ERRNOS:
            raise
