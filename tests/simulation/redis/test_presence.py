"""Checks which consumers of a group operators see as connected."""

import asyncio

import pytest

from node.api.admin.connections import activity
from node.api.admin.connections.filters import Selection
from node.api.admin.connections.model import ConsumerState
from node.delivery.redis_groups import presence
from node.server.observability.replica_metrics import replica_metrics
from quorumq.v1 import connections_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.entries.harness import leading
from tests.simulation.groups.harness import SimulatedMember, filled_topic
from tests.simulation.redis.harness import with_redis


def read(name, *options):
    return "XREADGROUP", "GROUP", "g", name, *options, "STREAMS", "s", ">"


async def seen(cluster, native):
    """Returns the node of each consumer, after checking that both counts agree with that."""
    nodes = {one.consumer_name: one.node_id for one in await native.admin.list_sessions("s", "g")}
    node_id, local = leading(cluster, "s")
    broker = cluster.nodes[node_id].broker
    families = await replica_metrics(broker.cluster, broker.catalog, [local])
    (gauge,) = (one for one in families if one.name == "quorumq_subscription_consumers")
    (figures,) = (await native.admin.get_statistics("s")).subscriptions
    assert gauge.samples[0].value == figures.consumers == sum(map(bool, nodes.values()))
    return nodes


@pytest.mark.longer
@with_redis
async def test_a_consumer_counts_while_its_connection_is_open(cluster):
    gone, working, blocked = (cluster.connect(n) for n in (1, 2, 3))
    await gone.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    await gone.call("XADD", "s", "*", "f", "v")
    await gone.call(*read("gone"))
    await working.call(*read("working"))
    blocked.send(*read("blocked", "BLOCK", 0))
    async with await ClusterBackend(cluster).connect() as native:
        await asyncio.sleep(0.1)
        assert await seen(cluster, native) == {"gone": 1, "working": 2, "blocked": 3}
        gone.close()
        await cluster.nodes[3].crash()
        await asyncio.sleep(20)
        assert await seen(cluster, native) == {"gone": 0, "working": 2, "blocked": 0}


def test_a_silent_consumer_stops_counting_unless_it_is_blocked(monkeypatch):
    monkeypatch.setattr(presence, "SILENT_S_MAX", 8)
    monkeypatch.setattr(activity, "POLLER_LISTED_S", 8)

    async def scenario(cluster):
        silent, blocked = cluster.connect(), cluster.connect()
        await silent.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
        await silent.call(*read("silent"))
        blocked.send(*read("blocked", "BLOCK", 0))
        await asyncio.sleep(20)
        async with await ClusterBackend(cluster).connect() as native:
            assert await seen(cluster, native) == {"silent": 0, "blocked": 1}
            assert (await native.admin.list_consumers(topic="s", subscription="g")).total == 1

    with_redis.run(scenario, nodes=1)


@with_redis(nodes=1)
async def test_a_kafka_member_is_no_consumer_of_a_redis_group_with_the_same_name(cluster):
    await cluster.connect().call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    await filled_topic(cluster, "default/orders")
    await SimulatedMember(cluster, "g", "default/orders").enter()
    member = ConsumerState(pb.CONSUMER_KIND_GROUP_MEMBER, subscription="g", group="g")
    catalog = cluster.nodes[1].broker.controller.catalog
    for topic in ("orders", "s"):
        selection = Selection(pb.ConnectionFilter(topic=topic, subscription="g"), catalog)
        assert selection.matches_consumer(member, True) == (topic == "orders")
