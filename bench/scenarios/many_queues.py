"""many-queues: a million Redis streams or AMQP queues that hold one message each.

Creation always runs, and the chosen phases follow in the order of PHASES. Each figure is written to
standard error as soon as it is known, because a full run takes hours.
"""

from __future__ import annotations

import asyncio
import random
import resource
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from time import perf_counter

from bench.cluster import ClusterFailed, LaunchedCluster, MeasuredCluster
from bench.compare.redis_client import KeysClient
from bench.health import whole
from bench.latencies import Latencies
from bench.queue_load import CONNECTIONS, Connect, QueueClient, connected, connector, for_each
from bench.scenarios.backup import run_command
from bench.setup import Result, Setup, metered
from bench.targets import PHASES
from bench.usage import cpu_s, disk_bytes, peak_rss_mb, reset_peak_rss, rss_bytes
from quorumq.v1 import admin_pb2, admin_pb2_grpc, policies_pb2, policies_pb2_grpc

QUEUES = 1_000_000
PREFIX = "many-"
_EXISTING_MAX = 50_000  # So many receive a second message.
_SAMPLES = 200
_RUN = 32  # Consecutive queues share a Raft group, so samples lie this far apart.
_PROGRESS_S = 60.0
_UNLOADING_WARMUPS = 7  # By default, this outlasts the time for which a used queue stays loaded.
_WAIT_S_MAX = 7_200.0
_DEADLINE_MARGIN = 1.5  # Setting a deadline takes about as long as a creation.

_Call = Callable[[bytes], Awaitable[object]]


async def run(setup: Setup) -> Result:
    began, queues = perf_counter(), ManyQueues(setup)
    chosen = set(setup.phases or PHASES)
    if "recreate" in chosen:
        chosen.add("expire")
    phases = [phase for phase in PHASES if phase in chosen]
    if "expire" in phases:
        await queues.footprint("empty")
    await queues.create()
    for phase in phases:
        await queues.phases[phase]()
    config = {"queues": queues.count, "protocol": setup.protocol, "phases": ",".join(phases)}
    return Result(perf_counter() - began, queues.figures, config)


def _name(number: int) -> bytes:
    return b"%b%d" % (PREFIX.encode(), number)


class ManyQueues:
    """Runs the phases. Memory is that of the largest node, and CPU per operation that of all."""

    def __init__(self, setup: Setup) -> None:
        self.count = round(QUEUES * setup.scale)
        self.figures: dict[str, float] = {}
        self.phases: dict[str, Callable[[], Awaitable[None]]] = {
            "create": partial(asyncio.sleep, 0),
            "existing": self._send_to_existing,
            "idle": self._idle,
            "latency": self._latency,
            "kill": self._kill,
            "catch-up": self._catch_up,
            "backup": self._back_up_and_restore,
            "expire": self._expire,
            "recreate": self._recreate,
        }
        self._setup = setup
        self._cluster = setup.cluster
        self._victim = max(setup.cluster.pids)
        self._spread = [_name(n * _RUN % self.count) for n in range(CONNECTIONS)]
        self._unloaded_at = 0.0

    async def create(self) -> None:
        async with connected(self._nodes()) as clients:
            calls = [client.create for client in clients]
            rate, cpu_ms = await self._timed("created", calls, self.count, is_profiled=True)
        self._report(created_per_s=rate, creation_cpu_ms=cpu_ms, creation_rss_mb=self._peak_mb())

    async def _send_to_existing(self) -> None:
        await self._until_unloaded()
        async with connected(self._nodes()) as clients:
            count = min(self.count, _EXISTING_MAX)
            rate, cpu_ms = await self._timed("sent", [client.send for client in clients], count)
        ratio = self.figures["creation_cpu_ms"] / cpu_ms
        self._report(sent_per_s=rate, message_cpu_ms=cpu_ms, cpu_ratio=ratio)

    async def _idle(self) -> None:
        await self._until_unloaded()
        async with metered(self._cluster) as usage:
            await asyncio.sleep(self._setup.seconds)
        self._report(
            idle_cpu_percent=usage["cpu_percent"],
            idle_rss_mb=usage["rss_mb"],
            disk_mb=self._disk_mb(),
        )

    async def _latency(self) -> None:
        """Sends two messages to each sample, of which the second finds it loaded."""
        await self._until_unloaded()
        first, usual = Latencies(), Latencies()
        async with self._nodes()[0]() as client:
            for number in random.Random(0).sample(range(self.count), min(self.count, _SAMPLES)):
                for latencies in (first, usual):
                    began = perf_counter()
                    await client.send(_name(number))
                    latencies.add(perf_counter() - began)
        first_ms, usual_ms = first.figures()["p50_ms"], usual.figures()["p50_ms"]
        self._report(first_p50_ms=first_ms, usual_p50_ms=usual_ms, first_ratio=first_ms / usual_ms)

    async def _kill(self) -> None:
        """Measures until the survivors have stored a message in every shared group."""
        async with connected(self._nodes()[:-1]) as clients:
            calls = [client.send for client in clients]
            await for_each(calls, self._spread)
            began = perf_counter()
            await self._cluster.kill(self._victim)
            await for_each(calls, self._spread)
            self._report(resume_ms=1000 * (perf_counter() - began))
        self._report(restart_ms=await self._start(_name(0)))
        await self._whole()

    async def _catch_up(self) -> None:
        cluster = self._cluster
        await cluster.kill(self._victim)
        async with self._setup.administrator() as client:
            await client.admin.remove_node(self._victim, force=True)
        await cluster.wipe(self._victim)
        began = perf_counter()
        await cluster.start(self._victim)
        self._reset_peaks()
        await self._whole()
        await cluster.ready(self._victim)
        await self._verify(cluster)
        self._report(catch_up_s=perf_counter() - began, catch_up_rss_mb=self._peak_mb())

    async def _back_up_and_restore(self) -> None:
        with tempfile.TemporaryDirectory(prefix="quorumq-backup-") as folder:
            self._reset_peaks()
            began = perf_counter()
            await run_command(self._cluster, "backup", "create", folder, "--allow-clear-text")
            self._report(
                backup_s=perf_counter() - began,
                backup_rss_mb=self._peak_mb(),
                backup_mb=disk_bytes(folder) / 1e6,
            )
            async with LaunchedCluster(amqp=True, redis=True) as target:
                began = perf_counter()
                before_s = _cpu_with_commands_s(target)
                await run_command(target, "backup", "restore", folder)
                restore_s = perf_counter() - began
                self._report(
                    restore_s=restore_s,
                    restore_million_min=restore_s / 60 * QUEUES / self.count,
                    restore_cpu_ms=1000 * (_cpu_with_commands_s(target) - before_s) / self.count,
                    restore_rss_mb=max(map(peak_rss_mb, target.pids.values())),
                    command_rss_mb=resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1e3,
                )
                await self._verify(target)

    async def _expire(self) -> None:
        """Makes all of them due at once, and measures from then until none is left."""
        self._reset_peaks()
        is_amqp = self._setup.protocol == "amqp"
        due_at = await (self._set_policy() if is_amqp else self._set_deadlines())
        await asyncio.sleep(due_at - time.time())
        request = admin_pb2.ListTopicsRequest(name_prefix=PREFIX, page_size=1)
        endpoint = self._cluster.servers.split(",")[0]
        async with self._cluster.access.channel(endpoint) as channel, asyncio.timeout(_WAIT_S_MAX):
            list_topics = admin_pb2_grpc.AdminServiceStub(channel).ListTopics
            while (await list_topics(request)).topics:  # noqa: ASYNC110 (nothing announces it)
                await asyncio.sleep(1)
        self._report(expiry_s=time.time() - due_at, expiry_rss_mb=self._peak_mb())
        await asyncio.sleep(self._setup.warmup_s * _UNLOADING_WARMUPS)
        await self.footprint("expired")

    async def _recreate(self) -> None:
        """Shows whether a second burst reuses the memory of the one that has expired."""
        if self._setup.protocol == "amqp":
            async with self._cluster.access.channel(self._cluster.servers.split(",")[0]) as channel:
                request = policies_pb2.DeletePolicyRequest(name="expiry")
                await policies_pb2_grpc.PolicyServiceStub(channel).DeletePolicy(request)
        self._reset_peaks()
        async with connected(self._nodes()) as clients:
            await self._timed("created again", [client.create for client in clients], self.count)
        self._report(recreation_rss_mb=self._peak_mb())

    async def _set_deadlines(self) -> float:
        due_at = time.time() + _DEADLINE_MARGIN * self.count / self.figures["created_per_s"]

        def expire(client: QueueClient) -> _Call:
            assert isinstance(client, KeysClient)
            return partial(client.expire, at_ms=round(due_at * 1000))

        async with connected(self._nodes()) as clients:
            await self._timed("given a deadline", list(map(expire, clients)), self.count)
        return due_at

    async def _set_policy(self) -> float:
        settings = policies_pb2.PolicySettings(idle_expiry_ms=1_000)
        policy = policies_pb2.Policy(name="expiry", pattern=f"^{PREFIX}", settings=settings)
        async with self._cluster.access.channel(self._cluster.servers.split(",")[0]) as channel:
            request = policies_pb2.SetPolicyRequest(policy=policy, allow_data_loss=True)
            await policies_pb2_grpc.PolicyServiceStub(channel).SetPolicy(request)
        return time.time()

    async def footprint(self, state: str) -> None:
        """Reports memory, disk and restart time of a cluster without queues."""
        rss_mb = max(map(rss_bytes, self._cluster.pids.values())) / 1e6
        self._report(**{f"{state}_rss_mb": rss_mb, f"{state}_disk_mb": self._disk_mb()})
        await self._cluster.kill(self._victim)
        self._report(**{f"{state}_restart_ms": await self._start()})

    # --- steps -----------------------------------------------------------------------------------

    async def _timed(
        self, verb: str, calls: Sequence[_Call], count: int, *, is_profiled: bool = False
    ) -> tuple[float, float]:
        """Returns the rate, and the CPU per call in ms, with the work that follows it shortly."""
        pids = self._cluster.pids.values()
        before_s, began = sum(map(cpu_s, pids)), perf_counter()
        async with self._setup.profiled(min(self._cluster.pids)) if is_profiled else nullcontext():
            await for_each(calls, self._names(verb, count))
            rate = count / (perf_counter() - began)
        await asyncio.sleep(1)
        self._unloaded_at = perf_counter() + self._setup.warmup_s * _UNLOADING_WARMUPS
        return rate, 1000 * (sum(map(cpu_s, pids)) - before_s) / count

    def _names(self, verb: str, count: int) -> Iterator[bytes]:
        last_at, last_number = perf_counter(), 0
        for number in range(count):
            if (now := perf_counter()) - last_at >= _PROGRESS_S:
                rate = (number - last_number) / (now - last_at)
                _tell(f"{number:,} {verb}, {rate:,.0f} per second, peak {self._peak_mb():.0f} MB")
                last_at, last_number = now, number
            yield _name(number)

    async def _start(self, name: bytes = b"") -> float:
        """Returns the ms until the victim is ready, and has stored a message in a named queue."""
        began = perf_counter()
        await self._cluster.start(self._victim)
        await self._cluster.ready(self._victim)
        if name:
            async with self._nodes()[-1]() as client:
                await client.send(name)
        return 1000 * (perf_counter() - began)

    async def _whole(self) -> None:
        async with self._setup.client() as client:
            for name in self._spread:
                await whole(client, name.decode(), within_s=_WAIT_S_MAX)

    async def _verify(self, cluster: MeasuredCluster) -> None:
        async with self._nodes(cluster)[-1]() as client:
            for name in (*self._spread, _name(self.count - 1)):
                if not await client.length(name):
                    raise ClusterFailed(f"{name.decode()} has lost its messages")

    async def _until_unloaded(self) -> None:
        await asyncio.sleep(self._unloaded_at - perf_counter())

    def _nodes(self, cluster: MeasuredCluster | None = None) -> list[Connect]:
        cluster, protocol = cluster or self._cluster, self._setup.protocol
        addresses = cluster.amqp_urls if protocol == "amqp" else cluster.redis_endpoints
        return [connector(protocol, addresses[node_id]) for node_id in sorted(addresses)]

    def _reset_peaks(self) -> None:
        for pid in self._cluster.pids.values():
            reset_peak_rss(pid)

    def _peak_mb(self) -> float:
        return max(map(peak_rss_mb, self._cluster.pids.values()))

    def _disk_mb(self) -> float:
        return max(map(disk_bytes, self._cluster.data_dirs.values())) / 1e6

    def _report(self, **figures: float) -> None:
        for name, value in figures.items():
            self.figures[name] = round(value, 2)
            _tell(f"{name} {self.figures[name]:,}")


def _cpu_with_commands_s(cluster: MeasuredCluster) -> float:
    """Returns the CPU time of the nodes, and of the commands that have ended."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum(map(cpu_s, cluster.pids.values())) + commands.ru_utime + commands.ru_stime


def _tell(text: str) -> None:
    print(f"many-queues: {text}", file=sys.stderr, flush=True)
