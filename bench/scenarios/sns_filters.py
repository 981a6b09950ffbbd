"""Measures the nodes' CPU time for an SNS publish that matches one of 100 filtered subscriptions,
and one of 1,000, and the memory that the 900 further subscriptions add to a node."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from bench.cluster import ClusterFailed
from bench.scenarios.sns_fan_out import cpu_us_per_call
from bench.setup import Result, Setup
from bench.sqs_client import SqsConnection, create_topic, sqs_connections, subscribe
from bench.usage import rss_bytes

SUBSCRIPTIONS = 1_000
CONNECTIONS = 16


async def run(setup: Setup) -> Result:
    few = max(1, round(SUBSCRIPTIONS * setup.scale / 10))
    names = [f"bench-filtered-{number}" for number in range(10 * few)]
    async with sqs_connections(setup, CONNECTIONS) as connections:
        topic = await create_topic(connections[0], "bench-filtered")
        await _for_each(connections, names, _create_queue)
        request = {"TopicArn": topic, "Message": json.dumps({"tenant": names[0], "amount": 5})}
        senders = [partial(one.call_sns, "Publish", request) for one in connections]

        await _for_each(connections, names[:few], partial(_subscribe, topic))
        await cpu_us_per_call(setup, senders, setup.warmup_s)
        few_us = await cpu_us_per_call(setup, senders, setup.seconds / 2)

        before = _mean_rss_bytes(setup)
        await _for_each(connections, names[few:], partial(_subscribe, topic))
        await cpu_us_per_call(setup, senders, 0)  # Each node parses the policies.
        added_bytes = _mean_rss_bytes(setup) - before
        async with setup.measured() as usage:
            many_us = await cpu_us_per_call(setup, senders, setup.seconds / 2)
        if not await _has_messages(connections[0], names[0]):
            raise ClusterFailed("the matching subscription has received nothing")
    figures = {
        "ratio": round(many_us / few_us, 2),
        "few_cpu_us": round(few_us),
        "many_cpu_us": round(many_us),
        "kb_per_subscription": round(added_bytes / 1e3 / (len(names) - few), 1),
        **usage,
    }
    return Result(setup.seconds, figures, {"subscriptions": len(names)})


async def _for_each(
    connections: Sequence[SqsConnection],
    names: Sequence[str],
    call: Callable[[SqsConnection, str], Awaitable[None]],
) -> None:
    rest = iter(names)

    async def work(connection: SqsConnection) -> None:
        for name in rest:
            await call(connection, name)

    await asyncio.gather(*map(work, connections))


async def _create_queue(connection: SqsConnection, name: str) -> None:
    await connection.call("CreateQueue", {"QueueName": name})


async def _subscribe(topic: str, connection: SqsConnection, name: str) -> None:
    policy = json.dumps({"amount": [{"numeric": [">", 0]}], "tenant": [name]})
    await subscribe(connection, topic, name, FilterPolicy=policy, FilterPolicyScope="MessageBody")


async def _has_messages(connection: SqsConnection, name: str) -> bool:
    response = await connection.call("ReceiveMessage", {"QueueUrl": name, "WaitTimeSeconds": 5})
    return bool(response.get("Messages"))


def _mean_rss_bytes(setup: Setup) -> float:
    pids = setup.cluster.pids.values()
    return sum(map(rss_bytes, pids)) / len(pids)
