"""A topic of the release can become a stream queue, once no older node is left."""

import pytest

from quorumq import connect
from quorumq.errors import FeatureNotEnabled


async def check(cluster, client):
    await client.admin.create_topic("history")
    await client.send("history", b"old")
    yield
    async with await connect(cluster.nodes[1].client_endpoint) as caller:
        with pytest.raises(FeatureNotEnabled):
            await caller.routing.declare_queue("history", stream=True)
    yield
    assert (await client.routing.declare_queue("history", stream=True)).queue.ready_messages == 1
