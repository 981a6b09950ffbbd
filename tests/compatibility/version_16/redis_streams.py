"""A Redis stream keeps its ids and entries, and ACKED begins to wait for stream subscriptions."""

from __future__ import annotations

from collections.abc import AsyncIterator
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

    await client.admin.create_topic("redis-in")
    await client.admin.create_subscription("redis-in", "workers", kind="queue")
    await client.admin.create_subscription("redis-in", "audit", kind="stream")
    assert await work(1) == [1]
    yield
    assert await work(2) == [1]
    yield
    assert await work(3) == [2]
