"""One run, from the installation to the verdict."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from itertools import cycle
from pathlib import Path
from random import Random

from jepsen import nemeses, security, storage, variants, watchdog
from jepsen.checkers.faults import has_fired
from jepsen.cluster import NodeFailed, TestedCluster
from jepsen.history import NEMESIS
from jepsen.hosts import CLIENTS, Hosts
from jepsen.installation import REPOSITORY, install
from jepsen.leaders import LeaderLog
from jepsen.nemeses.nemesis import Nemesis, Surroundings
from jepsen.recorder import Recorder
from jepsen.variants import Variant
from jepsen.workloads import workload_class
from jepsen.workloads.workload import WorkloadOptions, together

RUNS = REPOSITORY / "results" / "jepsen"
CALM_S = (0.5, 4.0)  # between two faults of a nemesis
ATTEMPTS_MAX = 3  # for a fault that has not fired
START_S = 120.0
DRAIN_S = 60.0
OVERHEAD_S_MAX = 900.0  # A run may take this long plus twice its period of faults.


@dataclass(frozen=True)
class RunOptions:
    """What is to be run. `settings` are those of `quorumq serve`. The workloads run at the same
    time, each on its own topics, and share the rate equally."""

    workloads: Sequence[str]
    nemeses: Sequence[str]
    seconds: float
    seed: int
    nodes: int = 5
    workers: int = 1  # per node
    settings: Mapping[str, str] = field(default_factory=dict)
    workload_options: WorkloadOptions = field(default_factory=WorkloadOptions)
    in_turn: bool = False  # one fault at a time
    secure: bool = False
    tiered: bool = False
    encrypted: bool = False
    keep_data: bool = False
    variant: Variant | None = None  # a wrong one, instead of quorumq as it is


def run(options: RunOptions, folder: Path) -> None:
    """Leaves in `folder` what jepsen/history.py says. Raises CannotRun when it could not be run as
    asked, and NodeFailed when nodes did not do what they have to; `run.json` says so too."""
    _tell(folder, _about(options))
    environment = install()
    program = environment / "bin" / "quorumq"
    if options.variant is not None:
        program = variants.install(options.variant, environment)
    for name in options.workloads:
        workload_class(name, options.workload_options.client).install()
    with Hosts(options.nodes, folder=folder / "data") as hosts:
        hosts.enter(CLIENTS)
        try:
            asyncio.run(_Run(options, hosts, program, folder).go())
        except BaseException as error:
            reason = _reason(error)
            _tell(folder, {"error": f"{type(reason).__name__}: {reason}"})
            raise reason from None
        finally:
            if not options.keep_data:
                shutil.rmtree(folder / "data", ignore_errors=True)


class _Run:
    def __init__(self, options: RunOptions, hosts: Hosts, program: Path, folder: Path) -> None:
        self._options = options
        self._calm = asyncio.Event()  # no new fault from here on
        self._failures: list[str] = []  # of nodes; what clients can still read tells more
        self._cluster = TestedCluster(
            hosts,
            program=program,
            folder=folder,
            settings=options.settings,
        )
        if options.workers > 1:
            self._cluster.use_workers(options.workers)
        if options.secure:
            security.require_security(self._cluster, program, folder / "data" / "tls")
        if options.tiered:
            storage.use_remote_store(self._cluster, folder / "data" / "remote")
        if options.encrypted:
            storage.encrypt(self._cluster, folder / "data" / "keys")
        _tell(folder, {"began_at_ms": int(time.time() * 1000)})
        self._recorder = Recorder(folder / "history.jsonl")
        self._leaders = LeaderLog(self._cluster, self._recorder, folder / "leaders.jsonl")
        surroundings = Surroundings(self._cluster, self._leaders.leading)
        self._nemeses = [
            nemeses.create(wanted, surroundings, Random(f"{options.seed} {wanted}"))
            for wanted in options.nemeses
        ]
        whole, count = options.workload_options, len(options.workloads)
        self._workloads = [
            workload_class(name, whole.client)(
                self._cluster,
                self._recorder.for_workload(name) if count > 1 else self._recorder,
                Random(f"{options.seed} {name if count > 1 else 'workload'}"),
                replace(whole, rate=whole.rate / count, seconds=options.seconds),
            )
            for name in options.workloads
        ]

    async def go(self) -> None:
        watchdog.limit_process(OVERHEAD_S_MAX + 2 * self._options.seconds)
        try:
            for nemesis in self._nemeses:
                nemesis.prepare()
            await self._cluster.start()
            async with asyncio.TaskGroup() as tasks:
                watching = [
                    tasks.create_task(self._cluster.watch(self._note_end)),
                    tasks.create_task(self._leaders.watch()),
                ]
                await self._load()
                for task in watching:
                    task.cancel()
            for node_id, node in self._cluster.nodes.items():
                self._failures += [f"on node {node_id}, {why}" for why in node.worker_crashes()]
            if self._failures:
                raise NodeFailed("; ".join(self._failures))
        finally:
            self._cluster.close()
            with ExitStack() as closing:
                closing.callback(self._recorder.close)
                closing.callback(self._leaders.close)
                for nemesis in self._nemeses:
                    closing.callback(nemesis.close)
                for workload in self._workloads:
                    closing.callback(workload.close)

    async def _load(self) -> None:
        """The workload, with faults first and without them at the end."""
        if self._options.secure:
            actions = {action for workload in self._workloads for action in workload.actions}
            await security.create_workload_user(self._cluster, sorted(actions))
        if self._options.tiered:
            await storage.tier_all_topics(self._cluster)
        await together(*(workload.set_up() for workload in self._workloads))
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(together(*(workload.run() for workload in self._workloads)))
            try:
                await watchdog.require_progress(self._starts(), within_s=START_S)
                await self._break_things()
                await self._cluster.wait_ready(self._cluster.nodes)
            finally:  # A client library may swallow the cancellation that follows a failure.
                for workload in self._workloads:
                    workload.stop()
            try:
                async with asyncio.timeout(DRAIN_S):
                    await asyncio.shield(running)
            except TimeoutError:
                watchdog.print_tasks()
                raise NodeFailed(
                    f"operations have no answer {DRAIN_S} s after the last fault"
                ) from None
        await together(*(workload.finish() for workload in self._workloads))
        if self._options.tiered:
            await storage.require_remote_records(self._cluster)

    def _starts(self) -> dict[str, Awaitable[None]]:
        named = zip(self._options.workloads, self._workloads, strict=True)
        return {name: workload.wait_until_working() for name, workload in named}

    async def _break_things(self) -> None:
        """Each nemesis takes its own turns, so faults overlap, unless they are to come in turn.
        Returns when all are healed."""
        async with asyncio.TaskGroup() as tasks:
            if self._options.in_turn and self._nemeses:
                tasks.create_task(self._rotate())
            else:
                for nemesis in self._nemeses:
                    tasks.create_task(self._take_turns(nemesis))
            await asyncio.sleep(self._options.seconds)
            self._calm.set()

    async def _take_turns(self, nemesis: Nemesis) -> None:
        try:
            while not await self._is_calm_after(nemesis.random.uniform(*CALM_S)):
                await self._break_and_heal(nemesis)
        except NodeFailed as error:
            self._failures.append(f"after {nemesis.name}: {error}")

    async def _rotate(self) -> None:
        """Lets the cluster recover between faults. Each one occurs, even if that takes longer or
        needs further attempts, as when a slow cluster gives up a change of members."""
        attempts_left = dict.fromkeys(self._nemeses, ATTEMPTS_MAX)
        for nemesis in cycle(self._nemeses):
            is_late = await self._is_calm_after(nemesis.random.uniform(*CALM_S))
            if is_late and not any(attempts_left.values()):
                return
            if is_late and not attempts_left[nemesis]:
                continue
            try:
                if has_fired(await self._break_and_heal(nemesis)):
                    attempts_left[nemesis] = 0
                elif attempts_left[nemesis]:
                    attempts_left[nemesis] -= 1
                await self._cluster.wait_ready(self._cluster.nodes)
            except NodeFailed as error:
                self._failures.append(f"after {nemesis.name}: {error}")
                return

    async def _break_and_heal(self, nemesis: Nemesis) -> object:
        """Returns what the nemesis did."""
        self._recorder.write(NEMESIS, "invoke", nemesis.name, None)
        try:
            done = await nemesis.inject()
            self._recorder.write(NEMESIS, "ok", nemesis.name, done)
            shortest_s, longest_s = nemesis.lasts_s
            await asyncio.sleep(shortest_s)  # A fault that begins late must still take effect.
            await self._is_calm_after(nemesis.random.uniform(0, longest_s - shortest_s))
            return done
        finally:
            self._recorder.write(NEMESIS, "invoke", "heal", nemesis.name)
            await nemesis.heal()
            self._recorder.write(NEMESIS, "ok", "heal", nemesis.name)

    async def _is_calm_after(self, seconds: float) -> bool:
        """Waits so long, or until it is time to end."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._calm.wait()
        return self._calm.is_set()

    def _note_end(self, node_id: int, code: int) -> None:
        """A node ended, and nobody had asked it to. Some faults make it do so."""
        self._recorder.write(NEMESIS, "info", "node-ended", {"node": node_id, "exit_code": code})
        if code not in self._cluster.nodes[node_id].expected_exits:
            self._failures.append(f"node {node_id} ended by itself with exit code {code}")


def new_folder(workload: str, nemeses: Sequence[str], seed: int) -> Path:
    """It begins with the time, and does not exist yet: others may begin in the same second."""
    about = "-".join(
        [*workload.split(","), *(name.replace(":", "-") for name in nemeses), str(seed)]
    )
    while True:
        folder = RUNS / f"{time.strftime('%Y%m%d-%H%M%S')}-{about}"
        with suppress(FileExistsError):
            folder.mkdir(parents=True)
            return folder
        time.sleep(0.1)


def _about(options: RunOptions) -> dict[str, object]:
    wanted = options.workload_options.client
    clients = (workload_class(name, wanted).client or wanted for name in options.workloads)
    return {
        "workload": ",".join(options.workloads),
        "client": ",".join(clients),
        "secure": options.secure,
        "tiered": options.tiered,
        "encrypted": options.encrypted,
        "nemeses": options.nemeses,
        "in_turn": options.in_turn,
        "nodes": options.nodes,
        "workers": options.workers,
        "seconds": options.seconds,
        "seed": options.seed,
        "command": shlex.join(["python", "-m", "jepsen", *sys.argv[1:]]),
        "commit": _commit(),
        "settings": options.settings,
    }


def _tell(folder: Path, news: Mapping[str, object]) -> None:
    """In `run.json`, beside what it says already."""
    path = folder / "run.json"
    about = json.loads(path.read_text()) if path.exists() else {}
    path.write_text(json.dumps({**about, **news}, indent=2) + "\n")


def _reason(error: BaseException) -> BaseException:
    """Task groups wrap what happens in them. What one task failed with tells most."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _commit() -> str:
    """With a + when the sources were changed since. Empty outside of a repository."""
    described = subprocess.run(
        ["git", "describe", "--always", "--dirty=+", "--exclude=*"],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
    )
    return described.stdout.strip()
