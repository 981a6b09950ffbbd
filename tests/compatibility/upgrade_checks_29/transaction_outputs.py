"""No transaction consumes its input without its output, even one that the old release began."""

from contextlib import AsyncExitStack

import pytest

from quorumq import QuorumqError
from tests.integration.backups import pull, values

INPUT, OUTPUT = "outputs.in", "outputs.out"
_HOUR_MS = 3_600_000


async def _new_job(client):
    await client.routing.publish("", b"job", routing_key=INPUT)
    return await _job(client)


async def _job(client):
    (job,) = await pull(client, INPUT, "queue", 1, lease_ms=60_000)
    return job


async def _forward(client, job, queue, *, deletes=False):
    """The output is a step of its own, so that the coordinator logs two."""
    async with client.transaction() as tx:
        tx.publish("", b"result", routing_key=queue)
        await tx.flush()
        if deletes:
            await client.routing.delete_queue(queue)
        tx.ack(job)


async def check(cluster, client):
    for name in INPUT, OUTPUT, "outputs.early", "outputs.late":
        await client.routing.declare_queue(name)
    async with AsyncExitStack() as early_end:
        early = await early_end.enter_async_context(client.transaction(timeout_ms=_HOUR_MS))
        early.publish("", b"result", routing_key="outputs.early")
        await early.flush()
        yield

        await client.routing.delete_queue("outputs.early")
        job = await _new_job(client)
        early.ack(job)
        with pytest.raises(QuorumqError, match="deleted before the commit"):
            await early_end.aclose()
    job = await _job(client)
    with pytest.raises(QuorumqError, match="deleted before the commit"):
        await _forward(client, job, "outputs.late", deletes=True)
    await _forward(client, await _job(client), OUTPUT)
    assert await values(client, OUTPUT) == [b"result"]
