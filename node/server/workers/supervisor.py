"""Runs the workers of one node: starts them, restarts them, retires them and stops them.

A worker is a process that is a cluster member of its own, with its own data directory. Worker 0
represents the node, and reports the *roster*: which of the node's workers the catalog lists as
members, and which it has removed.

The supervisor stores nothing and is no member of the cluster. It acts on the directories that it
finds and on the roster, so it can be killed at any moment.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable

from prometheus_client.core import Metric

from cluster.tasks import TaskGroup
from node.base import startup
from node.base.background.timing import every
from node.base.config import PROTOCOLS, ConfigError, NodeConfig
from node.base.config.open_ports import metrics_need_login
from node.protocols.connection.descriptors import raise_open_files_limit
from node.protocols.http.monitoring import MonitoringPort
from node.server.old_peers import refuse_old_peers
from node.server.tls_setup import load_tls
from node.server.workers import claimed_space, directories, ports
from node.server.workers.channel import NodeReadiness, Roster
from node.server.workers.metrics import NodePages, combine, cumulative
from node.server.workers.process import HUNG_AFTER_TICKS, TICK_S, Slot, WorkerProcess, reap_orphans
from node.store.storage.folder import lock_folder, read_identity
from node.store.storage.set_aside import find_set_aside

logger = logging.getLogger(__name__)


# All workers listen on these ports together. Kafka's clients need a separate port for each.
_SHARED_PORTS = (
    "listen",
    "http_listen",
    *(f"{name}_listen" for name in PROTOCOLS if name != "kafka"),
)
# A removed worker can learn of its removal before worker 0 does.
_REMOVAL_CONFIRMED_WITHIN_S = 10.0


async def supervise(config: NodeConfig) -> int:
    """Serves until a signal or a fatal error, and returns the exit code. Raises StartupError."""
    if sys.platform != "linux":
        raise startup.BadWorkers(
            "workers: several workers need Linux; use workers=1, or a container"
        )
    raise_open_files_limit()
    await refuse_old_peers(config)
    async with contextlib.AsyncExitStack() as resources:
        lock = lock_folder(config.data_dir)
        resources.callback(os.close, lock)
        space = claimed_space.create()
        resources.callback(os.close, space)
        return await Supervisor(config, lock, space).run(resources)


class Supervisor:
    """Runs one task for each worker's Slot, and calls `_reconcile` whenever a status changes.

    A worker beyond the configured number is *retiring*: it runs until its replicas have moved and
    the cluster has removed it. Its directory is then deleted.
    """

    def __init__(self, config: NodeConfig, lock: int, space: int) -> None:
        self._config = config
        self._lock = lock  # The descriptor that locks the data directory. Workers inherit it.
        self._space = space  # See claimed_space.py.
        self._tls_identity = b""  # See TlsTerminator.temporary_identity.
        self._slots: dict[int, Slot] = {}  # by worker number
        self._tasks = TaskGroup("supervisor", on_failure=self._task_failed)
        self._worker_tasks = TaskGroup("workers", on_failure=self._task_failed)
        self._changed = asyncio.Event()  # This is replaced whenever it has been set.
        self._ended_counters: list[Metric] = []  # The totals of processes that have ended.
        self._error: startup.StartupError | None = None  # `run` raises this in the end.
        self._is_stopping = False  # Once it is set, no worker is restarted.
        self._is_signalled = False  # Once it is set, another signal kills the workers.
        self._is_ready = False  # The readiness of the whole node.

    async def run(self, resources: contextlib.AsyncExitStack) -> int:
        config = self._config
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal)
        try:
            await self._open_ports(resources)
            await self._on_disk(lambda: directories.finish_deletions(config.data_dir))
            logger.info("this node runs %d workers", config.workers)
            for worker in {*range(config.workers), *directories.stored_workers(config.data_dir)}:
                self._add(worker)
            self._tasks.start(self._watch(), name="watch")
            await self._worker_tasks.join()
        finally:
            await self._worker_tasks.cancel_and_wait()
            await self._tasks.cancel_and_wait()
        if self._error is not None:
            raise self._error
        return startup.EXIT_OK

    # --- ports -----------------------------------------------------------------------------------

    async def _open_ports(self, resources: contextlib.AsyncExitStack) -> None:
        config = self._config
        tls = load_tls(config)
        if tls is not None:
            self._tls_identity = tls.temporary_identity
            self._tasks.start(tls.watch_files(), name="TLS files")
        pages = NodePages(self._slots, lambda: self._is_ready, lambda: self._ended_counters)
        accept_tls = None if tls is None else tls.accept_http
        check_scraper = pages.check_scraper if metrics_need_login(config) else None
        monitoring = MonitoringPort(pages.page, accept_tls, check_scraper)
        resources.push_async_callback(monitoring.close)
        await _bind(config, "metrics_listen", monitoring.start)
        peer_port = ports.PeerPort(self._deliver_peer, self._tasks)
        for listener in await _bind(config, "peer_listen", peer_port.listen) or ():
            resources.enter_context(listener)
        # The workers bind the remaining ports. Reserving them keeps other programs off meanwhile.
        reserved = [(config, setting) for setting in _SHARED_PORTS]
        # gRPC sets SO_REUSEPORT on all ports of a server or on none.
        reserved += [(config.for_worker(k), "worker_listen") for k in range(config.workers)]
        for owner, setting in reserved:
            for holder in await _bind(owner, setting, ports.reserve) or ():
                resources.enter_context(holder)

    def _deliver_peer(self, worker: int, connection: socket.socket) -> None:
        slot = self._slots.get(worker)
        if slot is not None and slot.process is not None:
            slot.process.pass_peer(connection)

    # --- the life of one worker ------------------------------------------------------------------

    def _add(self, worker: int) -> None:
        try:
            config = self._config.for_worker(worker)
        except ConfigError as error:
            self._stop(startup.BadWorkers(f"worker {worker}: {error}"))
            return
        slot = self._slots[worker] = Slot(config, is_retiring=worker >= self._config.workers)
        if slot.is_retiring:
            logger.info("worker %d retires; it runs until its replicas have moved", worker)
        self._worker_tasks.start(self._keep_running(slot), name=f"worker {worker}")

    async def _keep_running(self, slot: Slot) -> None:
        """Runs a worker again and again, until the node stops or the worker has retired."""
        worker = slot.config.worker
        loop = asyncio.get_running_loop()
        while not self._is_stopping:
            started_at = loop.time()
            failure = await self._run_once(slot)
            if worker != 0 and isinstance(failure, startup.WrongDataFolder):
                # The worker may have been removed. Give worker 0 the time to confirm that.
                await self._until(lambda: self._roster is not None)
                await self._until(lambda: self._has_left(slot), _REMOVAL_CONFIRMED_WITHIN_S)
            is_fatal = failure.exit_code != startup.EXIT_FAILED  # A restart would not help.
            if self._has_left(slot):
                await self._dispose(slot)
                if slot.is_retiring:  # Any other worker starts again, with an empty directory.
                    del self._slots[worker]
                    return
            elif self._is_stopping or is_fatal:
                self._stop(failure)
                return
            else:
                delay_s = slot.next_backoff_s(loop.time() - started_at)
                logger.error("%s; it restarts in %.1f s", failure, delay_s)
                await self._until(lambda: False, delay_s)  # Sleeps, unless the node stops.

    async def _run_once(self, slot: Slot) -> startup.StartupError:
        """Returns why the process ended."""
        try:
            process = WorkerProcess(
                slot.config,
                is_retiring=slot.is_retiring,
                lock=self._lock,
                space=self._space,
                tls_identity=self._tls_identity,
            )
        except OSError as error:
            return startup.StartupError(f"worker {slot.config.worker} got no process: {error}")
        logger.info("worker %d is process %d", slot.config.worker, process.pid)
        slot.process = process
        code = await process.run(self._reconcile)
        slot.process = None
        claimed_space.totals_of(self._space, slot.config.worker).clear()
        self._ended_counters = combine((*self._ended_counters, *cumulative(process.families)))
        self._reconcile()
        if process.failure is not None:
            return type(process.failure)(f"worker {slot.config.worker}: {process.failure}")
        # These two signals end a process that is still importing, and has opened nothing.
        if code in (startup.EXIT_OK, -signal.SIGTERM, -signal.SIGINT):
            return _Stopped(f"worker {slot.config.worker} was asked to stop")
        how = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
        return startup.StartupError(f"worker {slot.config.worker} {how}")

    def _has_left(self, slot: Slot) -> bool:
        """Returns whether the worker's data is of no more use to the cluster of worker 0.

        Stops the node if that data belongs to an unknown cluster.
        """
        worker = slot.config.worker
        roster = self._roster
        if worker == 0 or roster is None:
            return False
        try:
            identity = read_identity(slot.config.data_dir)
        except startup.StartupError, OSError:
            return False  # The worker reports this itself.
        if identity is None:
            return False
        if identity.cluster_id in (None, roster.cluster_id):
            return identity.incarnation in roster.removed.get(worker, ())
        if find_set_aside(self._config.data_dir, identity.cluster_id) is not None:
            return True  # Worker 0 has abandoned a cluster that it had founded by mistake.
        problem = f"{slot.config.data_dir} belongs to another cluster than {self._config.data_dir}"
        self._stop(startup.WrongDataFolder(f"{problem}; restore the data directory as a whole"))
        return False

    async def _dispose(self, slot: Slot) -> None:
        """Deletes a removed worker's data, or sets it aside if it is of an abandoned cluster."""
        worker = slot.config.worker
        directory = slot.config.data_dir
        identity = read_identity(directory)
        roster = self._roster
        assert identity is not None
        assert roster is not None
        if identity.cluster_id in (None, roster.cluster_id):
            await self._on_disk(lambda: directories.delete(directory))
            logger.info("worker %d has left the cluster, and %s was deleted", worker, directory)
        elif aside := find_set_aside(self._config.data_dir, identity.cluster_id):
            await self._on_disk(lambda: directories.move(directory, aside / f"worker-{worker}"))
            logger.warning("the data of worker %d was set aside in %s", worker, aside)

    async def _on_disk(self, change: Callable[[], None]) -> None:
        try:
            await asyncio.to_thread(change)
        except OSError as error:
            text = f"cannot delete a worker's data in {self._config.data_dir}: {error}"
            raise startup.DataFolderUnusable(text) from error

    # --- the node as a whole ---------------------------------------------------------------------

    @property
    def _roster(self) -> Roster | None:
        process = self._slots[0].process
        return None if process is None else process.status.roster

    def _reconcile(self) -> None:
        """Acts on the latest reports of the workers."""
        roster = self._roster
        if roster is not None and not self._is_stopping:
            self._follow(roster)
        self._release_workers(roster)
        self._update_readiness()
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()  # This wakes the callers of `_until`.

    def _release_workers(self, roster: Roster | None) -> None:
        """Lets started processes begin their work, which they wait to be assigned."""
        for worker, slot in self._slots.items():
            if slot.process is None:
                continue
            # A new worker must wait until worker 0 is a member.
            if worker == 0 or roster is not None or slot.config.data_dir.exists():
                slot.process.assign()

    def _update_readiness(self) -> None:
        """Decides whether the node is ready, and tells all workers."""
        needed = (slot for slot in self._slots.values() if not slot.is_retiring)
        self._is_ready = not self._is_stopping and all(slot.is_ready for slot in needed)
        for process in self._processes():
            process.send(NodeReadiness(self._is_ready))

    def _follow(self, roster: Roster) -> None:
        """Starts the workers that the catalog lists, and stops those that have left."""
        # A member whose directory was lost has to rejoin empty before it can retire.
        for worker in roster.members - self._slots.keys():
            self._add(worker)
        for slot in self._slots.values():
            if slot.process is not None and self._has_left(slot):
                slot.process.signal(signal.SIGTERM)

    async def _watch(self) -> None:
        """Kills the workers that have stopped reporting, so that they are restarted."""
        async for _ in every(TICK_S):
            reap_orphans({process.pid for process in self._processes()})
            for worker, slot in self._slots.items():
                process = slot.process
                if process is not None and process.silent_ticks is not None:
                    process.silent_ticks += 1
                    if process.silent_ticks == HUNG_AFTER_TICKS:
                        logger.error("worker %d has stopped responding and is killed", worker)
                        process.signal(signal.SIGKILL)
            self._reconcile()

    async def _until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> None:
        """Waits until the condition holds, the node stops or the time is up."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (self._is_stopping or condition()):
                    await self._changed.wait()

    def _processes(self) -> list[WorkerProcess]:
        return [slot.process for slot in self._slots.values() if slot.process is not None]

    def _on_signal(self) -> None:
        if self._is_signalled:
            self._stop(startup.StartupError("stopped at once by a second signal"))
            for process in self._processes():
                process.signal(signal.SIGKILL)
        self._is_signalled = True
        self._stop(None)

    def _stop(self, error: startup.StartupError | None) -> None:
        """Asks all workers to stop gracefully. The first error becomes the node's exit code."""
        if not isinstance(error, _Stopped):
            self._error = self._error or error
        if not self._is_stopping:
            self._is_stopping = True
            logger.info("stopping all workers: %s", error or "asked to")
            for process in self._processes():
                process.signal(signal.SIGTERM)
            self._reconcile()

    def _task_failed(self, name: str, error: BaseException) -> None:
        if not isinstance(error, startup.StartupError):
            logger.critical("task %s failed: %r", name, error, exc_info=error)
            error = startup.StartupError(f"stopped after a failure: {error!r}")
        self._stop(error)


async def _bind[T](
    config: NodeConfig, setting: str, bind: Callable[[str], Awaitable[T]]
) -> T | None:
    """Calls `bind` with the setting's endpoint, if it has one. Raises StartupError."""
    endpoint = getattr(config, setting)
    with startup.listening(setting, endpoint):
        return await bind(endpoint) if endpoint else None


class _Stopped(startup.StartupError):
    """Marks a worker that ended gracefully. It is started again unless the node is stopping."""
