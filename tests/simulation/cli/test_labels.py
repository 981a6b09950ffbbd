"""Statistics and advice use the words and counts that the owners of resources know."""

import asyncio

import pytest

from node.cli.framework.labels import subscription_label
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.groups.harness import SimulatedMember
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.mqtt.client import MqttClient


@pytest.mark.longer
@with_every_client
async def test_each_subscription_is_named_as_its_protocol_names_it(clients):
    cluster = clients.cluster
    async with await ClusterBackend(cluster).connect() as client:
        await client.routing.declare_queue("mail:outbound")
        for topic in "orders", "refunds":
            await client.admin.create_topic(topic)
        await SimulatedMember(cluster, "billing", "default/orders").commit(0)
        await client.admin.create_subscription("refunds", "billing", kind="queue")
        await clients.redis.call("XGROUP", "CREATE", "events", "workers", "$", "MKSTREAM")
        device = MqttClient(clients.node.mqtt, cluster.new_peer())
        await device.open("door 1", clean_start=False, session_expiry=3_600)
        await device.subscribe("pictures")
        await device.disconnect()
        await asyncio.sleep(2)

        statistics = await client.admin.get_statistics()
        found = statistics.subscriptions
        assert {subscription_label(one.topic, one.name, one.known_as) for one in found} == {
            "queue default/mail:outbound",
            "consumer group billing of default/orders",
            "subscription billing of default/refunds",
            "Redis group workers of default/events",
            "MQTT session default/door 1",
        }
        counts = (await client.admin.get_cluster()).counts
        assert counts.internal_partitions > 0
        assert counts.partitions - counts.internal_partitions == statistics.totals.partitions
