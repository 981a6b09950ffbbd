"""EXPIRE works on a stream of the earlier release."""

from __future__ import annotations

from collections.abc import AsyncIterator

from redis.asyncio import Redis

from node.local_cluster import LocalCluster
from quorumq import Client


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async with Redis.from_url(cluster.nodes[2].redis_url, protocol=2) as redis:
        await redis.xadd("expiring", {"n": 1})
    yield
    async with Redis.from_url(cluster.nodes[1].redis_url, protocol=2) as redis:
        assert await redis.ttl("expiring") == -1
        exec_ = redis.pipeline()
        exec_.xadd("expiring", {"n": 2})
        exec_.expire("expiring", 600)
        await exec_.execute()
        assert 0 < await redis.ttl("expiring") <= 600
        assert await redis.xlen("expiring") == 2
        assert await redis.expire("expiring", 0)
        assert not await redis.exists("expiring")
