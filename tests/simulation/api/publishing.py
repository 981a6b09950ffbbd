"""Publishes single records through the broker API, and inspects the nodes' publishers."""

from node.api.topics.publishing import Published
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of


async def create(cluster, **config):
    """Creates the topic `jobs`, and returns its row."""
    request = admin.CreateTopicRequest(name="jobs", config=config)
    await api_of(cluster).admin.create_topic(request, ANYONE)
    topic = cluster.nodes[1].broker.catalog.topic_by_name("default/jobs")

    def is_ready(group_id):
        local = cluster.leader(group_id)
        wanted = settings_of(topic).machine.dedup_window_count
        is_leading = local is not None and local.store.leader_term
        return is_leading and local.store.machine.settings.dedup_window_count == wanted

    await cluster.until(lambda: all(map(is_ready, topic.group_ids)), "the topic's settings")
    return topic


async def send(api, value=b"", context=ANYONE, **fields):
    (outcome,) = await api.publisher.publish("jobs", [Record(value=value, **fields)], context)
    return outcome


def reasons(outcomes):
    return ["OK" if isinstance(one, Published) else one.reason for one in outcomes]


def leader_of(cluster, topic):
    return next(n for n, node in cluster.nodes.items() if node.is_up and leads(node, topic))


def leads(node, topic):
    return node.broker.router.led_here(topic.group_ids[0]) is not None


def held_bytes(cluster):
    return sum(node.services._publisher.held_bytes for node in cluster.nodes.values())
