"""A policy waits for the last node, and then applies to the backlog of an older queue."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from quorumq.errors import FeatureNotEnabled


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.routing.declare_queue("ruled", message_ttl_ms=3_600_000)
    for value in (b"excess", b"kept"):
        await client.send("ruled", value)
    yield
    async with await connect(cluster.nodes[1].client_endpoint) as upgraded:
        with pytest.raises(FeatureNotEnabled):
            await upgraded.policies.set_policy("short", "^ruled$", length_max=1)
    yield
    await client.policies.set_policy("short", "^ruled$", length_max=1, allow_data_loss=True)
    queue = await client.routing.get_queue("ruled")
    assert (queue.policy_name, queue.ready_messages) == ("short", 1)
    assert [one.record.value for one in await client.pull("ruled", "queue", 10)] == [b"kept"]
