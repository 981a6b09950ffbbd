"""Writes log lines in a thread, so that a stalled reader or disk cannot block the event loop.

A pipe holds only 64 KiB, and Docker stops reading a container's while its log server is down. Lines
then wait in memory, and are dropped and counted when too many do. Audit entries are never dropped
for lack of room; audit.py limits them by refusing the changes that would add more.
"""

from __future__ import annotations

import io
import logging
import os
import select
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from logging.handlers import QueueHandler, QueueListener
from queue import SimpleQueue
from typing import Any, NamedTuple

AUDIT = "audit"  # the name of the logger, and a kind of line
LOG = "log"
BYTES_MAX = 4 << 20  # for each kind of line
# Errors have more room, because the last ones explain an exit.
_BYTES_MAX_WITH_ERRORS = BYTES_MAX + (1 << 20)
# At exit, a process waits this long for each line, and for all of them.
_EXIT_LINE_S = 1.0
_EXIT_S_MAX = 4.0
_REPORT_INTERVAL_S = 10.0


class _Line(NamedTuple):
    data: bytes
    kind: str
    if_failed: Callable[[OSError], None] | None


class LogBuffer(QueueHandler):
    """Formats records in the caller's thread, and passes them to `write` in a thread of its own.

    `write` may block, and raises OSError if the line is lost. `dropped` counts the lost lines by
    their kind. The writing thread never takes the handler's lock, which `flush` holds at exit.
    """

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._queue: SimpleQueue[Any] = SimpleQueue()  # A signal handler may add to this type.
        super().__init__(self._queue)
        self._write = write
        # These change under the handler's lock.
        self._added_bytes = {LOG: 0, AUDIT: 0}
        self._overflowed = 0
        # Only the writing thread changes these.
        self._done_bytes = {LOG: 0, AUDIT: 0}
        self._failed = {LOG: 0, AUDIT: 0}
        self._reported = {LOG: 0, AUDIT: 0}
        self._reported_at = time.monotonic()  # when all drops were last known to be reported
        self._writing_since: float | None = None
        self._listener = _Listener(self._queue, self._take)
        self._listener.start()

    @property
    def dropped(self) -> dict[str, int]:
        return {LOG: self._overflowed + self._failed[LOG], AUDIT: self._failed[AUDIT]}

    @property
    def blocked_s(self) -> float:
        """The age of the write that is under way, or 0."""
        since = self._writing_since
        return 0.0 if since is None else time.monotonic() - since

    def waiting_bytes(self, kind: str) -> int:
        return self._added_bytes[kind] - self._done_bytes[kind]

    def enqueue(self, record: logging.LogRecord) -> None:
        kind = AUDIT if record.name == AUDIT else LOG
        self.add(f"{record.msg}\n", kind, is_error=record.levelno >= logging.ERROR)

    def add(
        self,
        text: str,
        kind: str,
        *,
        is_error: bool = False,
        if_failed: Callable[[OSError], None] | None = None,
    ) -> None:
        """Buffers text that needs no formatting. If it cannot be written, the writing thread calls
        `if_failed` instead of counting it as dropped."""
        data = text.encode(errors="backslashreplace")
        bytes_max = _BYTES_MAX_WITH_ERRORS if is_error else BYTES_MAX
        assert self.lock is not None
        with self.lock:
            if kind == LOG and self.waiting_bytes(LOG) >= bytes_max:
                self._overflowed += 1
                return
            self._added_bytes[kind] += len(data)
            self._queue.put(_Line(data, kind, if_failed))

    def written(self) -> Future[None]:
        """Returns a future that ends when the lines so far have left the buffer."""
        future: Future[None] = Future()
        self._queue.put(future)
        return future

    def flush(self) -> None:
        """Blocks while the buffer drains, but gives up on a stalled reader. The logging module
        calls this at exit."""
        gives_up_at = time.monotonic() + _EXIT_S_MAX
        while self._done_bytes != self._added_bytes and time.monotonic() < gives_up_at:
            before = dict(self._done_bytes)
            wait([self.written()], timeout=_EXIT_LINE_S)
            if self._done_bytes == before:
                return

    def finish(self, then: Callable[[], None]) -> None:
        """Has the writing thread call `then` after the last line, and end. It does not block."""
        self.written().add_done_callback(lambda _: then())
        self._listener.enqueue_sentinel()

    def _take(self, item: _Line | Future[None]) -> None:
        if isinstance(item, _Line):
            self._write_line(item)
        elif item.set_running_or_notify_cancel():
            item.set_result(None)

    def _write_line(self, line: _Line) -> None:
        self._writing_since = time.monotonic()
        try:
            self._write(line.data)
        except OSError as error:
            if line.if_failed is None:
                self._failed[line.kind] += 1
            else:
                line.if_failed(error)
        else:
            if self._is_report_due(line):
                self._report_drops()
        self._writing_since = None
        self._done_bytes[line.kind] += len(line.data)

    def _is_report_due(self, current: _Line) -> bool:
        """A report follows the last waiting line, where the gap is, unless that takes long."""
        if self.dropped == self._reported:
            self._reported_at = time.monotonic()
            return False
        is_last = self.waiting_bytes(LOG) + self.waiting_bytes(AUDIT) == len(current.data)
        return is_last or time.monotonic() - self._reported_at >= _REPORT_INTERVAL_S

    def _report_drops(self) -> None:
        dropped = self.dropped
        counts = tuple(dropped[kind] - self._reported[kind] for kind in (LOG, AUDIT))
        text = "%d log lines and %d audit entries were dropped, because the log took no output"
        record = logging.LogRecord(__name__, logging.WARNING, "", 0, text, counts, None)
        with suppress(OSError):
            self._write(f"{self.format(record)}\n".encode())
            self._reported = dropped
            self._reported_at = time.monotonic()


class _Listener(QueueListener):
    """Calls a function instead of handlers, for whose locks the process would wait at exit."""

    def __init__(self, queue: SimpleQueue[Any], take: Callable[[Any], None]) -> None:
        super().__init__(queue)
        self._take = take

    def handle(self, record: logging.LogRecord) -> None:
        self._take(record)


class BufferedText(io.TextIOBase):
    """Replaces `sys.stderr`, to which Python writes warnings and uncaught exceptions."""

    def __init__(self, buffer: LogBuffer) -> None:
        self._buffer = buffer
        self._unfinished = ""  # The start of a line, which no other line may interrupt.

    def write(self, text: str, /) -> int:
        lines, newline, self._unfinished = (self._unfinished + text).rpartition("\n")
        if newline:
            self._buffer.add(lines + newline, LOG, is_error=True)
        return len(text)


def process_buffer() -> LogBuffer | None:
    """Returns the buffer of this process's log. A simulated node has none."""
    return next((one for one in logging.getLogger().handlers if isinstance(one, LogBuffer)), None)


def write_all(descriptor: int, data: bytes) -> None:
    """Blocks until all is written. Raises OSError.

    A file object has a lock, and Python aborts at exit if a blocked thread holds that of a stream.
    """
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:  # Any process that shares a pipe can make it non-blocking.
            select.select([], [descriptor], [])
