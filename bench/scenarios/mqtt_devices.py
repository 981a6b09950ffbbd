"""mqtt-devices: 200,000 offline sessions, 15,000 connected ones, a broadcast and a node's death.

Every session is persistent and has a wildcard filter of its own. Each figure is written to standard
error as soon as it is known, because a full run is long.
"""

from __future__ import annotations

import asyncio
import resource
import sys
from collections.abc import Awaitable, Callable
from time import perf_counter

from bench.cluster import ClusterFailed
from bench.mqtt_client import MqttClient
from bench.setup import Result, Setup, metered
from bench.usage import cpu_s, peak_rss_mb

OFFLINE, CONNECTED = 200_000, 15_000
BROADCAST_MAX = 10_000  # So many of the offline sessions subscribe to one more topic.
_AT_ONCE = 128
_SAMPLES = 50
_BODY = b"0123456789" * 10
_RETRY_S, _PROGRESS_S, _WAIT_S_MAX = 1.0, 60.0, 300.0
_PARKING_WARMUPS = 7  # By default, this outlasts the time for which a used queue stays loaded.


async def run(setup: Setup) -> Result:
    began, fleet = perf_counter(), Fleet(setup)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    try:
        await fleet.create_offline()
        await fleet.connect()
        await fleet.idle()
        await fleet.broadcast()
        await fleet.kill()
    finally:
        for client in fleet.clients.values():
            client.abort()
    config = {"offline": fleet.offline, "connected": fleet.connected, "audience": fleet.audience}
    return Result(perf_counter() - began, fleet.figures, config)


class Fleet:
    """Runs the phases. Memory is that of the largest node, and CPU per operation that of all."""

    def __init__(self, setup: Setup) -> None:
        self.offline = round(OFFLINE * setup.scale)
        self.connected = round(CONNECTED * setup.scale)
        self.audience = min(self.offline, BROADCAST_MAX)
        self.figures: dict[str, float] = {}
        self.clients: dict[int, MqttClient] = {}
        self._setup = setup
        self._cluster = setup.cluster
        self._endpoints = [one for _, one in sorted(setup.cluster.mqtt_endpoints.items())]

    async def create_offline(self) -> None:
        async def create(number: int) -> None:
            client = await self._resume(f"offline-{number}", number)
            shared = ["all/#"] if number < self.audience else []
            await client.subscribe(f"offline/{number}/+/command", *shared)
            await client.disconnect()

        before_s, rate = self._cpu_s(), await self._for_each("created", self.offline, create)
        cpu_ms = 1000 * (self._cpu_s() - before_s) / self.offline
        self._report(created_per_s=rate, creation_cpu_ms=cpu_ms, creation_rss_mb=self._peak_mb())

    async def connect(self) -> None:
        async def connect(number: int) -> None:
            client = self.clients[number] = await self._resume(f"device-{number}", number)
            await client.subscribe(f"device/{number}/#")

        self._report(connected_per_s=await self._for_each("connected", self.connected, connect))

    async def idle(self) -> None:
        await asyncio.sleep(self._setup.warmup_s * _PARKING_WARMUPS)
        async with metered(self._cluster) as usage:
            await asyncio.sleep(self._setup.seconds)
        self._report(idle_cpu_percent=usage["cpu_percent"], idle_rss_mb=usage["rss_mb"])

    async def broadcast(self) -> None:
        """Measures until the PUBACK, and checks that samples of the sessions have the message."""
        sender = await MqttClient.connect(self._endpoints[0], "sender")
        before_s, began = self._cpu_s(), perf_counter()
        await sender.publish("all/firmware", _BODY)
        took_s, cpu_ms = perf_counter() - began, 1000 * (self._cpu_s() - before_s)
        await sender.disconnect()
        self._report(broadcast_s=took_s, copy_cpu_ms=cpu_ms / self.audience)
        for number in _samples(range(self.audience)):
            client = await self._resume(f"offline-{number}", number)
            await client.first_message(_WAIT_S_MAX)
            await client.disconnect()

    async def kill(self) -> None:
        """All clients of one node reconnect at once. Samples then get a message each."""
        self._check_connected()
        peak_mb, began = self._peak_mb(), perf_counter()
        orphans = range(len(self._endpoints) - 1, self.connected, len(self._endpoints))
        await self._cluster.kill(max(self._cluster.pids))
        self._endpoints.pop()
        async with asyncio.TaskGroup() as group:
            for number in orphans:
                group.create_task(self._reconnect(number))
        self._report(reconnect_s=perf_counter() - began)
        self._check_connected()
        sender = await MqttClient.connect(self._endpoints[0], "sender")
        for number in _samples(range(self.connected)):
            await sender.publish(f"device/{number}/command", _BODY)
            await self.clients[number].first_message(_WAIT_S_MAX)
        await sender.disconnect()
        self._report(rss_mb=max(peak_mb, self._peak_mb()))
        await self._cluster.start(victim := max(self._cluster.pids))
        await self._cluster.ready(victim)

    def _check_connected(self) -> None:
        if lost := sum(client.closed.done() for client in self.clients.values()):
            raise ClusterFailed(f"{lost} connections to running nodes were closed")

    async def _reconnect(self, number: int) -> None:
        give_up_at = perf_counter() + _WAIT_S_MAX
        while True:
            try:
                client = self.clients[number] = await self._resume(f"device-{number}", number)
                break
            except ClusterFailed, OSError:
                if perf_counter() > give_up_at:
                    raise
                await asyncio.sleep(_RETRY_S)
        if not client.is_session_present:
            raise ClusterFailed(f"device-{number} has lost its session")

    async def _resume(self, client_id: str, number: int) -> MqttClient:
        endpoint = self._endpoints[number % len(self._endpoints)]
        return await MqttClient.connect(endpoint, client_id, is_persistent=True)

    async def _for_each(
        self, verb: str, count: int, work: Callable[[int], Awaitable[None]]
    ) -> float:
        """Returns the calls per second."""
        numbers = iter(range(count))
        began = told_at = perf_counter()

        async def worker() -> None:
            nonlocal told_at
            for number in numbers:
                await work(number)
                if perf_counter() - told_at >= _PROGRESS_S:
                    told_at = perf_counter()
                    _tell(f"{number:,} {verb}, peak {self._peak_mb():.0f} MB")

        async with self._setup.profiled(min(self._cluster.pids)), asyncio.TaskGroup() as group:
            for _ in range(_AT_ONCE):
                group.create_task(worker())
        return count / (perf_counter() - began)

    def _cpu_s(self) -> float:
        return sum(map(cpu_s, self._cluster.pids.values()))

    def _peak_mb(self) -> float:
        return max(map(peak_rss_mb, self._cluster.pids.values()))

    def _report(self, **figures: float) -> None:
        for name, value in figures.items():
            self.figures[name] = round(value, 2)
            _tell(f"{name} {self.figures[name]:,}")


def _samples(numbers: range) -> range:
    return numbers[:: len(numbers) // _SAMPLES + 1]


def _tell(text: str) -> None:
    print(f"mqtt-devices: {text}", file=sys.stderr, flush=True)
