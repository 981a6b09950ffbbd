"""Queues keep their messages and limits, whichever versions have created and opened them."""

import pytest

from quorumq import QuorumqError, connect

QUEUES = 6  # in each phase


async def check(cluster, client):
    names = []

    async def create(phase):
        async with await connect(cluster.nodes[1].client_endpoint) as caller:
            for name in (f"created-{phase}-{number}" for number in range(QUEUES)):
                await caller.routing.declare_queue(
                    name,
                    placement="shared",
                    length_max=1,
                    overflow="reject-publish",
                    idle_expiry_ms=3_600_000,
                )
                await caller.send(name, name.encode())
                names.append(name)

    await create("old")
    yield
    await create("new")
    for name in names:
        with pytest.raises(QuorumqError, match="maximum length"):
            await client.send(name, b"too many")
        (pulled,) = await client.pull(name, "queue", 10, wait_ms=10_000)
        assert pulled.record.value == name.encode()
