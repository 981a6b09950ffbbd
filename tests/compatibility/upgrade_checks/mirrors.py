"""A cluster can have mirrors from version 19 on. A standby follows it through its upgrade."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from quorumq.errors import FeatureNotEnabled, QuorumqError
from tests.integration.mirrors import is_promoted, until_mirror, values


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async with LocalCluster(1) as other, await connect(other.servers) as standby:
        source = f"quorumq://{other.servers}"
        await standby.admin.create_topic("mirrored-in")
        await standby.send("mirrored-in", b"in")
        await client.admin.create_topic("mirrored-out")
        await client.send("mirrored-out", b"before")
        await standby.mirrors.create_mirror(
            "out", f"quorumq://{cluster.servers}", pattern="^mirrored-out$"
        )
        await until_mirror(standby, "out", lambda one: any(p.next_offset for p in one.parts))
        yield
        await client.send("mirrored-out", b"during")
        async with await connect(cluster.nodes[1].client_endpoint) as upgraded:
            for _ in range(3):  # The client may move on to an older node.
                with pytest.raises(FeatureNotEnabled):
                    await upgraded.mirrors.create_mirror("in", source, pattern="^mirrored-in$")
        yield
        await client.send("mirrored-out", b"after")
        await standby.mirrors.promote_mirror("out")
        await until_mirror(standby, "out", is_promoted)
        await client.mirrors.create_mirror("in", source, pattern="^mirrored-in$")
        await client.mirrors.promote_mirror("in")
        await until_mirror(client, "in", is_promoted)
        assert await values(standby, "mirrored-out") == [b"before", b"during", b"after"]
        assert await values(client, "mirrored-in") == [b"in"]
        with pytest.raises(QuorumqError, match="read-only"):
            await client.send("mirrored-out", b"refused")
