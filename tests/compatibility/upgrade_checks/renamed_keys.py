"""RENAME works on a stream of the earlier release."""

from __future__ import annotations

from collections.abc import AsyncIterator

from redis.asyncio import Redis

from node.local_cluster import LocalCluster
from quorumq import Client


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    for node in cluster.nodes.values():
        async with Redis.from_url(node.redis_url, protocol=2) as redis:
            await redis.xadd("old-name", {"node": node.node_id})
    yield
    async with Redis.from_url(cluster.nodes[2].redis_url, protocol=2) as redis:
        entries = await redis.xrange("old-name")
        assert len(entries) == len(cluster.nodes)
        await redis.rename("old-name", "new-name")
        assert await redis.xrange("new-name") == entries
        assert not await redis.exists("old-name")
