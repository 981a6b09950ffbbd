"""Wraps the system calls that a build of Python, a C library, a kernel or a sandbox may lack.

Each function works without its call, or reports that it had no result.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import fcntl
import os
import signal
import struct
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

_LIBC = ctypes.CDLL(None)
_MISSING = AttributeError, OSError  # Python lacks the function, or the system refuses it.
_UNSUPPORTED = errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM
_EXIT_POLL_S = 0.02
_CHUNK_BYTES = 1 << 20
_PR_SET_PDEATHSIG = 1
_MADV_COLLAPSE = 25  # Linux 6.1
_SYNC_FILE_RANGE_WRITE = 2  # It neither waits for the disk nor consumes an error.
_SIOCOUTQNSD = 0x894B
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")  # the mask and the birth time of `struct statx`


def _call_libc(name: str, *arguments: object) -> bool:
    """Returns whether the function exists and has returned 0."""
    function = getattr(_LIBC, name, None)
    return function is not None and bool(function(*arguments) == 0)


def birth_time_ns(path: Path) -> int:
    """Returns when a file was created, or 0 if that is unknown."""
    result = ctypes.create_string_buffer(_STATX.size)
    if not _call_libc("statx", _AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result):
        return 0
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0


@contextmanager
def on_exit(process: subprocess.Popen[bytes], callback: Callable[[], object]) -> Iterator[None]:
    """Calls back on the event loop if the child process has ended, or ends within the block."""
    loop = asyncio.get_running_loop()
    descriptor: int | None = None
    timer: asyncio.Handle

    def check() -> None:
        nonlocal timer
        if process.poll() is not None:
            callback()
        elif descriptor is None:  # uvloop reserves SIGCHLD.
            timer = loop.call_later(_EXIT_POLL_S, check)

    with suppress(*_MISSING):
        descriptor = os.pidfd_open(process.pid)
    timer = loop.call_soon(check)
    try:
        if descriptor is not None:
            loop.add_reader(descriptor, check)
        yield
    finally:
        timer.cancel()
        if descriptor is not None:
            loop.remove_reader(descriptor)
            os.close(descriptor)


async def exit_code(process: subprocess.Popen[bytes]) -> int:
    """Waits for a child process to end."""
    ended = asyncio.Event()
    with on_exit(process, ended.set):
        await ended.wait()
    return process.wait()


def kill_at_parent_exit() -> None:
    """Without the call, this process outlives a parent that is killed."""
    _call_libc("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL)


@contextmanager
def private_file() -> Iterator[tuple[IO[bytes], str]]:
    """Yields an unbuffered file and its path. It is on no disk if the system allows that, and
    otherwise only its owner can read it."""
    descriptor = None
    if os.path.isdir("/proc/self/fd"):
        with suppress(*_MISSING):
            descriptor = os.memfd_create("private")
    if descriptor is None:
        with tempfile.NamedTemporaryFile(buffering=0) as named:
            yield named, named.name
    else:
        with open(descriptor, "w+b", buffering=0) as file:
            yield file, f"/proc/self/fd/{descriptor}"


def allocate(file: int, size: int) -> None:
    """Makes an empty file occupy this much of its disk. Raises OSError if there is no room."""
    try:
        os.posix_fallocate(file, 0, size)
    except _MISSING as error:
        if isinstance(error, OSError) and error.errno not in _UNSUPPORTED:
            raise
        while size > 0:  # A file system could compress zeros.
            size -= os.write(file, os.urandom(min(size, _CHUNK_BYTES)))


def allowed_cpus() -> int:
    """Returns the number of processors on which this process may run."""
    try:
        return len(os.sched_getaffinity(0))
    except _MISSING:
        return 1


def has_default_scheduling() -> bool:
    """Also returns False if the scheduling policy cannot be read."""
    try:
        return os.sched_getscheduler(0) == os.SCHED_OTHER
    except _MISSING:
        return False


def start_writeback(file: int, offset: int, size: int) -> None:
    span = ctypes.c_int64(offset), ctypes.c_int64(size)
    _call_libc("sync_file_range", file, *span, _SYNC_FILE_RANGE_WRITE)


def collapse_to_huge_pages(address: int, size: int) -> None:
    _call_libc("madvise", ctypes.c_void_p(address), ctypes.c_size_t(size), _MADV_COLLAPSE)


def resident_bytes() -> int:
    """Returns the resident memory of this process, or 0 if that is unknown."""
    try:
        pages = Path("/proc/self/statm").read_bytes().split()[1]
    except OSError:
        return 0
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def unsent_bytes(socket: int) -> int:
    """Returns how much of a TCP socket's output waits in the kernel, or 0 if that is unknown."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(socket, _SIOCOUTQNSD, bytes(4)))[0])
    except (OSError, ValueError):  # The descriptor of a closed socket is negative.
        return 0


def raise_heap_thresholds(size: int) -> None:
    """Makes glibc take blocks of up to this size from the heap, and keep twice as much free there.

    It adapts both thresholds to the largest block that was freed. `mallopt` would end that, and
    override the operator's tunables.
    """
    bytes(size)


def trim_heap() -> None:
    _call_libc("malloc_trim", ctypes.c_size_t(0))
