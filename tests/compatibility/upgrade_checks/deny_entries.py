"""A deny entry can be added beside a right of the earlier release."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def listed() -> list[tuple[str, bool]]:
        return [(one.topic, one.deny) for one in await client.security.list_acls("group:denied")]

    await client.security.grant("group:denied", "consume", topic="denied/*")
    yield
    assert await client.security.grant("group:denied", "consume", topic="denied/*", deny=True) == 1
    assert await listed() == [("denied/*", False), ("denied/*", True)]
