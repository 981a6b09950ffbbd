"""A file that the release has applied can be applied again, and every node previews its queues."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from node.definitions.source import DefinitionsSource
from node.local_cluster import LocalCluster
from quorumq import Client, connect

_FILE = """
queues: [{name: previewed, storage: {partitions: 3}}, {name: previewed.dead}]
exchanges: [{name: EXCHANGE, type: fanout}]
bindings: [{source: EXCHANGE, queue: previewed.dead}]
policies: [{name: previewed, pattern: ^previewed$, settings: {dead_letter_exchange: EXCHANGE}}]
"""


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def apply(exchange: str) -> None:
        text = _FILE.replace("EXCHANGE", exchange)
        await DefinitionsSource.parse(text.encode(), "file").apply_without_loss(client)

    await apply("previewed.old")
    for number in range(9):
        await client.send("previewed", b"job", key=b"%d" % number)
    yield
    await apply("previewed.new")
    limit: dict[str, Any] = {
        "length_max": 0,
        "dead_letter_exchange": "previewed.new",
        "validate_only": True,
    }
    for server in cluster.servers.split(","):
        async with await connect(server) as local:
            checked = await local.policies.set_policy("previewed", "^previewed$", **limit)
        assert checked.impact.dead_lettered_messages == 9
        assert not checked.impact.may_delete_data
