"""Tests that a failed deletion leaves no queue or exchange with only some of its bindings."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.messaging.routing import topology
from node.protocols.amqp import methods as m
from quorumq.v1.queues_pb2 import DeleteQueueRequest
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.routing.exchanges import RoutingCaller, bind_all, numbered

BINDINGS = 30


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch):
    monkeypatch.setattr(topology, "_DROPPED_AT_ONCE_MAX", 5)


@with_amqp
async def test_an_exclusive_queue_that_cannot_be_reached_keeps_its_bindings(cluster):
    caller = RoutingCaller(cluster)
    channel = await cluster.channel(2)
    await channel.declare("q", exclusive=True)
    for key in range(BINDINGS):
        await channel.call(m.QueueBind(queue="q", exchange="amq.topic", routing_key=str(key)))
    await cluster.nodes[2].crash()
    caller.context = lambda: RequestContext(deadline=asyncio.get_running_loop().time() + 3)
    with pytest.raises(RequestRefused):
        await caller.call("delete_queue", DeleteQueueRequest, name="q", force=True)
    assert len(cluster.nodes[1].broker.catalog.bindings) == BINDINGS


@pytest.mark.longer
@pytest.mark.parametrize("end", ["queue", "exchange"])
@pytest.mark.parametrize("trouble", ["cancellation", "outage"])
@with_amqp
async def test_a_deletion_that_has_removed_bindings_is_completed(cluster, *, trouble, end):
    caller, catalog = RoutingCaller(cluster), cluster.nodes[1].broker.catalog
    await caller.queues("q")
    await caller.exchange("x", "topic")
    await bind_all(caller, numbered("x", count=BINDINGS))
    deletion = asyncio.create_task(
        caller.call("delete_queue", DeleteQueueRequest, name="q")
        if end == "queue"
        else caller.delete("x")
    )
    await cluster.nodes[1].broker.controller.shows(catalog.version + 1)
    assert 0 < len(catalog.bindings) < BINDINGS
    if trouble == "cancellation":
        deletion.cancel()
    else:
        for node_id in (2, 3):
            await cluster.nodes[node_id].crash()
        with pytest.raises(RequestRefused):
            await deletion
        for node_id in (2, 3):
            cluster.nodes[node_id].start()
    await cluster.until(lambda: not catalog.bindings, "deletion")
    left = catalog.topic_by_name("default/q"), catalog.exchange("default", "x")
    assert [one is None for one in left] == [end == "queue", end == "exchange"]
