"""A pause and a rate limit hold for the old release's queue."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client

_TOPIC = "pausable"
_HOUR_MS = 3_600_000


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.admin.create_topic(_TOPIC)
    await client.admin.create_subscription(_TOPIC, "q", kind="queue")
    for _ in range(3):
        await client.send(_TOPIC, b"job")
    yield
    await client.admin.alter_subscription(_TOPIC, "q", paused=True)
    assert await client.pull(_TOPIC, "q", 3, wait_ms=200) == []
    await client.admin.alter_subscription(_TOPIC, "q", rate_limit=1, rate_period_ms=_HOUR_MS)
    await client.admin.alter_subscription(_TOPIC, "q", paused=False)
    assert len(await client.pull(_TOPIC, "q", 3, wait_ms=10_000)) == 1
    assert await client.pull(_TOPIC, "q", 3, wait_ms=200) == []
