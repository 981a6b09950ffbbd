"""EXPIRE fails until all nodes know it, and then works on a stream of the earlier release."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from redis.asyncio import Redis
from redis.exceptions import ResponseError

from node.local_cluster import LocalCluster
from quorumq import Client


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def require_refusals() -> None:
        for node in cluster.nodes.values():
            async with Redis.from_url(node.redis_url, protocol=2) as redis:
                await redis.xadd("expiring", {"n": 1})
                with pytest.raises(ResponseError, match="unsupported command"):
                    await redis.expire("expiring", 1)
                assert await redis.ttl("expiring") == -1

    await require_refusals()
    yield
    await require_refusals()
    yield
    async with Redis.from_url(cluster.nodes[1].redis_url, protocol=2) as redis:
        exec_ = redis.pipeline()
        exec_.xadd("expiring", {"n": 2})
        exec_.expire("expiring", 600)
        await exec_.execute()
        assert 0 < await redis.ttl("expiring") <= 600
        assert await redis.xlen("expiring") == 2 * len(cluster.nodes) + 1
        assert await redis.expire("expiring", 0)
        assert not await redis.exists("expiring")
