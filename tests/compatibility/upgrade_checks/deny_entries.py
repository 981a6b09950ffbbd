"""No node stores a deny entry, as a deny or as a right, until all nodes know such entries."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect, errors


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def listed() -> list[tuple[str, bool]]:
        return [(one.topic, one.deny) for one in await client.security.list_acls("group:denied")]

    async def require_refusals() -> None:
        for server in cluster.servers.split(","):
            async with await connect(server) as direct:
                for change in (direct.security.grant, direct.security.revoke):
                    with pytest.raises(errors.FeatureNotEnabled):
                        await change("group:denied", "consume", topic="denied/*", deny=True)
        assert await listed() == [("denied/*", False)]

    await client.security.grant("group:denied", "consume", topic="denied/*")
    await require_refusals()
    yield
    await require_refusals()
    yield
    assert await client.security.grant("group:denied", "consume", topic="denied/*", deny=True) == 1
    assert await listed() == [("denied/*", False), ("denied/*", True)]
