"""A topic that had reached the former limit of 1,000 queue subscriptions can get more."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client
from quorumq.errors import QuotaReached

_TOPIC, _OLD_LIMIT, _AT_ONCE = "many-queues", 1_000, 50


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def subscribe(number: int) -> None:
        await client.admin.create_subscription(_TOPIC, f"pod-{number}", kind="queue")

    await client.admin.create_topic(_TOPIC)
    for first in range(0, _OLD_LIMIT, _AT_ONCE):
        await asyncio.gather(*map(subscribe, range(first, first + _AT_ONCE)))
    with pytest.raises(QuotaReached):
        await subscribe(_OLD_LIMIT)
    yield
    await subscribe(_OLD_LIMIT)
    await client.send(_TOPIC, b"next")
    async with client.consumer(_TOPIC, f"pod-{_OLD_LIMIT}") as consumer:
        assert (await anext(consumer)).value == b"next"
    await client.admin.delete_topic(_TOPIC)
