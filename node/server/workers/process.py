"""Starts a worker process, follows it to its end, and keeps count of its restarts."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from prometheus_client.core import Metric

from node.base.background.timing import wait_at_most
from node.base.config import NodeConfig
from node.base.startup import StartupError
from node.base.system_calls import ended_child, exit_code
from node.protocols.http.monitoring import Page, Scraper
from node.server.workers import channel
from node.server.workers.parent import CHANNEL_VARIABLE, PARENT_VARIABLE, WORKER_MODULE

_METRICS_TIMEOUT_S = 4.0

TICK_S = 1.0
# Silence is counted in the supervisor's ticks, so that a pause of the whole machine is not silence.
UNREADY_AFTER_TICKS = 5
HUNG_AFTER_TICKS = 60
_BACKOFF_S_MIN = 0.1
_BACKOFF_S_MAX = 10.0
_STABLE_AFTER_S = 30.0


def reap_orphans(worker_pids: Collection[int]) -> None:
    """Collects the ended processes that process 1 of a container inherits, such as the children of
    a killed worker. It leaves a worker's exit code to `WorkerProcess`."""
    with contextlib.suppress(ChildProcessError):
        while pid := ended_child():
            if pid in worker_pids:
                return
            os.waitpid(pid, 0)


class WorkerProcess:
    """Represents one run of a worker. The process starts at once, and `run` must follow.

    It imports the broker, and then opens nothing until `assign` is called.
    """

    def __init__(
        self, config: NodeConfig, *, is_retiring: bool, lock: int, space: int, tls_identity: bytes
    ) -> None:
        """Raises OSError if the process cannot be created."""
        self.status = channel.Status()
        self.failure: StartupError | None = None
        # The supervisor counts this up. It is None until the first report.
        self.silent_ticks: int | None = None
        self.families: Sequence[Metric] = ()  # The latest reported metrics.
        self._channel: channel.Channel | None = None
        self._is_asked = False  # A MetricsRequest is unanswered.
        self._reported = asyncio.Event()  # Set by its answer, or when the process ends.
        self._scraper_numbers = itertools.count()
        self._verdicts: dict[int, asyncio.Future[Page | None]] = {}  # by ScraperRequest.number
        # One socket pair carries messages, and the other the descriptors of peer connections.
        self._end, their_end = socket.socketpair()
        self._peers, their_peers = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._peers.setblocking(False)
        self._assignment: channel.Assignment | None = channel.Assignment(
            config, is_retiring, lock, space, their_peers.fileno(), tls_identity
        )
        with their_end, their_peers:
            self._process = subprocess.Popen(
                # The number is only for people and tools that list processes.
                [sys.executable, "-P", "-m", WORKER_MODULE, str(config.worker)],
                stdin=subprocess.DEVNULL,
                # Each worker holds the lock, so the directory is locked until the last has died.
                pass_fds=(their_end.fileno(), their_peers.fileno(), lock, space),
                env={
                    **os.environ,
                    "PYTHONPATH": os.pathsep.join(sys.path),
                    PARENT_VARIABLE: str(os.getpid()),
                    CHANNEL_VARIABLE: str(their_end.fileno()),
                },
            )
        self.pid = self._process.pid

    async def run(self, on_status: Callable[[], None]) -> int:
        """Returns the exit code, or -N after signal N. If it is cancelled, it kills the process."""
        try:
            self._channel = await channel.Channel.open(self._end)
            on_status()
            while (message := await self._channel.receive()) is not None:
                self._take(message, on_status)
            self.status = channel.Status()
            on_status()
            await exit_code(self._process)
        finally:
            self.signal(signal.SIGKILL)
            self._process.wait()
            self._reported.set()
            self._peers.close()
            (self._channel or self._end).close()
        return self._process.returncode

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def assign(self) -> None:
        """Lets the worker begin. It is idempotent."""
        if self._channel is not None and self._assignment is not None:
            self._channel.send(self._assignment)
            self._assignment = None

    def send(self, message: channel.Message) -> None:
        if self._channel is not None and self._assignment is None:
            self._channel.send(message)

    def pass_peer(self, connection: socket.socket) -> None:
        """Gives the worker a copy of the connection, unless it is not ready or is far behind."""
        if self.status.accepts_peers:
            with contextlib.suppress(OSError):
                socket.send_fds(self._peers, [b"\0"], [connection.fileno()])

    async def refresh_metrics(self) -> None:
        """Updates `families`. A worker that does not answer in time keeps its previous figures."""
        if not self.status.accepts_peers:
            return
        if not self._is_asked:
            self._is_asked = True
            self._reported.clear()
            self.send(channel.MetricsRequest())
        await wait_at_most(_METRICS_TIMEOUT_S, self._reported.wait())

    async def check_scraper(self, scraper: Scraper) -> Page | None:
        """Returns the worker's refusal, if any. A worker that does not answer in time refuses."""
        number = next(self._scraper_numbers)
        verdict = self._verdicts[number] = asyncio.get_running_loop().create_future()
        self.send(channel.ScraperRequest(number, scraper))
        try:
            await asyncio.wait([verdict], timeout=_METRICS_TIMEOUT_S)
        finally:
            del self._verdicts[number]
        return verdict.result() if verdict.done() else channel.CANNOT_CHECK_SCRAPER

    def _take(self, message: channel.Message, on_status: Callable[[], None]) -> None:
        if isinstance(message, channel.Status):
            self.silent_ticks = 0
            if message != self.status:
                self.status = message
                on_status()
        elif isinstance(message, channel.MetricsReport):
            self.families = message.families or self.families
            self._is_asked = False
            self._reported.set()
        elif isinstance(message, channel.ScraperVerdict):
            if verdict := self._verdicts.get(message.number):
                verdict.set_result(message.refusal)
        elif isinstance(message, channel.Failure):
            self.failure = message.error


@dataclass(slots=True)
class Slot:
    """Holds a worker's state across its restarts. `process` is None while it waits to start."""

    config: NodeConfig
    is_retiring: bool
    process: WorkerProcess | None = None
    restarts: int = 0
    _backoff_s: float = 0.0

    @property
    def is_ready(self) -> bool:
        process = self.process
        if process is None or (process.silent_ticks or 0) >= UNREADY_AFTER_TICKS:
            return False
        return process.status.is_ready

    def next_backoff_s(self, ran_for_s: float) -> float:
        """Counts a restart and returns its delay, which doubles while the runs are short."""
        self.restarts += 1
        doubled = 0.0 if ran_for_s >= _STABLE_AFTER_S else 2 * self._backoff_s
        self._backoff_s = min(max(doubled, _BACKOFF_S_MIN), _BACKOFF_S_MAX)
        return self._backoff_s
