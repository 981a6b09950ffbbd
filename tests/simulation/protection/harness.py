"""Sets a protection, expects its refusal, and makes dead letters."""

import asyncio

import pytest

from quorumq.errors import FailedPrecondition
from quorumq.v1.queues_pb2 import QueueConfig

JOBS = "prod.jobs"
ANYWAY = {"allow_data_loss": True}
TO_REVIEW = {"dead_letter_exchange": "", "dead_letter_routing_key": "review"}
TO_EXCHANGE = QueueConfig(dead_letter_exchange="failed", dead_letter_routing_key="key")


def refused():
    return pytest.raises(FailedPrecondition, match=r"is protected.*To lift that")


async def protect(client, by_policy=False, name=JOBS):
    if by_policy:
        await client.policies.set_policy("guard", r"^prod\.", protected=True)
    else:
        await client.admin.alter_topic(name, protected=True)


async def filled(client, name, count, **settings):
    await client.routing.declare_queue(name, prefers_shared=True, **settings)
    for _ in range(count):
        await client.send(name, name.encode())


async def give_up(client, name, count):
    deliveries = await client.pull(name, "queue", count)
    assert len(deliveries) == count
    await client.settle([one.receipt for one in deliveries], "dead_letter")
    await asyncio.sleep(1)


async def protected_review(client):
    """Declares a protected queue that has room for two more messages."""
    await filled(client, "review", 4, length_max=6)
    await protect(client, name="review")


async def bodies(client, name):
    await asyncio.sleep(5)
    return [one.record.value async for one in client.admin.browse_records(name, "queue")]
