"""A cluster with a label keeps its listeners and its mirror of Redis through an upgrade."""

import pytest
import redis

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.v1 import mirrors_pb2
from tests.compatibility.upgrading import SETTINGS, upgrade_all
from tests.integration.mirrors import until_mirror, values
from tests.integration.watching import until_none
from tests.kafka.wire import WireConnection

pytestmark = pytest.mark.exhaustive


async def wrong_brokers(cluster):
    """Returns the lists of Kafka brokers that some node gives instead of the right one."""
    lists = []
    for node in cluster.nodes.values():
        with WireConnection(node.kafka_endpoint) as connection:
            brokers = connection.call("Metadata", 1, topics=[]).brokers
        lists.append({f"{broker.host}:{broker.port}" for broker in brokers})
    expected = {node.kafka_endpoint for node in cluster.nodes.values()}
    return [listed for listed in lists if listed != expected]


async def is_empty(client, topic):
    return not await values(client, topic)


async def test_listeners_stay_advertised_and_a_lost_stream_keeps_its_copy(release):
    old = release("11b16a28").environment
    settings = SETTINGS | {"cluster_label": "staging"}
    async with (
        LocalCluster(1, redis=True) as origin,
        LocalCluster(environment=old, settings=settings, kafka=True) as cluster,
        await connect(cluster.servers) as client,
    ):
        source_url = origin.nodes[1].redis_url
        with redis.Redis.from_url(source_url) as source:
            source.xadd("orders", {"value": "only copy"})
            await client.mirrors.create_mirror("moving", source_url)
            await until_mirror(client, "moving", lambda one: one.topics)
            await until_none(lambda: is_empty(client, "orders"))
            await upgrade_all(cluster, client)
            await until_none(lambda: wrong_brokers(cluster))

            # The upgrade notes have this step.
            paused = mirrors_pb2.MIRROR_STATE_PAUSED
            await until_mirror(client, "moving", lambda one: one.state == paused)
            await client.mirrors.resume_mirror("moving")
            source.delete("orders")
        await until_mirror(client, "moving", lambda one: one.set_aside_topics == 1)
        (copy,) = await client.admin.list_topics(namespace="set-aside")
        assert await values(client, copy.name) == [b"only copy"]
