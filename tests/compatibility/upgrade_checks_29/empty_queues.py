"""A deletion with `if_empty` works on the old release's queues, during the upgrade and after it."""

import pytest

from quorumq import QuorumqError, connect

NAMES = [f"emptied.{stage}" for stage in ("mixed", "upgraded")]


async def _delete_once_empty(node, name):
    async with await connect(node.client_endpoint) as client:
        with pytest.raises(QuorumqError, match="not empty"):
            await client.routing.delete_queue(name, if_empty=True)
        await client.routing.purge_queue(name)
        await client.routing.delete_queue(name, if_empty=True)
        with pytest.raises(QuorumqError, match="NOT_FOUND"):
            await client.routing.get_queue(name)


async def check(cluster, client):
    for name in NAMES:
        await client.routing.declare_queue(name)
        await client.send(name, b"job")
    yield
    await _delete_once_empty(cluster.nodes[1], NAMES[0])
    yield
    await _delete_once_empty(cluster.nodes[3], NAMES[1])
