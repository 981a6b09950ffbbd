"""Runs scenarios that use the broker API of a simulated cluster as protocol adapters do."""

from node.api.context import RequestContext
from node.api.records import decode_delivery
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.cluster import SimCluster
from tests.simulation.loop import run_simulation

ANYONE = RequestContext()


def simulate(scenario, *, seed=1, nodes=3, workers=1, prepare=lambda cluster: None):
    """Runs `scenario(cluster)` on a cluster, which `prepare(cluster)` may configure first."""

    async def main(random):
        cluster = SimCluster(random, nodes=nodes, workers=workers)
        prepare(cluster)
        await cluster.start()
        await scenario(cluster)
        await cluster.close()

    run_simulation(main, seed=seed, until_s=3_600)


def simulated(scenario=None, *, nodes=3):
    """Turns `scenario(cluster)` into a test. One node is several times faster than three."""
    if scenario is None:
        return lambda scenario: simulated(scenario, nodes=nodes)

    def test():
        simulate(scenario, nodes=nodes)

    return test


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
