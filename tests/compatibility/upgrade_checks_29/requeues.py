"""A fast worker's requeues lose and repeat nothing, whether its node or the leader is older.

An old leader expects only acknowledgements on a link, and does not count the leases on their way.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from node.local_cluster import LocalCluster
from node.local_node import LocalNode
from node.protocols.amqp import methods as m
from quorumq import Client
from tests.compatibility.amqp_channels import amqp_channel
from tests.integration.watching import in_sync, until_none
from tests.simulation.amqp.client import ClientChannel
from tests.simulation.amqp.consumers import fill, qos

_QUEUE = "requeued"
_JOBS = 400
# Leasing ahead needs a steady rate of acknowledgements. These give it one even with slow flushes.
_PREFETCH = 50
_JOB_S = 0.004
_REQUEUED = range(100, _JOBS, 20)
_COUNTED = range(90, _JOBS - _PREFETCH, 100)


@asynccontextmanager
async def _worker(node: LocalNode) -> AsyncIterator[ClientChannel]:
    async with amqp_channel(node) as channel:
        await qos(channel, _PREFETCH)
        await channel.consume(_QUEUE)
        yield channel


async def _fill(node: LocalNode) -> None:
    """Fails if the queue still has a job of an earlier worker."""
    async with amqp_channel(node) as channel:
        await fill(channel, _QUEUE, _JOBS, durable=True)


async def _work(worker: ClientChannel, *, is_upgraded: bool = True) -> None:
    """Acknowledges all jobs, and requeues some of them once before that.

    Only an upgraded node keeps the jobs that are on their way to it from overtaking those.
    """
    next_new = 0
    acknowledged = 0
    requeued: dict[int, int] = {}  # the first job that must not overtake each
    while acknowledged < _JOBS:
        (job,) = await worker.take()
        number = int(job.body)
        if job.redelivered:
            assert requeued.pop(number, None), f"job {number} was repeated"
        else:
            assert number == next_new
            if is_upgraded:
                assert number < min(requeued.values(), default=_JOBS), f"{number} passed {requeued}"
            next_new += 1
        await asyncio.sleep(_JOB_S)
        if number in _COUNTED:
            await worker.until(lambda: len(worker.pending()) == _PREFETCH - 1)
            assert await worker.count(_QUEUE) == _JOBS - acknowledged - _PREFETCH
        if number in _REQUEUED and not job.redelivered:
            requeued[number] = acknowledged + _PREFETCH
            worker.send(m.BasicNack(delivery_tag=job.delivery_tag, requeue=True))
        else:
            worker.ack(job.delivery_tag)
            acknowledged += 1


async def _lead_on(client: Client, node_id: int) -> None:
    await in_sync(client, _QUEUE)
    await client.admin.transfer_leader(_QUEUE, 0, to_node_id=node_id)


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    first, second = cluster.nodes[1], cluster.nodes[2]
    await _fill(second)
    yield

    await _lead_on(client, 1)
    async with _worker(second) as worker:
        await _work(worker, is_upgraded=False)
    await _fill(first)
    await _lead_on(client, 2)
    async with _worker(first) as worker:
        await _work(worker)
    await _fill(first)
    async with _worker(first) as worker:  # It holds its jobs while the version changes.
        yield

        await _lead_on(client, 2)
        await _work(worker)

    async def unsettled() -> int:
        queue = await client.routing.get_queue(_QUEUE)
        return queue.ready_messages + queue.unacknowledged_messages

    await until_none(unsettled)
