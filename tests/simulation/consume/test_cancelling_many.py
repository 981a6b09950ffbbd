"""Any number of records can be cancelled, and a consumer passes them without delay."""

import asyncio
from itertools import batched

import pytest

from node.delivery.subscriptions.records import CANCELS_MAX
from node.partition.commands import OLD_CANCELLED_MAX
from tests.conformance.delivery_backends import with_client

pytestmark = pytest.mark.longer


@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@with_client(nodes=1)
async def test_a_consumer_gets_the_others_at_once(cluster, client, *, placement):
    count = OLD_CANCELLED_MAX + 2_000
    kept = 0, 7, 5_000, count - 1
    await client.admin.create_topic("orders", placement=placement)
    await client.admin.create_subscription("orders", "workers", kind="queue")
    async with client.producer("orders") as producer:
        for _ in range(count):
            producer.send(b"")
    positions = [(0, offset) for offset in range(count) if offset not in kept]
    for some in batched(positions, CANCELS_MAX, strict=False):
        await client.admin.cancel_records("orders", "workers", some)

    async with asyncio.timeout(1):
        for offset in kept:
            (pulled,) = await client.pull("orders", "workers", 1, wait_ms=1_000)
            assert pulled.record.offset == offset
    account = (await client.admin.describe_subscription("orders", "workers")).account
    assert (account.waiting, account.in_flight) == (0, len(kept))
