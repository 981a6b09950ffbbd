"""What the earlier release has stored can be offloaded."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.integration.backups import values
from tests.integration.watching import until_none

_TOPIC, _LOCAL_BYTES = "tiered", 100_000


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    store, sent = cluster.base_dir / "remote", [os.urandom(50_000) for _ in range(12)]
    store.mkdir()
    await client.admin.create_topic(_TOPIC)
    for value in sent:
        await client.send(_TOPIC, value)
    for node in cluster.nodes.values():  # Each reads it when it is upgraded.
        node.settings["remote_store"] = str(store)
    yield
    await client.admin.alter_topic(_TOPIC, local_retention_bytes=_LOCAL_BYTES)

    async def local_records() -> int:
        (partition,) = (await client.admin.describe_topic(_TOPIC)).partitions
        return max(0, 10 - partition.local_offset)

    await until_none(local_records)
    assert await values(client, _TOPIC) == sent
