"""Inspects the failing stream of tests/conformance/failing_streams.py in a simulated cluster."""

from tests.conformance.failing_streams import letters
from tests.conformance.stream_readers import STREAM, TOPIC


def leader_of(cluster, partition=0):
    """Returns the leading replica, and the subscription's id."""
    catalog = cluster.brokers()[0].controller.catalog
    topic = catalog.topic_by_name(f"default/{TOPIC}")
    subscription = catalog.subscription_by_name(topic.number, STREAM)
    return cluster.leader(topic.group_ids[partition]), subscription.subscription_id


async def letter_places(client):
    headers = [letter.header_map for letter in await letters(client)]
    prefix = "quorumq-dead-letter-"
    return sorted((one[prefix + "partition"], one[prefix + "offset"]) for one in headers)
