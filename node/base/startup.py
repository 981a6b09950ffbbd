"""Defines the errors that keep a node from starting or force it to stop.

`quorumq serve` prints the message, and exits with the error's code.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_CONFIG = 2


class StartupError(Exception):
    """Reports a failure in one line, which includes the remedy unless that is obvious."""

    exit_code = EXIT_FAILED
    reason = "FAILED"


class BadTlsFiles(StartupError):
    """The certificate, its key or the CAs cannot be used."""

    exit_code = EXIT_CONFIG
    reason = "CONFIG"


class BadWorkers(StartupError):
    """The workers that the settings or the data directory call for cannot run here."""

    exit_code = EXIT_CONFIG
    reason = "CONFIG"


class UnreadableDefinitions(StartupError):
    exit_code = EXIT_CONFIG
    reason = "CONFIG"


class WrongKey(StartupError):
    """The key that opens encrypted data is not configured, or the key file cannot be used."""

    exit_code = EXIT_CONFIG
    reason = "WRONG_KEY"


class KeyCommandFailed(StartupError):
    """The key service may be down for a while, so a supervisor should start the node again."""

    exit_code = 19
    reason = "KEY_COMMAND_FAILED"


class PortInUse(StartupError):
    exit_code = 10
    reason = "PORT_IN_USE"


class WrongDataFolder(StartupError):
    """The data folder belongs to another node, another cluster, or a node that was removed or
    replaced."""

    exit_code = 11
    reason = "WRONG_DATA_FOLDER"


class NewerFormat(StartupError):
    """The data folder was written by a newer version."""

    exit_code = 12
    reason = "NEWER_FORMAT"


class MigrationRequired(StartupError):
    """The data folder must be converted with `quorumq migrate` first."""

    exit_code = NewerFormat.exit_code  # installed service units do not restart on this code
    reason = "MIGRATION_REQUIRED"


class NoDiskRoom(StartupError):
    """The disk lacks the space that a start needs."""

    exit_code = 13
    reason = "NO_DISK_ROOM"


class DataFolderInUse(StartupError):
    """Another process has opened the data folder."""

    exit_code = 14
    reason = "DATA_FOLDER_IN_USE"


class DataFolderUnusable(StartupError):
    """Permissions are missing, the file system is read-only, or the path is not a folder."""

    exit_code = 15
    reason = "DATA_FOLDER_UNUSABLE"


class StorageFailed(StartupError):
    """A write or fsync failed. The node stopped at once, since it cannot know what is durable."""

    exit_code = 16
    reason = "STORAGE_FAILED"


class WrongVersion(StartupError):
    """The cluster uses a machine version that this software does not support."""

    exit_code = 17
    reason = "WRONG_VERSION"


class AddressUnavailable(StartupError):
    """No interface has the address, or its name does not resolve. Both can be temporary while a
    machine boots, so a supervisor should start the node again."""

    exit_code = 18
    reason = "ADDRESS_UNAVAILABLE"


class PortNotPermitted(StartupError):
    """The process lacks the privilege to listen on the port."""

    exit_code = PortInUse.exit_code
    reason = "PORT_NOT_PERMITTED"


@contextmanager
def using_folder(path: Path) -> Iterator[None]:
    """Turns a failure to read or write in a data folder into a StartupError."""
    try:
        yield
    except OSError as error:
        raise DataFolderUnusable(f"cannot use {path}: {error}") from error


@contextmanager
def listening(setting: str, endpoint: str) -> Iterator[None]:
    """Turns a failure to listen on `endpoint`, the value of `setting`, into a StartupError."""
    try:
        yield
    except OSError as error:
        message = f"cannot listen on {endpoint} ({setting}): {error.strerror or error}"
        if error.errno == errno.EADDRINUSE:
            raise PortInUse(message) from error
        if error.errno in (errno.EACCES, errno.EPERM):
            advice = "use a port above 1023 or grant CAP_NET_BIND_SERVICE"
            raise PortNotPermitted(f"{message}; {advice}") from error
        raise AddressUnavailable(f"{message}; it must be an address of this machine") from error
