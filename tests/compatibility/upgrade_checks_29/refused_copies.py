"""No message is confirmed that one of the old release's queues refuses."""

import pytest

from quorumq import QuorumqError, connect

EXCHANGE = "refusals"
WIDE = "refusals.wide"
NARROW = "refusals.narrow"
LARGE = bytes(2_000)


async def _expect_refusals(node):
    async with await connect(node.client_endpoint) as client:
        with pytest.raises(QuorumqError, match=f"the queue '{NARROW}' refused"):
            await client.routing.publish(EXCHANGE, LARGE)
        with pytest.raises(QuorumqError, match=f"the queue '{NARROW}' refused"):
            async with client.transaction() as tx:
                tx.publish(EXCHANGE, LARGE)


async def check(cluster, client):
    routing = client.routing
    await routing.declare_exchange(EXCHANGE, "fanout")
    for name in WIDE, NARROW:
        await routing.declare_queue(name)
        await routing.bind(EXCHANGE, queue=name)
    await client.admin.alter_topic(NARROW, record_bytes_max=1_024)
    await routing.publish(EXCHANGE, LARGE)  # The old release confirms it.
    yield
    await _expect_refusals(cluster.nodes[3])
    assert [(await routing.get_queue(name)).ready_messages for name in (WIDE, NARROW)] == [2, 0]
