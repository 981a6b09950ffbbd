"""Gives a simulated MQTT cluster a native client."""

from tests.conformance.delivery_backends import with_client
from tests.simulation.mqtt.harness import MqttCluster

administered = with_client(kind=MqttCluster, nodes=1)


def leader_of(cluster, topic, partition=0):
    """Returns the node that leads a partition of a topic in the default namespace."""
    catalog = max((one.catalog for one in cluster.brokers()), key=lambda one: one.version)
    group_id = catalog.topic_by_name(f"default/{topic}").group_ids[partition]
    nodes = (node for node in cluster.nodes.values() if node.is_up)
    return next(node for node in nodes if node.broker.router.led_here(group_id))


async def records_of(client, topic):
    async with client.reader(topic, follow=False) as reader:
        return [record async for record in reader]
