"""Runs scenarios that use the broker API of a simulated cluster as protocol adapters do."""

from node.api.context import RequestContext
from node.api.records import decode_delivery
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.harness import simulated

ANYONE = RequestContext()


with_api = simulated(until_s=3_600)


def api_of(cluster, node_id=1):
    return cluster.nodes[node_id].services.api


async def receive(api, queue, count=10):
    request = pb.PullRequest(
        topic=queue.topic,
        subscription=queue.subscription,
        request_id="1",
        max_records=count,
        wait_ms=3_000,
    )
    response = await api.receive(request, ANYONE)
    return [record for delivery in response.deliveries for record in decode_delivery(delivery)]


async def stored(api, topic):
    """Returns the records of a topic by partition and offset."""
    return {
        (event.delivery.partition, one.offset): one.record
        async for event in api.fetch(pb.ReadRequest(topic=topic), ANYONE)
        if event.HasField("delivery")
        for one in decode_delivery(event.delivery)
    }
