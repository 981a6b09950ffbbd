"""A transaction leaves its input in the queue if its output has nowhere to go."""

from __future__ import annotations

import pytest

from quorumq.errors import QuorumqError
from tests.conformance.delivery_backends import with_client


@pytest.mark.longer
@pytest.mark.parametrize("is_flushed", [False, True], ids=["never declared", "deleted"])
@pytest.mark.parametrize("is_shared", [False, True])
@with_client(nodes=1)
async def test_the_input_stays_if_the_queue_of_the_output_is_missing(
    cluster, client, *, is_flushed, is_shared
):
    orders = (await client.routing.declare_queue("orders", prefers_shared=is_shared)).queue
    await client.routing.publish("", b"order", routing_key="orders")
    (pulled,) = await client.pull(orders.topic, orders.subscription, wait_ms=5_000)

    async def invoice():
        async with client.transaction() as tx:
            tx.publish("", b"invoice", routing_key="invoices")
            if is_flushed:
                await client.routing.declare_queue("invoices", prefers_shared=is_shared)
                await tx.flush()
                await client.routing.delete_queue("invoices")
            tx.ack(pulled)

    with pytest.raises(QuorumqError, match="deleted" if is_flushed else "no queue 'invoices'"):
        await invoice()
    (again,) = await client.pull(orders.topic, orders.subscription, wait_ms=40_000)
    assert again.record.value == b"order"
