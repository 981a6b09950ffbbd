"""Appends the lines of the audit log to `audit_file`."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from node.base.log_buffer import write_all


class AuditFile:
    """Reopens the file after logrotate has moved it. Unlike WatchedFileHandler, it raises the error
    of a failed write, and has no lock for which the process would wait at exit."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None

    def write(self, line: bytes) -> None:
        """Raises OSError."""
        if self._descriptor is None or self._has_moved(self._descriptor):
            self.close()
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
        write_all(self._descriptor, line)

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            with suppress(OSError):
                os.close(descriptor)

    def _has_moved(self, descriptor: int) -> bool:
        try:
            return not os.path.samestat(os.stat(self._path), os.fstat(descriptor))
        except FileNotFoundError:
            return True
