"""Checks the Python client's transactions with the queues that MemoryBroker lacks."""

import asyncio

import pytest

from quorumq.errors import QuotaReached, TransactionAborted
from tests.conformance.delivery_backends import with_backend


@with_backend(nodes=1)
async def test_a_full_queue_dead_letters_nothing_of_the_transaction_that_it_aborts(backend):
    async with await backend.connect() as client:
        await client.routing.declare_queue("dead")
        await client.routing.declare_queue(
            "full",
            length_max=1,
            overflow="reject-publish-dlx",
            dead_letter_exchange="",
            dead_letter_routing_key="dead",
        )
        await client.send("full", b"first")
        tx = await client.transaction().start()
        tx.publish("", b"aborted", routing_key="full")
        with pytest.raises(TransactionAborted) as raised:
            await tx.commit()
        assert raised.value.abort_reason == "QUOTA"
        with pytest.raises(QuotaReached):
            await client.send("full", b"plain")
        await asyncio.sleep(2)
        letters = await client.pull("dead", "queue", 10)
        assert [one.record.value for one in letters] == [b"plain"]
