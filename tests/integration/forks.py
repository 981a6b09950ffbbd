"""Starts nodes and commands by forking a server that has already imported the broker.

Imports are most of the cost of a short-lived process. A forked one runs the same code from
`__main__` on, and is a child of the test process, with its own streams, environment and signals.
Tests of loading itself, such as those of early signals and installation, start an interpreter.

A folder opts in by importing the fixture `forked_nodes` into its conftest.py.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO, Any

import pytest

from node.local_node import LocalNode

_PROGRAM = Path(__file__).with_name("fork_server.py")
_PR_SET_CHILD_SUBREAPER = 36
# An interpreter reads these variables when it starts, so each set of values has its own server.
_STARTUP_VARIABLES = ("PYTHON", "LD_", "FAKETIME_", "LANG", "LC_", "TZ")
_lock = threading.Lock()


class ForkedProcess:
    """Offers the part of subprocess.Popen that LocalNode uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        return self._reap(os.WNOHANG)

    def wait(self) -> int | None:
        return self._reap(0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def _reap(self, options: int) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, options)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode


class _ForkServer:
    """Runs fork_server.py, which ends when this process closes the connection or dies."""

    def __init__(self, cwd: str, variables: frozenset[tuple[str, str]]) -> None:
        self._connection, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        others = {k: v for k, v in os.environ.items() if not k.startswith(_STARTUP_VARIABLES)}
        # With -c, the module search path begins as it does with -m.
        program = f"import runpy; runpy.run_path({str(_PROGRAM)!r}, run_name='__main__')"
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", program, str(theirs.fileno())],
                cwd=cwd,
                env=others | dict(variables),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )

    def fork(self, request: bytes, streams: Sequence[int]) -> ForkedProcess:
        prctl = ctypes.CDLL(None).prctl
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))  # to adopt the new process
        try:
            socket.send_fds(self._connection, [request], streams)
            pid = self._connection.recv(32)
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))
        assert pid, f"the fork server ended with code {self._process.wait()}"
        return ForkedProcess(int(pid))


_server_for = cache(_ForkServer)


def fork_python(
    arguments: Sequence[str], environment: Mapping[str, str], *streams: IO[Any]
) -> ForkedProcess:
    """Starts `python -m MODULE ...` or `python FILE ...` with three standard streams."""
    variables = frozenset(
        one for one in environment.items() if one[0].startswith(_STARTUP_VARIABLES)
    )
    request = json.dumps([arguments, dict(environment)]).encode()
    with _lock:
        server = _server_for(os.getcwd(), variables)
        return server.fork(request, [stream.fileno() for stream in streams])


async def run_python(
    arguments: Sequence[str], environment: Mapping[str, str], given: bytes, *, timeout_s: float
) -> subprocess.CompletedProcess[str]:
    """Runs a forked process to its end, with `given` in a pipe as its standard input."""
    reading_end, writing_end = os.pipe()
    with tempfile.TemporaryFile("a+b") as out, tempfile.TemporaryFile("a+b") as err:
        with open(reading_end, "rb") as stdin:
            process = fork_python(arguments, environment, stdin, out, err)

        def communicate() -> None:
            with suppress(BrokenPipeError), open(writing_end, "wb") as pipe:
                pipe.write(given)
            with suppress(ChildProcessError):  # After a timeout, the caller reaps the process.
                os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)

        try:
            async with asyncio.timeout(timeout_s):
                await asyncio.to_thread(communicate)
        finally:
            process.send_signal(signal.SIGKILL)
            code = process.wait()
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(
            arguments, code, out.read().decode(), err.read().decode()
        )


@pytest.fixture(scope="session", autouse=True)
def forked_nodes() -> Iterator[None]:
    """Makes every LocalNode a forked process, unless a test has wrapped its command line."""
    spawn = LocalNode._spawn

    def fork(node: LocalNode, environment: Mapping[str, str], log: IO[bytes]) -> Any:
        program, option, *arguments = node.command_line()
        if (program, option) != (sys.executable, "-P"):
            return spawn(node, environment, log)
        with open(os.devnull, "rb") as stdin:
            return fork_python(arguments, environment, stdin, log, log)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalNode, "_spawn", fork)
        yield
