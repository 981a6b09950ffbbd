"""Tests Redis entries after an upgrade from a release without them."""

from __future__ import annotations

import asyncio

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import SETTINGS, stop_and_upgrade, upgrade
from tests.integration.backups import produce, values
from tests.simulation.entries.harness import assert_rising
from tests.simulation.redis.harness import decode_reply, encode_command

_END = b"$3\r\nend\r\n"


async def call(endpoint: str, *args: object):
    host, _, port = endpoint.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(encode_command(*args) + encode_command("ECHO", "end"))
    data = await reader.readuntil(_END)
    writer.close()
    await writer.wait_closed()
    return decode_reply(data)[0]


@pytest.mark.exhaustive
async def test_old_records_become_entries_once_all_nodes_are_upgraded(release: Releases) -> None:
    cluster = LocalCluster(
        environment=release("a23290fc").environment, settings=SETTINGS, redis=True
    )
    # The release does not know this setting, so each node gets it with its upgrade.
    ports = {n: node.settings.pop("redis_listen") for n, node in cluster.nodes.items()}
    async with cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("load")
        written = [b"%d" % n for n in range(150)]
        for value in written:
            await produce(client, "load", [value])
        for node_id, node in cluster.nodes.items():
            node.settings["redis_listen"] = ports[node_id]
        await stop_and_upgrade(cluster)
        written.append(b"after")
        await produce(client, "load", written[-1:])
        entries = await call(ports[1], "XRANGE", "load", "-", "+")
        assert [fields for _, fields in entries] == [[b"value", value] for value in written]
        added = await call(ports[2], "XADD", "load", "*", "value", "new")
        assert_rising([*(entry_id for entry_id, _ in entries), added])
        assert await call(ports[3], "XDEL", "load", entries.pop(5)[0]) == 1
        await upgrade(cluster, client, 1)
        assert (await call(ports[1], "XRANGE", "load", "-", "+"))[:-1] == entries
        assert await values(client, "load") == [*written[:5], *written[6:], b"new"]
