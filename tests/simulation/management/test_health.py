"""Tests the health check that tells an operator whether a node may be stopped."""

import pytest

from cluster.worker_address import WORKER_ID_STEP
from node.server.http_port import HttpPort
from tests.simulation.amqp10.harness import with_amqp10
from tests.simulation.management.harness import Caller
from tests.simulation.protocol_servers import NO_PORT, server_parts

pytestmark = pytest.mark.longer


@pytest.mark.parametrize("has_queue", [False, True])
@with_amqp10(nodes=2, workers=2)
async def test_a_worker_counts_the_other_workers_of_its_node(cluster, *, has_queue):
    worker = cluster.nodes[WORKER_ID_STEP + 2]
    server = HttpPort(server_parts(worker, worker.broker, worker=1), NO_PORT)
    await server._runner.setup()
    api = Caller(server, "guest", "guest")
    if has_queue:
        await api.put("queues/%2F/q", durable=True)

    cluster.network.partition([2], [worker.node_id])
    await cluster.until(lambda: not worker.broker.router.reaches(2), "a silent worker")
    status, answer = await api.send("GET", "health/checks/node-is-quorum-critical")
    assert status == 503, answer
    assert "would lose" in answer["reason"]
    assert bool(answer["queues"]) == has_queue
    await server.close(grace_s=0.0)
