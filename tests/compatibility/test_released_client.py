"""The released Python library predates added partitions, and works with them."""

from __future__ import annotations

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases


async def test_nothing_is_lost_while_a_topic_grows(
    cluster: LocalCluster, release: Releases
) -> None:
    async with await connect(cluster.servers) as client:
        await client.admin.create_topic("growing", partitions=2)
        await client.admin.create_subscription("growing", "workers", kind="queue")
    seen = await release("5c4ed57").program("growing_topic", cluster.servers, "growing")
    assert sorted(seen["consumed"]) == sorted(seen["sent"])
    assert sorted(seen["kept"]) == sorted(seen["sent"])
