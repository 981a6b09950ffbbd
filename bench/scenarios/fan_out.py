"""fan-out: what a message costs with 200 and with 10,000 offline MQTT sessions."""

from __future__ import annotations

import asyncio
from time import perf_counter

from bench.latencies import Latencies
from bench.mqtt_client import MqttClient
from bench.setup import Result, Setup
from bench.usage import cpu_s

NEIGHBOURS = 200
SESSIONS = 10_000
_BODY = b"0123456789" * 10
_PROBE_PAUSE_S = 0.01
_DELIVERY_PAUSE_S = 0.15
_AT_ONCE = 128
_CHECKED_SESSIONS = 20
_WAIT_S_MAX = 60.0


async def run(setup: Setup) -> Result:
    began = perf_counter()
    sessions = max(NEIGHBOURS, round(SESSIONS * setup.scale))
    await _create_sessions(setup, range(NEIGHBOURS), "beside", "all")
    await asyncio.sleep(setup.warmup_s)
    figures = await _latencies(setup, "clean")
    figures |= await _latencies(setup, "persistent")
    await _create_sessions(setup, range(NEIGHBOURS, sessions), "all")
    await asyncio.sleep(setup.warmup_s)
    figures |= await _broadcast(setup, sessions)
    rounded = {name: round(value, 2) for name, value in figures.items()}
    return Result(perf_counter() - began, rounded, {"sessions": sessions})


def _cpu_s(setup: Setup) -> float:
    return sum(map(cpu_s, setup.cluster.pids.values()))


async def _resume(setup: Setup, number: int) -> MqttClient:
    endpoints = list(setup.cluster.mqtt_endpoints.values())
    endpoint = endpoints[number % len(endpoints)]
    return await MqttClient.connect(endpoint, f"offline-{number}", is_persistent=True)


async def _create_sessions(setup: Setup, numbers: range, *filters: str) -> None:
    remaining = iter(numbers)

    async def create() -> None:
        for number in remaining:
            client = await _resume(setup, number)
            await client.subscribe(*filters)
            await client.disconnect()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(_AT_ONCE):
            tasks.create_task(create())


async def _latencies(setup: Setup, kind: str) -> dict[str, float]:
    """Alternates between a topic with offline sessions and one without, and compares medians."""
    endpoints = setup.cluster.mqtt_endpoints
    sender = await MqttClient.connect(endpoints[1], "sender")
    receiver = await MqttClient.connect(
        endpoints[max(endpoints)], kind, is_persistent=kind == "persistent"
    )
    arrivals: asyncio.Queue[float] = asyncio.Queue()
    receiver.on_received = lambda _count: arrivals.put_nowait(perf_counter())
    latencies = {"alone": Latencies(), "beside": Latencies()}
    await receiver.subscribe(*latencies)
    ends_at = perf_counter() + setup.seconds / 4
    while perf_counter() < ends_at:
        for topic, measured in latencies.items():
            await asyncio.sleep(_DELIVERY_PAUSE_S)
            began = perf_counter()
            await sender.publish(topic, _BODY)
            async with asyncio.timeout(_WAIT_S_MAX):
                measured.add(await arrivals.get() - began)
    await sender.disconnect()
    await receiver.disconnect()
    alone_ms, beside_ms = (one.figures()["p50_ms"] for one in latencies.values())
    return {
        f"{kind}_alone_ms": alone_ms,
        f"{kind}_beside_ms": beside_ms,
        f"{kind}_ratio": beside_ms / alone_ms,
    }


async def _broadcast(setup: Setup, sessions: int) -> dict[str, float]:
    """Measures until the PUBACK, while each node answers the messages of an unrelated client."""
    endpoints = setup.cluster.mqtt_endpoints
    sender = await MqttClient.connect(endpoints[1], "sender")
    others = [await MqttClient.connect(one, f"other-{n}") for n, one in endpoints.items()]
    waits = Latencies()

    async def probe(client: MqttClient) -> None:
        while not broadcast.done():
            sent_at = perf_counter()
            await client.publish("unrelated", _BODY)
            waits.add(perf_counter() - sent_at)
            await asyncio.sleep(_PROBE_PAUSE_S)

    async with setup.profiled(1), asyncio.TaskGroup() as tasks:
        before_s = _cpu_s(setup)
        began = perf_counter()
        broadcast = tasks.create_task(sender.publish("all", _BODY))
        for client in others:
            tasks.create_task(probe(client))
        await broadcast
        figures = {
            "broadcast_s": perf_counter() - began,
            "broadcast_cpu_s": _cpu_s(setup) - before_s,
        }
    for client in (sender, *others):
        await client.disconnect()
    for number in range(NEIGHBOURS, sessions, sessions // _CHECKED_SESSIONS):
        client = await _resume(setup, number)
        await client.first_message(_WAIT_S_MAX)
        await client.disconnect()
    return figures | {"unrelated_max_ms": waits.figures()["max_ms"]}
