"""Waiting for what nodes do by themselves. They announce none of it, so it is asked for again and
again; every wait is bounded."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from quorumq import Client
from quorumq.v1 import admin_pb2
from tests.integration.load import WITHIN_S

_ASK_EVERY_S = 0.1


async def until_none(
    missing: Callable[[], Awaitable[object]], *, within_s: float = WITHIN_S
) -> None:
    """Until what is missing is nothing."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within_s
    while lack := await missing():
        assert loop.time() < deadline, f"after {within_s} s: {lack}"
        await asyncio.sleep(_ASK_EVERY_S)


async def in_sync(client: Client, topic: str) -> None:
    """Waits until all replicas that the topic should have are voters and have what it now holds."""
    # The leader's `in_sync` tolerates a lag of two heartbeats, so the indexes are compared too.
    log_ends: dict[int, int] = {}

    def is_complete(partition: admin_pb2.PartitionDescription, wanted: int) -> bool:
        replicas = partition.replicas
        voters = [one for one in replicas if one.role == admin_pb2.REPLICA_ROLE_VOTER]
        if len(replicas) != wanted or sum(one.in_sync for one in voters) != wanted:
            return False
        indexes = [one.match_index for one in voters]
        return min(indexes) >= log_ends.setdefault(partition.partition, max(indexes))

    async def lacking() -> list[str]:
        told = await client.admin.describe_topic(topic)
        wanted = told.topic.config.replication_factor
        return [
            f"partition {partition.partition}: {partition}"
            for partition in told.partitions
            if not is_complete(partition, wanted)
        ]

    await until_none(lacking)


async def nodes(client: Client) -> dict[int, admin_pb2.NodeInfo]:
    return {node.node_id: node for node in (await client.admin.get_cluster()).nodes}


async def ended(client: Client, operation: admin_pb2.Operation) -> list[admin_pb2.Operation]:
    """All news of it, as one who watches sees them; the last one is how it ended."""
    async with asyncio.timeout(WITHIN_S):
        return [news async for news in client.admin.watch_operation(operation.operation_id)]


async def until_logged(path: Path, text: str, *, start: int = 0) -> None:
    """Waits for text after the byte `start`. A node may answer before it has written its log."""

    async def missing() -> list[str]:
        return [] if text.encode() in path.read_bytes()[start:] else [text]

    await until_none(missing)
