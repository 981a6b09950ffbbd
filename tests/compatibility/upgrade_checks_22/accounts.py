"""Existing queues start counting at the upgrade, with the messages that they still have."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.accounts import terms

_TOPICS = {"counted-shared": "shared", "counted-dedicated": "dedicated"}


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    for topic, placement in _TOPICS.items():
        await client.admin.create_topic(topic, placement=placement)
        await client.admin.create_subscription(topic, "queue", kind="queue")
        for _ in range(9):
            await client.send(topic, b"job")
        await client.admin.seek(topic, "queue", 2, allow_data_loss=True)
        (pulled,) = await client.pull(topic, "queue", 1, wait_ms=10_000)
        await client.settle([pulled.receipt], "dead_letter")
        assert not (await client.admin.describe_subscription(topic, "queue")).HasField("account")
    yield
    for topic in _TOPICS:
        await client.admin.seek(topic, "queue", 5, allow_data_loss=True)
        account = (await client.admin.describe_subscription(topic, "queue")).account
        assert terms(account) == dict(received=6, seek=2, waiting=4)
        assert account.began_late
