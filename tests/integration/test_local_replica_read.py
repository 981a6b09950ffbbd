"""The final read of a fault test cannot be served by another node's replica."""

import pytest

from jepsen.clients.replica import read_local_replica
from node.local_cluster import LocalCluster
from quorumq import Client
from quorumq.errors import Unavailable

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_only_the_node_with_the_replica_serves_it(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    await client.admin.create_topic(topic, partitions=1, replication_factor=1)
    async with client.producer(topic) as producer:
        for value in (b"first", b"second"):
            await producer.send_and_wait(value)
    (replica,) = (await client.admin.describe_topic(topic)).partitions[0].replicas
    for node_id, node in cluster.nodes.items():
        where = node.client_endpoint, node.metrics_endpoint, topic, 0
        if node_id == replica.node_id:
            assert await read_local_replica(*where, 0) == []
            assert await read_local_replica(*where, 1) == [(0, b"first")]
        else:
            with pytest.raises(Unavailable, match="relayed"):
                await read_local_replica(*where, 1)
