"""Wraps the system calls that a build of Python, a C library, a kernel or a sandbox may lack.

Each function works without its call, or reports that it had no result. The exceptions say that they
need Linux, and only a node with several workers calls them.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import fcntl
import os
import secrets
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import termios
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO

_LIBC = ctypes.CDLL(None)
_MISSING = AttributeError, OSError  # Python lacks the function, or the system refuses it.
_UNSUPPORTED = errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM
_EXIT_POLL_S = 0.02
_PARENT_POLL_S = 0.5
_SOCKET_DIRECTORY = "/tmp"  # $TMPDIR can be too long for a socket address.
_SHARED_MEMORY = "/dev/shm"
_CHUNK_BYTES = 1 << 20
_LAST_READ_BYTES = 64 << 10
_HELD_BACK_BYTES_MAX = 4 << 20  # the default limit of a send buffer on Linux
_PR_SET_PDEATHSIG = 1
_MADV_COLLAPSE = 25  # Linux 6.1
_SYNC_FILE_RANGE_WRITE = 2  # It neither waits for the disk nor consumes an error.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_SIOCOUTQNSD = 0x894B
_TCP_RTO_MAX_MS = 44  # Linux 6.15
# Of `struct tcp_info`: the unanswered probes, and the milliseconds since data was last sent, since
# data was last received, and since an acknowledgement was.
_TCP_INFO = struct.Struct("=3xB40xI4xII")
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

    if sys.platform == "linux":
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


def ended_child() -> int | None:
    """Returns the id of a child process that has ended, without collecting it. Needs Linux."""
    if sys.platform != "linux":
        raise NotImplementedError
    ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return ended.si_pid if ended else None


def kill_at_parent_exit(parent_pid: int) -> None:
    """Has the kernel, or else a thread, kill this process when its parent ends."""

    def watch() -> None:
        while os.getppid() == parent_pid:
            time.sleep(_PARENT_POLL_S)
        os.kill(os.getpid(), signal.SIGKILL)

    if not _call_libc("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL):
        threading.Thread(target=watch, name="parent-watch", daemon=True).start()


def memory_file(name: str) -> int:
    """Returns the descriptor of a new, unlinked file. It is on no disk if the system allows it."""
    if sys.platform == "linux":
        with suppress(*_MISSING):
            return os.memfd_create(name)
    directory = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
    with tempfile.TemporaryFile(prefix=name, dir=directory) as file:
        return os.dup(file.fileno())


@contextmanager
def private_file() -> Iterator[tuple[IO[bytes], str]]:
    """Yields an unbuffered file and its path. It is on no disk if the system allows that, and
    otherwise only its owner can read it."""
    if sys.platform == "linux" and os.path.isdir("/proc/self/fd"):
        with open(memory_file("private"), "w+b", buffering=0) as file:
            yield file, f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(buffering=0) as named:
            yield named, named.name


def allocate(file: int, size: int) -> None:
    """Makes an empty file occupy this much of its disk. Raises OSError if there is no room."""
    if sys.platform == "linux":
        try:
            os.posix_fallocate(file, 0, size)
            return
        except _MISSING as error:
            if isinstance(error, OSError) and error.errno not in _UNSUPPORTED:
                raise
    while size > 0:  # A file system could compress zeros.
        size -= os.write(file, os.urandom(min(size, _CHUNK_BYTES)))


def flush_data(file: int) -> None:
    """Writes a file's data to its disk. On macOS, it can remain in the drive's cache."""
    if sys.platform == "linux":
        os.fdatasync(file)
    else:
        os.fsync(file)


def allowed_cpus() -> int:
    """Returns the number of processors on which this process may run, or 1 if that is unknown."""
    if sys.platform == "linux":
        with suppress(*_MISSING):
            return len(os.sched_getaffinity(0))
    return 1


def has_default_scheduling() -> bool:
    """Also returns False if the scheduling policy cannot be read."""
    if sys.platform == "linux":
        with suppress(*_MISSING):
            return os.sched_getscheduler(0) == os.SCHED_OTHER
    return False


def set_batch_scheduling(is_batch: bool) -> None:
    """Switches this process's threads between SCHED_OTHER and SCHED_BATCH, except for those of
    RocksDB, which always use the latter. Needs Linux."""
    if sys.platform != "linux":
        raise NotImplementedError
    old, new = (os.SCHED_OTHER, os.SCHED_BATCH) if is_batch else (os.SCHED_BATCH, os.SCHED_OTHER)
    for thread in map(int, os.listdir("/proc/self/task")):
        with suppress(ProcessLookupError, FileNotFoundError):  # The thread has ended.
            name = Path(f"/proc/self/task/{thread}/comm").read_bytes()
            if os.sched_getscheduler(thread) == old and not name.startswith(b"rocksdb:"):
                os.sched_setscheduler(thread, new, os.sched_param(0))


def start_writeback(file: int, offset: int, size: int) -> None:
    span = ctypes.c_int64(offset), ctypes.c_int64(size)
    _call_libc("sync_file_range", file, *span, _SYNC_FILE_RANGE_WRITE)


@contextmanager
def batch_scheduling() -> Iterator[None]:
    """Gives the threads that start within the block the policy SCHED_BATCH. They keep their share
    of the CPU, but do not preempt another thread when they wake."""
    with ExitStack() as stack:
        if sys.platform == "linux" and has_default_scheduling():  # An operator's choice stays.
            with suppress(*_MISSING):
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield


def collapse_to_huge_pages(address: int, size: int) -> None:
    _call_libc("madvise", ctypes.c_void_p(address), ctypes.c_size_t(size), _MADV_COLLAPSE)


def resident_bytes() -> int:
    """Returns the resident memory of this process, or 0 if that is unknown."""
    try:
        pages = Path("/proc/self/statm").read_bytes().split()[1]
    except OSError:
        return 0
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def unsent_bytes(descriptor: int) -> int:
    """Returns how much of a TCP socket's output waits in the kernel, or 0 if that is unknown."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(descriptor, _SIOCOUTQNSD, bytes(4)))[0])
    except OSError, ValueError:  # The descriptor of a closed socket is negative.
        return 0


def unread_bytes(descriptor: int) -> int:
    """Returns how much of a socket's input waits in the kernel, or 0 if that is unknown."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))[0])
    except OSError, ValueError:
        return 0


def reset_connection(descriptor: int) -> bytes:
    """Resets the connection of a TCP socket, and returns the unread input, which that discards.

    The peer first gets the end of the stream, so only its writes fail. The caller still has to
    close the socket. Except on Linux, the reset waits for that, and later input is lost.
    """
    borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)
    received = bytearray()
    bytes_max = unread_bytes(descriptor) + _HELD_BACK_BYTES_MAX
    with suppress(OSError):  # The peer may have reset the connection itself.
        borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        borrowed.shutdown(socket.SHUT_WR)
    with suppress(OSError):  # Each read makes room for input that the peer has had to hold back.
        while len(received) < bytes_max and (
            data := borrowed.recv(_LAST_READ_BYTES, socket.MSG_DONTWAIT)
        ):
            received += data
    if sys.platform == "linux":  # Connecting to the address family AF_UNSPEC disconnects.
        _LIBC.connect(descriptor, bytes(16), 16)
    borrowed.detach()
    return bytes(received)


def limit_unacknowledged_time(connection: socket.socket, ms: int) -> None:
    """Makes the kernel close a TCP connection whose peer accepts no output for this long."""
    if sys.platform == "linux":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, ms)


def probe_peer(connection: socket.socket, silence_s: int) -> None:
    """Makes the kernel probe the peer of a TCP connection a few times within `silence_s`, and close
    an idle connection if no probe is answered."""
    idle_option = "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE"
    interval_s = max(1, silence_s // 6)
    options = {idle_option: 3 * interval_s, "TCP_KEEPINTVL": interval_s, "TCP_KEEPCNT": 3}
    with suppress(*_MISSING):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in options.items():
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        if sys.platform == "linux":  # Probes of a full window would be up to two minutes apart.
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, 1_000 * interval_s)


def is_peer_silent(descriptor: int, silence_s: float) -> bool:
    """Returns whether the peer of a TCP socket has sent nothing for `silence_s`, although it owes
    an answer to data or to several probes. Returns False if that is unknown."""
    info = ctypes.create_string_buffer(_TCP_INFO.size)
    size = ctypes.byref(ctypes.c_uint(_TCP_INFO.size))
    if sys.platform != "linux":
        return False
    if _LIBC.getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, info, size):
        return False
    probes, sent_ms, received_ms, acknowledged_ms = _TCP_INFO.unpack(info.raw)
    heard_ms = min(received_ms, acknowledged_ms)
    return bool(heard_ms >= 1_000 * silence_s and (probes > 1 or sent_ms < heard_ms))


def count_descriptors() -> int:
    """Returns how many files this process has open. From Linux 6.2 on, that needs no listing."""
    count = os.stat("/proc/self/fd").st_size if sys.platform == "linux" else 0
    return count or len(open_descriptors())


def open_descriptors() -> list[int]:
    """Lists the file descriptors of this process. Some may be closed by the time it returns."""
    directory = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
    return [int(name) for name in os.listdir(directory)]


@contextmanager
def port_lock(port: int) -> Iterator[None]:
    """Holds a lock that has the scope of a loopback TCP port, and leaves the port itself free.

    Raises OSError with EADDRINUSE if the lock is taken.
    """
    if sys.platform == "linux":
        with socket.socket(socket.AF_UNIX) as lock:
            lock.bind(f"\0quorumq-dev-{port}")
            yield
    else:
        with socket.socket(type=socket.SOCK_DGRAM) as lock:
            lock.bind(("127.0.0.1", port))
            yield


def name_unix_socket(connection: socket.socket, name: str) -> str:
    """Binds a client's socket without leaving a file, and returns its address in gRPC's syntax."""
    if sys.platform == "linux":
        connection.bind(f"\0{name}")
        return f"unix-abstract:{name}"
    path = f"{_SOCKET_DIRECTORY}/{name}"
    connection.bind(path)
    os.unlink(path)
    return f"unix:{path}"


@contextmanager
def private_socket(bind: Callable[[str], None], fallback_directory: Path) -> Iterator[str]:
    """Has `bind` create a Unix socket that no other user can reach, and yields a path to it.

    On Linux, the socket's file is deleted at once and stays reachable through a descriptor. A
    killed node thus leaves nothing behind, and a cleaner of temporary files cannot remove it.
    `fallback_directory` is used there if there is no temporary directory. Raises OSError.
    """
    if sys.platform != "linux":
        with tempfile.TemporaryDirectory(prefix="quorumq-", dir=_SOCKET_DIRECTORY) as folder:
            bind(f"{folder}/socket")
            yield f"{folder}/socket"
        return
    with ExitStack() as stack:
        try:
            temporary = tempfile.TemporaryDirectory(prefix="quorumq-")
        except OSError:
            temporary = tempfile.TemporaryDirectory(dir=fallback_directory)
        directory = os.open(stack.enter_context(temporary), os.O_PATH)
        stack.callback(os.close, directory)
        # The directory's own path may exceed the 107 bytes of a socket address.
        path = f"/proc/self/fd/{directory}/{secrets.token_hex(8)}"
        bind(path)
        descriptor = os.open(path, os.O_PATH)
    try:
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def raise_heap_thresholds(size: int) -> None:
    """Makes glibc take blocks of up to this size from the heap, and keep twice as much free there.

    It adapts both thresholds to the largest block that was freed. `mallopt` would end that, and
    override the operator's tunables.
    """
    bytes(size)


def fix_heap_thresholds(size: int) -> None:
    """Like `raise_heap_thresholds`, but glibc returns every larger block when it is freed."""
    _call_libc("mallopt", _M_MMAP_THRESHOLD, size)
    _call_libc("mallopt", _M_TRIM_THRESHOLD, 2 * size)


def trim_heap() -> None:
    _call_libc("malloc_trim", ctypes.c_size_t(0))
