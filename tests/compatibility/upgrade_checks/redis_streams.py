"""A Redis stream keeps its ids and entries, and ACKED begins to wait for stream subscriptions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

from redis.asyncio import Redis

from node.local_cluster import LocalCluster
from quorumq import Client

ESCAPED = {b"data": b'"\0\\' * 1_000}


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def work(job: int) -> Any:
        """Turns an input into an output, and returns the reply to the input's deletion."""
        async with Redis.from_url(cluster.nodes[1].redis_url, protocol=2) as redis:
            await redis.xadd("redis-in", {"job": job}, id=job)
            await redis.xreadgroup("workers", "one", {"redis-in": ">"})
            exec_ = redis.pipeline().xadd("redis-out", ESCAPED, id=job)
            assert await exec_.xack("redis-in", "workers", job).execute() == [b"%d-0" % job, 1]
            outputs = [(b"%d-0" % number, ESCAPED) for number in range(1, job + 1)]
            assert await redis.xrange("redis-out") == outputs
            return await redis.execute_command("XDELEX", "redis-in", "ACKED", "IDS", 1, job)

    async def wake_readers() -> None:
        """Blocks a reader on each node, so that they all wait at the same leader."""
        async with AsyncExitStack() as stack:
            urls = [node.redis_url for node in cluster.nodes.values()]
            links = [await stack.enter_async_context(Redis.from_url(u, protocol=2)) for u in urls]
            reads = asyncio.gather(
                *(one.xreadgroup("idle", "one", {"redis-wake": ">"}, 1, block=0) for one in links)
            )
            for link in links:
                while not (await link.info("clients"))["blocked_clients"]:
                    assert not reads.done(), reads.result()
            added = [await link.xadd("redis-wake", {"job": 0}) for link in links]
            assert {entry_id for ((_, ((entry_id, _),)),) in await reads} == set(added)

    await client.admin.create_topic("redis-wake")
    await client.admin.create_subscription("redis-wake", "idle", kind="queue")
    await client.admin.create_topic("redis-in")
    await client.admin.create_subscription("redis-in", "workers", kind="queue")
    await client.admin.create_subscription("redis-in", "audit", kind="stream")
    assert await work(1) == [1]
    yield
    assert await work(2) == [2]
    await wake_readers()
