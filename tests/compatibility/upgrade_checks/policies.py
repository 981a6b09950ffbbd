"""A policy applies to the backlog of an older queue."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.routing.declare_queue("ruled", message_ttl_ms=3_600_000)
    for value in (b"excess", b"kept"):
        await client.send("ruled", value)
    yield
    await client.policies.set_policy("short", "^ruled$", length_max=1, allow_data_loss=True)
    queue = await client.routing.get_queue("ruled")
    assert (queue.policy_name, queue.ready_messages) == ("short", 1)
    assert [one.record.value for one in await client.pull("ruled", "queue", 10)] == [b"kept"]
