"""Nodes of both releases answer each other's previews, and a file applies through either."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from node.cli.definitions.source import DefinitionsSource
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
        await DefinitionsSource(text.encode(), "file").apply_without_loss(client)

    await apply("previewed.old")
    for number in range(9):
        await client.send("previewed", b"job", key=b"%d" % number)
    for exchange in ("previewed.mixed", "previewed.new"):
        yield
        await apply(exchange)
        limit: dict[str, Any] = {
            "length_max": 0,
            "dead_letter_exchange": exchange,
            "validate_only": True,
        }
        for server in cluster.servers.split(","):
            async with await connect(server) as local:
                checked = await local.policies.set_policy("previewed", "^previewed$", **limit)
            # An earlier leader does not list its dead letters, which then count as deleted.
            assert checked.impact.deleted_messages + checked.impact.dead_lettered_messages == 9
    assert not checked.impact.may_delete_data
