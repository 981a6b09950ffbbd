"""Selectors and message groups work on the records of a release without them."""

from __future__ import annotations

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import SETTINGS, stop_and_upgrade, upgrade

RED = "color = 'red'"


async def consumed(client, subscription: str, **options) -> bytes:
    async with client.consumer("load", subscription, window_records=1, **options) as consumer:
        record = await anext(consumer)
        record.ack()
        await record.settled()
        return record.value


@pytest.mark.exhaustive
async def test_they_work_on_old_records(release: Releases) -> None:
    cluster = LocalCluster(environment=release("a23290fc").environment, settings=SETTINGS)
    async with cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("load")
        await client.admin.create_subscription("load", "q", kind="queue")
        async with client.producer("load") as producer:
            for number, color in enumerate(["blue", "red", "blue", "red"]):
                await producer.send_and_wait(b"%d" % number, key=b"a", headers={"color": color})

        await stop_and_upgrade(cluster)
        assert await consumed(client, "q", selector=RED) == b"1"
        assert [one.record.value for one in await client.pull("load", "q", 9, selector=RED)] == [
            b"3"
        ]
        assert await consumed(client, "q") == b"0"
        await client.admin.create_subscription(
            "load", "grouped", kind="queue", start="earliest", message_groups=True
        )
        (held,) = await client.pull("load", "grouped", lease_ms=120_000)
        for node_id in cluster.nodes:
            await upgrade(cluster, client, node_id)
        assert (held.record.value, await client.pull("load", "grouped", wait_ms=500)) == (b"0", [])
