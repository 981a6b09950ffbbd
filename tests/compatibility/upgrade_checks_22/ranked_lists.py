"""Queues that the release has filled are ranked."""

from quorumq import connect
from quorumq.v1.queues_pb2 import LIST_ORDER_BACKLOG


async def check(cluster, client):
    async def ranked():
        async with await connect(cluster.nodes[1].client_endpoint) as caller:
            found = await caller.routing.list_queues(prefix="ranked-", order=LIST_ORDER_BACKLOG)
        return [queue.name for queue in found]

    for count in (1, 2):
        await client.routing.declare_queue(f"ranked-{count}", placement="shared")
        for _ in range(count):
            await client.send(f"ranked-{count}", b"job")
    yield
    assert await ranked() == ["ranked-2", "ranked-1"]
