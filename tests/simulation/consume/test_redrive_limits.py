"""A redrive moves only what fits within the limits of its destination."""

import asyncio

import pytest

from tests.conformance.delivery_backends import with_client

pytestmark = pytest.mark.longer

BODY = bytes(300_000)


async def redrive_five(client):
    """Returns how many of five records arrive in `jobs`, and checks that the others have stayed."""
    await client.routing.declare_queue("dead")
    async with client.producer("dead") as producer:
        for _ in range(5):
            await producer.send(BODY)
    begun = await client.admin.redrive("dead", unsettled_in="queue", destination=("jobs", "queue"))
    await asyncio.sleep(10)
    ended = await client.admin.get_operation(begun.operation_id)
    assert "dead letters stay where they are" in ended.error.message
    arrived = len(await pulled(client, "jobs"))
    assert arrived + len(await pulled(client, "dead")) == 5
    return arrived


async def pulled(client, topic):
    records = []
    while more := await client.pull(topic, "queue", 10, wait_ms=1_000, lease_ms=60_000):
        records += more
    return records


@pytest.mark.parametrize("limit", [{"length_max": 2}, {"length_bytes_max": 700_000}])
@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish", "reject-publish-dlx"])
@with_client(nodes=1)
async def test_a_length_limit(_cluster, client, *, limit, overflow):
    await client.routing.declare_queue("jobs", overflow=overflow, dead_letter_exchange="x", **limit)
    assert await redrive_five(client) == 2


@pytest.mark.parametrize(
    ("limit", "fitting"), [({"retention_bytes": 1 << 20}, 3), ({"record_bytes_max": 1_000}, 0)]
)
@with_client(nodes=1)
async def test_a_limit_of_the_topic(_cluster, client, *, limit, fitting):
    await client.admin.create_topic("jobs", **limit)
    await client.admin.create_subscription("jobs", "queue", kind="queue")
    assert await redrive_five(client) == fitting
