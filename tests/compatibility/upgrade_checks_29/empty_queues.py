"""A deletion with `if_empty` works on the old release's queues."""

import pytest

from quorumq import QuorumqError

NAME = "emptied"


async def check(cluster, client):
    await client.routing.declare_queue(NAME)
    await client.send(NAME, b"job")
    yield
    with pytest.raises(QuorumqError, match="not empty"):
        await client.routing.delete_queue(NAME, if_empty=True)
    await client.routing.purge_queue(NAME)
    await client.routing.delete_queue(NAME, if_empty=True)
    with pytest.raises(QuorumqError, match="NOT_FOUND"):
        await client.routing.get_queue(NAME)
