"""A queue keeps its waiting records and its acknowledgements."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.admin.create_topic("jobs")
    await client.admin.create_subscription("jobs", "workers", kind="queue")
    for value in (b"settled", b"before"):
        await client.send("jobs", value)
    assert await _take(client, 1) == [b"settled"]
    yield
    await client.send("jobs", b"after")
    assert sorted(await _take(client, 2)) == [b"after", b"before"]


async def _take(client: Client, count: int) -> list[bytes]:
    values = []
    async with client.consumer("jobs", "workers") as consumer:
        messages = aiter(consumer)
        for _ in range(count):
            message = await anext(messages)
            values.append(message.value)
            message.ack()
    return values
