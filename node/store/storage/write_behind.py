"""Starts the kernel's writeback of a blob file while RocksDB is still writing it.

rocksdict is built without `sync_file_range`, so RocksDB ignores `bytes_per_sync`. A whole memtable
would then reach the disk at once, when its file is synced, and every flush of the write-ahead log
would wait behind it. Nothing here affects durability.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from node.base.system_calls import start_writeback

_POLL_INTERVAL_S = 0.003  # RocksDB writes about 1 MiB in this time.
_IDLE_POLLS_MAX = 20
_SEARCHES_MAX = 3
_NUMBERS_AHEAD = 16  # Tables and logs take their numbers from the same counter.


class WriteBehind:
    """Follows the newest blob file in `path`, with a thread that ends when no file grows."""

    def __init__(
        self, path: Path, write_back: Callable[[int, int, int], None] = start_writeback
    ) -> None:
        self._path = path
        self._write_back = write_back
        self._number = 0  # of the file that was followed last
        self._thread: threading.Thread | None = None

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self, log_number: int) -> None:
        """Starts the thread. `log_number` names the write-ahead log whose memtable is being
        flushed."""
        self._number = max(self._number, log_number)
        self._thread = threading.Thread(target=self._run, name="storage-write-behind", daemon=True)
        with suppress(RuntimeError):  # The process may have no more threads.
            self._thread.start()

    def _run(self) -> None:
        for _ in range(_SEARCHES_MAX):  # The flush may not have created its file yet.
            time.sleep(_POLL_INTERVAL_S)
            with suppress(OSError):
                while (file := self._open_next()) is not None:
                    try:
                        self._follow(file)
                    finally:
                        os.close(file)

    def _open_next(self) -> int | None:
        """Opens the next blob file, if any. It tries the next file numbers, because the directory
        may be too large to list for each flush."""
        for number in range(self._number + 1, self._number + 1 + _NUMBERS_AHEAD):
            with suppress(FileNotFoundError):
                file = os.open(f"{self._path}/{number:06}.blob", os.O_RDONLY)
                self._number = number
                return file
        return None

    def _follow(self, file: int) -> None:
        """Starts the writeback of each new part of a file, until the file stops growing."""
        submitted_bytes = 0
        idle_polls = 0
        while idle_polls < _IDLE_POLLS_MAX:
            if (size := os.fstat(file).st_size) > submitted_bytes:
                self._write_back(file, submitted_bytes, size - submitted_bytes)
                submitted_bytes = size
                idle_polls = 0
            idle_polls += 1
            time.sleep(_POLL_INTERVAL_S)
