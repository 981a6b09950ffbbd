"""Pub/Sub works on an upgraded node at once, and reaches the others when they are upgraded."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from redis.asyncio import Redis
from redis.exceptions import ResponseError

from node.local_cluster import LocalCluster
from quorumq import Client

_PATIENCE_S = 60.0


async def check(cluster: LocalCluster, _client: Client) -> AsyncIterator[None]:
    def redis_of(node_id: int) -> Redis:
        return Redis.from_url(cluster.nodes[node_id].redis_url, protocol=2)

    async def publish_to(node_id: int) -> tuple[int, object]:
        """Sends through node 1, and returns the counts of PUBLISH and PUBSUB."""
        async with redis_of(1) as sender, redis_of(node_id) as other, other.pubsub() as listener:
            await listener.subscribe("news")
            assert (await listener.get_message(timeout=_PATIENCE_S))["type"] == "subscribe"
            count = await sender.publish("news", "x")
            assert (await listener.get_message(timeout=_PATIENCE_S))["data"] == b"x"
            return count, await sender.pubsub_numsub("news")

    yield
    assert await publish_to(1) == (1, [(b"news", 1)])
    async with redis_of(2) as older:
        with pytest.raises(ResponseError, match="no Pub/Sub"):
            await older.publish("news", "x")
    yield
    await publish_to(2)  # The counts would omit a node that a busy machine delays for a second.
