"""Compares the nodes' CPU time for an SNS publish to ten queues with that for its two parts: a
SendMessage, and a publish to the same queues over AMQP.

Each kind has 64 connections with one message of 100 B under way. The kinds take turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from statistics import median
from time import perf_counter

from bench.queue_load import amqp_client
from bench.scenarios.sqs_send import BODY
from bench.setup import Result, Setup
from bench.sqs_client import create_queue, create_topic, sqs_connections, subscribe
from bench.usage import cpu_s

QUEUES = 10
CONNECTIONS = 64
ROUNDS = 3
_EXCHANGE = "amq.fanout"

Sender = Callable[[], Awaitable[object]]


async def run(setup: Setup) -> Result:
    async with AsyncExitStack() as stack:
        kinds = await _senders(setup, stack)
        for senders in kinds.values():
            await cpu_us_per_call(setup, senders, setup.warmup_s / len(kinds))
        turn_s = setup.seconds / ROUNDS / len(kinds)
        turns: dict[str, list[float]] = {kind: [] for kind in kinds}
        async with setup.measured() as usage:
            for _ in range(ROUNDS):
                for kind, senders in kinds.items():
                    turns[kind].append(await cpu_us_per_call(setup, senders, turn_s))
    cost_us = {kind: median(costs) for kind, costs in turns.items()}
    parts_us = cost_us["send"] + cost_us["amqp"]
    figures = {
        "ratio": round(cost_us["envelope"] / parts_us, 2),
        "raw_ratio": round(cost_us["raw"] / parts_us, 2),
        **{f"{kind}_cpu_us": round(cost) for kind, cost in cost_us.items()},
        **usage,
    }
    return Result(setup.seconds, figures, {"queues": QUEUES, "connections": CONNECTIONS})


async def cpu_us_per_call(setup: Setup, senders: Sequence[Sender], seconds: float) -> float:
    """Repeats all senders at once, and returns the CPU time of all nodes for one call."""
    pids = setup.cluster.pids.values()
    used_s = sum(map(cpu_s, pids))
    end = perf_counter() + seconds

    async def repeat(send: Sender) -> int:
        calls = 0
        while not calls or perf_counter() < end:
            await send()
            calls += 1
        return calls

    calls = sum(await asyncio.gather(*map(repeat, senders)))
    return 1e6 * (sum(map(cpu_s, pids)) - used_s) / calls


async def _senders(setup: Setup, stack: AsyncExitStack) -> dict[str, list[Sender]]:
    names = [f"bench-sns-{number}" for number in range(QUEUES)]
    urls = [await create_queue(setup, name) for name in names]
    connections = await stack.enter_async_context(sqs_connections(setup, CONNECTIONS))
    send = {"QueueUrl": urls[0], "MessageBody": BODY}
    kinds: dict[str, list[Sender]] = {}
    kinds["send"] = [partial(one.call, "SendMessage", send) for one in connections]

    async with setup.client() as client:
        for name in names:
            await client.routing.bind(_EXCHANGE, queue=name)
    addresses = list(setup.cluster.amqp_urls.values())
    kinds["amqp"] = []
    for number in range(CONNECTIONS):
        publisher = await stack.enter_async_context(amqp_client(addresses[number % len(addresses)]))
        kinds["amqp"].append(partial(publisher.publish, _EXCHANGE.encode(), b""))

    for kind, is_raw in ("envelope", "false"), ("raw", "true"):
        topic = await create_topic(connections[0], f"bench-sns-{kind}")
        for name in names:
            await subscribe(connections[0], topic, name, RawMessageDelivery=is_raw)
        publish = {"TopicArn": topic, "Message": BODY}
        kinds[kind] = [partial(one.call_sns, "Publish", publish) for one in connections]
    return kinds
