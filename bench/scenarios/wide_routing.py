"""wide-routing: how long an unrelated publisher waits during one publish to 500 queues, and during
one through 10,000 headers bindings that all match."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from time import perf_counter

from bench.latencies import Latencies
from bench.setup import Result, Setup
from quorumq import Client
from quorumq.v1.records_pb2 import Header
from quorumq.v1.routing_pb2 import Binding

QUEUES = 500
BINDINGS = 10_000
_DECLARED_AT_ONCE = 25
_BOUND_AT_ONCE = 200
_UNRELATED = "bench-unrelated"


async def run(setup: Setup) -> Result:
    queues, bindings = (max(1, round(count * setup.scale)) for count in (QUEUES, BINDINGS))
    async with setup.client() as client, setup.client() as other:
        await _declare(client, queues, bindings)
        await other.routing.publish("", b"", routing_key=_UNRELATED)
        await asyncio.sleep(setup.warmup_s)
        publish = client.routing.publish
        async with setup.measured() as usage:
            began = perf_counter()
            figures = {
                "alone_max_ms": await _longest_wait(other, asyncio.sleep(setup.reference_s)),
                "fan_out_max_ms": await _longest_wait(other, publish("amq.fanout", b"x")),
                "headers_max_ms": await _longest_wait(
                    other, publish("amq.headers", b"x", headers={"shared": "1"})
                ),
            }
            seconds = perf_counter() - began
    return Result(seconds, {**figures, **usage}, {"queues": queues, "bindings": bindings})


async def _declare(client: Client, queues: int, bindings: int) -> None:
    names = [f"bench-wide-{number}" for number in range(queues)]
    await client.routing.declare_queue(_UNRELATED)
    for first in range(0, queues, _DECLARED_AT_ONCE):
        some = names[first : first + _DECLARED_AT_ONCE]
        await asyncio.gather(*map(client.routing.declare_queue, some))
    shared = [Header(name="x-match", value=b"any"), Header(name="shared", value=b"1")]
    by_headers = [
        Binding(source="amq.headers", queue=names[0], arguments=[*shared, Header(name=f"h{n}")])
        for n in range(bindings)
    ]
    await _bind(client, [Binding(source="amq.fanout", queue=name) for name in names] + by_headers)


async def _bind(client: Client, bindings: Sequence[Binding]) -> None:
    for first in range(0, len(bindings), _BOUND_AT_ONCE):
        await client.routing.bind_many(bindings[first : first + _BOUND_AT_ONCE])


async def _longest_wait(client: Client, disturbance: Awaitable[object]) -> float:
    """Publishes one message at a time until the disturbance has ended."""
    latencies = Latencies()

    async def disturb() -> None:
        await disturbance

    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(disturb())
        while not task.done():
            began = perf_counter()
            await client.routing.publish("", b"x", routing_key=_UNRELATED)
            latencies.add(perf_counter() - began)
    return latencies.figures()["max_ms"]
