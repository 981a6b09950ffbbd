"""Defines the interface of an object store, and how it fails."""

from __future__ import annotations

from typing import NamedTuple, Protocol

WRITE_PAUSE_S = 1.0  # Google Cloud Storage and R2 accept one write per second to a name.


class StoreFailed(Exception):
    """Reports that a store cannot be opened, or that a request failed. A put or delete that failed
    may still take effect. `reason` is the code that a command reports."""

    def __init__(self, message: str, reason: str = "STORE_FAILED") -> None:
        super().__init__(message)
        self.reason = reason


class StoredFile(NamedTuple):
    size: int
    modified_at_s: float  # by the store's clock


class WholeFileStore(Protocol):
    """Holds files under names such as `backups/x.json`. All methods block, may be called from any
    thread, and raise StoreFailed."""

    location: str

    def put(self, name: str, data: bytes) -> None:
        """Stores a file durably. Readers see either all of it or none of it."""

    def get(self, name: str) -> bytes | None:
        """Returns None if there is no such file."""

    def files(self, folder: str) -> dict[str, StoredFile]:
        """Lists all files below a folder, whose name ends with a slash."""

    def delete(self, name: str) -> None:
        """Deletes a file durably, if it exists."""


class ObjectStore(WholeFileStore, Protocol):
    """Also reads parts of files, and lists folders."""

    def get(self, name: str, start: int = 0, length: int | None = None) -> bytes | None:
        """Returns None if there is no such file, and fewer bytes if the file ends earlier."""

    def folders(self, folder: str) -> list[str]:
        """Lists the folders directly below a folder. All names end with a slash."""
