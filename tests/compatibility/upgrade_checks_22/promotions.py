"""Dead letters of the earlier release reach a standby, and continue after its promotion."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from quorumq.errors import TopicNotFound
from tests.integration.drains import eventually
from tests.integration.mirrors import is_promoted, until_mirror, values

JOBS, DEAD = "promoted-jobs", "promoted-dead"


async def give_up(client: Client, value: bytes) -> None:
    await client.send(JOBS, value)
    (pulled,) = await client.pull(JOBS, "queue", 1, wait_ms=20_000)
    await client.settle([pulled.receipt], "dead_letter")
    await until_dead(client, value)


async def until_dead(client: Client, value: bytes) -> None:
    async def has_arrived() -> bool:
        try:
            return value in await values(client, DEAD)
        except TopicNotFound:  # A new mirror creates its topics in the background.
            return False

    await eventually(has_arrived)


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async with LocalCluster(1) as other, await connect(other.servers) as standby:
        for name in JOBS, DEAD:
            await client.admin.create_topic(name)
        await client.admin.create_subscription(JOBS, "queue", kind="queue", dead_letter_topic=DEAD)
        await give_up(client, b"before")
        yield
        await standby.mirrors.create_mirror(
            "dr", f"quorumq://{cluster.servers}", pattern="^promoted-"
        )
        await give_up(client, b"after")
        await until_dead(standby, b"after")
        await standby.mirrors.promote_mirror("dr", force=True)
        await until_mirror(standby, "dr", is_promoted)
        await give_up(standby, b"promoted")
        assert await values(standby, DEAD) == [b"before", b"after", b"promoted"]
