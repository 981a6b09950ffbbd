"""A delayed message for a topic is a schedule before version 17, and each kind is delivered."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.activemq.stomp.peer import peers
from tests.integration import backups

TOPIC = "reminders"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    def send(body: str, delay_ms: int) -> None:
        with peers([cluster.nodes[1].stomp_endpoint]) as connect:
            connect().send(f"/topic/{TOPIC}", body, AMQ_SCHEDULED_DELAY=delay_ms)

    async def has_holding_queue() -> bool:
        return any(f"{TOPIC}__delayed" in one.name for one in await client.admin.list_topics())

    await asyncio.to_thread(send, "old", 25_000)
    assert not await has_holding_queue()
    yield
    await asyncio.to_thread(send, "new" * 30_000, 500)  # This is too large for a schedule.
    assert await has_holding_queue()
    await backups.has_records(client, TOPIC, 2)
    assert sorted(await backups.values(client, TOPIC)) == [b"new" * 30_000, b"old"]
