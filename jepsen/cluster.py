"""The cluster under test: real node processes, each on a host of its own.

A node is installed and started as users do it. What is done to it comes from outside: signals, its
network, its folder and its environment.
"""

from __future__ import annotations

import asyncio
import copy
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import quorumq
from jepsen import processes
from jepsen.access import PLAINTEXT
from jepsen.disk import FaultyDisk
from jepsen.hosts import Hosts, address_of
from jepsen.metrics import http_get

READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 30.0
_LOOK_S = 0.05
_LAST_LINES = 15
_KAFKA_PORT = 9092
_WORKER_PORT = 9420
_WORKER_RESTART = re.compile(r"worker \d+(?! was killed by signal 9;)[ :].*?(?=; it restarts in )")
_PORTS = {"listen": 9400, "peer_listen": 9500, "metrics_listen": 9600}
_CLONE_PORT_OFFSET = 1000


class NodeFailed(Exception):
    """A node did not do what it has to do. This is a finding, not trouble of the run."""


class TestedNode:
    """Defined by its settings, then started and ended any number of times. Until its first start
    `data_dir` can be made a mount, and `environment` and `settings` can be added to."""

    def __init__(self, hosts: Hosts, node_id: int, *, program: Path, folder: Path) -> None:
        self.node_id = node_id
        self.data_dir = folder / "data" / str(node_id)
        self.log_path = folder / f"node-{node_id}.log"
        self.environment: dict[str, str] = {}
        self.libraries: set[Path] = set()  # to preload, besides those in `environment`
        self.settings: dict[str, object] = {
            name: f"{address_of(node_id)}:{port}" for name, port in _PORTS.items()
        }
        self.settings["auth_mode"] = "disabled"  # See jepsen/security.py.
        self.expected_exits = frozenset({0})  # and what a fault may make of it
        self.is_wanted = False  # whether it should run: nobody has killed or stopped it
        self.disk: FaultyDisk | None = None  # mounted on `data_dir` for the faults of disks
        self._hosts = hosts
        self._program = program
        self._process: subprocess.Popen[bytes] | None = None
        self.data_dir.mkdir(parents=True, exist_ok=True)

    @property
    def endpoint(self) -> str:
        return str(self.settings["listen"])

    @property
    def metrics_endpoint(self) -> str:
        return str(self.settings["metrics_listen"])

    @property
    def workers(self) -> int:
        return int(str(self.settings.get("workers", 1)))

    def endpoint_of(self, worker: int) -> str:
        """Returns a client address that only this worker serves."""
        if self.workers == 1:
            return self.endpoint
        return f"{address_of(self.node_id)}:{_WORKER_PORT + worker}"

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        return None if self._process is None else self._process.poll()

    @property
    def pid(self) -> int:
        assert self._process is not None, f"node {self.node_id} was never started"
        return self._process.pid

    def start(self) -> None:
        """Returns at once."""
        assert not self.is_running, f"node {self.node_id} runs already"
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in self.settings.items()]
        own = (f"--node-id={self.node_id}", f"--data-dir={self.data_dir}")
        libraries = [*self.environment.get("LD_PRELOAD", "").split(), *sorted(self.libraries)]
        environment = self.environment | {"LD_PRELOAD": " ".join(map(str, libraries))}
        variables = [f"{name}={value}" for name, value in environment.items()]
        command = self._hosts.command(
            self.node_id, "env", *variables, self._program, "serve", *own, *flags
        )
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the run, which then ends its nodes
            )
        self.is_wanted = True

    def kill(self) -> None:
        """SIGKILL, if it runs; returns when the process and its workers are gone."""
        self.is_wanted = False
        if self._process is not None:
            self.signal_all(signal.SIGKILL)
            if self.disk is not None and self.is_running:
                self.disk.hang(None)  # The process cannot end while it waits for its disk.
            self._process.wait()
            if self.workers > 1:
                processes.wait_until_ended(self.pid)

    def kill_worker(self, worker: int) -> bool:
        """Sends SIGKILL to one worker. Returns whether it was running."""
        pid = processes.worker_pids(self.pid).get(worker) if self.is_running else None
        if pid is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                return True
        return False

    def signal_all(self, number: signal.Signals) -> None:
        """Signals the node and all of its workers at once, if it runs."""
        if self.is_running:
            os.killpg(self.pid, number)

    def worker_crashes(self) -> list[str]:
        """Returns why the supervisor restarted workers, except for those that got SIGKILL."""
        return _WORKER_RESTART.findall(self.log_path.read_text(errors="replace"))

    def pause(self) -> None:
        """SIGSTOP."""
        self.signal_all(signal.SIGSTOP)

    def resume(self) -> None:
        """SIGCONT."""
        self.signal_all(signal.SIGCONT)

    async def stop(self) -> None:
        """SIGTERM, and the graceful end."""
        self.is_wanted = False
        if not self.is_running:
            return
        assert self._process is not None
        self._process.terminate()
        try:
            await asyncio.to_thread(self._process.wait, STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()
            raise NodeFailed(f"node {self.node_id} did not stop in {STOP_TIMEOUT_S} s") from None
        if self.exit_code not in self.expected_exits:
            raise NodeFailed(f"node {self.node_id} stopped with {self.exit_code}, not 0")

    def wipe(self) -> None:
        """All that it stored is gone; the folder itself stays, for it may be a mount."""
        assert not self.is_running, f"node {self.node_id} runs"
        for path in self.data_dir.iterdir():
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()

    def clone(self) -> TestedNode:
        """Returns a stopped node with a snapshot of the data, on other ports of its host."""
        folder = self.log_path.parent / "clones"
        clone = TestedNode(self._hosts, self.node_id, program=self._program, folder=folder)
        address = address_of(self.node_id)
        clone.settings = {n: value for n, value in self.settings.items() if not _is_address(n)}
        for name, port in _PORTS.items():
            clone.settings[name] = f"{address}:{port + _CLONE_PORT_OFFSET}"
        peers = str(self.settings["peers"])
        own, new = self.settings["peer_listen"], clone.settings["peer_listen"]
        clone.settings["peers"] = peers.replace(f"={own}", f"={new}")
        self.pause()
        try:
            ignored = shutil.ignore_patterns("ballast")
            shutil.copytree(self.data_dir, clone.data_dir, ignore=ignored, dirs_exist_ok=True)
        finally:
            self.resume()
        return clone

    def last_words(self) -> str:
        lines = self.log_path.read_text(errors="replace").splitlines()[-_LAST_LINES:]
        return "\n".join([f"--- {self.log_path}", *lines])


def _is_address(setting: str) -> bool:
    return setting.endswith(("listen", "advertise"))


class TestedCluster:
    """Nodes 1, 2, 3, ... `servers` is for clients."""

    def __init__(
        self, hosts: Hosts, *, program: Path, folder: Path, settings: Mapping[str, object]
    ) -> None:
        self.hosts = hosts
        self._program = program
        self.access = self.root_access = PLAINTEXT  # See jepsen/security.py.
        self.nodes = {
            node_id: TestedNode(hosts, node_id, program=program, folder=folder)
            for node_id in hosts.nodes
        }
        self.sites: list[TestedCluster] = []  # See `divide`.
        self._introduce_peers()
        for node in self.nodes.values():
            node.settings |= settings

    def _introduce_peers(self) -> None:
        peers = ",".join(f"{i}={node.settings['peer_listen']}" for i, node in self.nodes.items())
        for node in self.nodes.values():
            node.settings["peers"] = peers

    def divide(self, count: int) -> list[TestedCluster]:
        """Makes the first `count` nodes one cluster and the rest another, before they start.

        This object continues to start, watch and harm the nodes of both.
        """
        nodes, sites = list(self.nodes.items()), [copy.copy(self), copy.copy(self)]
        for site, own in zip(sites, (nodes[:count], nodes[count:]), strict=True):
            site.nodes = dict(own)
            site._introduce_peers()
        self.sites = sites
        return sites

    @property
    def servers(self) -> str:
        return ",".join(node.endpoint for node in self.nodes.values())

    @property
    def kafka_bootstrap(self) -> str:
        return ",".join(str(node.settings["kafka_listen"]) for node in self.nodes.values())

    def serve_kafka(self) -> None:
        """Gives each node a Kafka listener and a zone of its own, from its next start on."""
        for node_id, node in self.nodes.items():
            node.settings["kafka_listen"] = f"{address_of(node_id)}:{_KAFKA_PORT}"
            node.settings.setdefault("zone", f"zone-{node_id}")

    def use_workers(self, count: int) -> None:
        """Gives each node workers, and each of them a port through which to read its replicas."""
        for node in self.nodes.values():
            node.settings["workers"] = count
            node.settings["worker_listen"] = node.endpoint_of(0)

    async def connect(self) -> quorumq.Client:
        """Connects as the workload's user."""
        return await self.access.connect(self.servers)

    async def connect_as_root(self) -> quorumq.Client:
        return await self.root_access.connect(self.servers)

    async def start(self) -> None:
        for node in self.nodes.values():
            node.start()
        await self.wait_ready(self.nodes)

    async def restart(self, node_ids: Iterable[int]) -> None:
        """Start those that do not run. They become ready when they can."""
        for node_id in node_ids:
            if not self.nodes[node_id].is_running:
                self.nodes[node_id].start()

    async def wait_ready(self, node_ids: Iterable[int]) -> None:
        """Until these nodes say that they follow a controller's leader. Raises NodeFailed."""
        waiting = list(node_ids)
        try:
            async with asyncio.timeout(READY_TIMEOUT_S):
                for node_id in waiting:
                    while True:
                        if await self._is_ready(node_id):
                            break
                        await asyncio.sleep(_LOOK_S)
        except TimeoutError:
            words = "\n".join(self.nodes[node_id].last_words() for node_id in waiting)
            raise NodeFailed(
                f"of nodes {waiting}, not all are ready after {READY_TIMEOUT_S} s\n{words}"
            ) from None

    async def has_caught_up(self, node_id: int) -> bool:
        """Returns whether `/readyz` succeeds."""
        status, _ = await http_get(self.nodes[node_id].metrics_endpoint, "/readyz", self.access)
        return status == 200

    async def health_complaint(self, *flags: str) -> str:
        """Returns what `quorumq cluster health` prints if it fails, or "". It does not log in."""
        command = [str(self._program), "cluster", "health", f"--server={self.servers}", *flags]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        return f"exit code {done.returncode}: {done.stdout}{done.stderr}" if done.returncode else ""

    async def _is_ready(self, node_id: int) -> bool:
        node = self.nodes[node_id]
        if not node.is_running:
            if node.exit_code in node.expected_exits or not node.is_wanted:
                return False  # `watch`, or the fault that ended it, starts it again
            raise NodeFailed(f"node {node_id} ended with {node.exit_code}\n{node.last_words()}")
        status, reason = await http_get(node.metrics_endpoint, "/readyz", self.access)
        # The next fault may well strike while replicas are behind.
        return status == 200 or reason.startswith("catching up")

    async def watch(self, report: Callable[[int, int], None]) -> None:
        """Start again what ended by itself, as a supervisor does, and report node and exit code."""
        while True:
            await asyncio.sleep(_LOOK_S)
            for node_id, node in self.nodes.items():
                code = node.exit_code
                if node.is_wanted and code is not None:
                    report(node_id, code)
                    node.start()

    def close(self) -> None:
        for node in self.nodes.values():
            node.kill()
