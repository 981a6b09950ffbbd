"""Starts and stops the processes of a peer."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from bench.cluster import ClusterFailed

_START_TIMEOUT_S = 600  # A node may have to replay the log of a large backlog.


@dataclass(frozen=True)
class PeerProcess:
    process: subprocess.Popen[bytes]
    log: Path

    async def logged(self, text: str) -> None:
        """Waits for `text` in the output. Raises ClusterFailed on an earlier exit or a timeout."""
        deadline = monotonic() + _START_TIMEOUT_S
        while True:
            has_exited = self.process.poll() is not None
            output = self.log.read_text(errors="replace")
            if text in output:
                return
            if has_exited or monotonic() > deadline:
                raise ClusterFailed(f"{self.log.stem} did not report {text!r}: {output[-2000:]}")
            await asyncio.sleep(0.2)


def cancel_on_termination() -> None:
    """Lets SIGTERM and SIGHUP cancel the current task, which stops the nodes that it started."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)


def unused_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in held]


@contextmanager
def spawned(
    command: Sequence[str], log: Path, environment: Mapping[str, str]
) -> Iterator[PeerProcess]:
    """Runs a command in the log's folder, and kills its process group on exit.

    Only PATH is inherited, so that the user's broker or JVM settings cannot open a listener or
    redirect the process to real data.
    """
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=log.parent,
            env={"PATH": os.environ["PATH"], "HOME": str(log.parent), **environment},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield PeerProcess(process, log)
    finally:
        if process.returncode is None:  # The id of a reaped process may have been reused.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
