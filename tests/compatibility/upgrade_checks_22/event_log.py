"""The event log begins with the upgrade, and covers the older queues."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, QuorumqError

QUEUE = "logged"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def fill(count: int) -> None:
        for _ in range(count):
            await client.routing.publish("", b"job", routing_key=QUEUE)

    await client.routing.declare_queue(QUEUE)
    await fill(1)
    assert await client.routing.purge_queue(QUEUE) == 1
    yield
    await fill(4)
    await client.routing.purge_queue(QUEUE)
    await client.routing.delete_queue(QUEUE)
    events = await client.admin.list_events(queue=QUEUE)
    found = [(one.operation, one.messages) for one in events]
    assert found == [("DeleteQueue", 0), ("PurgeQueue", 4)]
    with pytest.raises(QuorumqError, match="anonymous deleted it at"):
        await client.routing.get_queue(QUEUE)
