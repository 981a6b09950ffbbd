"""Records that a waiting consumer returns keep their priorities, whichever release leased them."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client, RecordOptions

_QUEUE, _PRIORITIES = "prioritized", (1, 7, 4)


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.routing.declare_queue(_QUEUE, priority_max=9)
    await _receive_and_return(client)
    yield
    await _drain(client)
    await _receive_and_return(client)
    await _drain(client)


async def _receive_and_return(client: Client) -> None:
    async with client.consumer(_QUEUE, "queue", window_records=10) as consumer:
        held = []
        for priority in _PRIORITIES:
            await client.send(_QUEUE, b"%d" % priority, options=RecordOptions(priority=priority))
            held.append(await anext(consumer))
    assert [int(message.value) for message in held] == list(_PRIORITIES)


async def _drain(client: Client) -> None:
    async with client.consumer(_QUEUE, "queue", window_records=1) as consumer:
        for priority in sorted(_PRIORITIES, reverse=True):
            message = await anext(consumer)
            assert int(message.value) == priority
            message.ack()
