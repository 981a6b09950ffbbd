"""A cluster of the earlier release can be a source and a standby once it is upgraded."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from quorumq.errors import QuorumqError
from tests.integration.mirrors import is_promoted, until_mirror, values


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async with LocalCluster(1) as other, await connect(other.servers) as standby:
        source = f"quorumq://{other.servers}"
        await standby.admin.create_topic("mirrored-in")
        await standby.send("mirrored-in", b"in")
        await client.admin.create_topic("mirrored-out")
        await client.send("mirrored-out", b"before")
        yield
        await standby.mirrors.create_mirror(
            "out", f"quorumq://{cluster.servers}", pattern="^mirrored-out$"
        )
        await until_mirror(standby, "out", lambda one: any(p.next_offset for p in one.parts))
        await client.send("mirrored-out", b"after")
        await standby.mirrors.promote_mirror("out")
        await until_mirror(standby, "out", is_promoted)
        await client.mirrors.create_mirror("in", source, pattern="^mirrored-in$")
        await client.mirrors.promote_mirror("in")
        await until_mirror(client, "in", is_promoted)
        assert await values(standby, "mirrored-out") == [b"before", b"after"]
        assert await values(client, "mirrored-in") == [b"in"]
        with pytest.raises(QuorumqError, match="read-only"):
            await client.send("mirrored-out", b"refused")
