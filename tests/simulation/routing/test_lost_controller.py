"""Tests what a node still sends while it has no contact with the controller's leader."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.messaging.routing.barrier import LEASE_S
from node.protocols.activemq.destinations.errors import Problem
from node.protocols.amqp import methods as m
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp.publishers import bodies, confirmed, confirming
from tests.simulation.destinations.harness import fails, with_destinations


def controller(cluster, node_id):
    return cluster.nodes[node_id].broker.controller.leader_node


async def lone_queue(cluster, name):
    """Creates a queue with one replica, and returns the node that holds it."""
    request = DeclareQueueRequest(name=name, replication_factor=1)
    await cluster.api().routing.declare_queue(request, RequestContext())
    (group_id,) = cluster.brokers()[0].catalog.topic_by_name(f"default/{name}").group_ids
    return next(n for n, node in cluster.nodes.items() if node.broker.replicas.get(group_id))


async def cut_off(cluster, node_id):
    cluster.network.isolate(node_id, cluster.nodes)
    await asyncio.sleep(LEASE_S + 1)


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_sends_to_a_named_queue_continue_and_all_others_wait(cluster):
    alone = await lone_queue(cluster, "jobs")
    named, bound, unknown = [await confirming(cluster, alone) for _ in range(3)]
    await bound.call(m.QueueBind(queue="jobs", exchange="amq.direct", routing_key="key"))
    jms, other_jms = cluster.jms(alone), cluster.jms(alone)
    await other_jms.send("jobs.>", "before")
    await cut_off(cluster, alone)
    await (await cluster.channel(alone % 3 + 1)).declare("new")

    bound.publish("key", b"bound", exchange="amq.direct")
    unknown.publish("new", b"new")
    matching = asyncio.create_task(other_jms.send("jobs.>", "pattern"))
    async with asyncio.timeout(2):
        for count, body in enumerate((b"first", b"second"), 1):
            named.publish("jobs", body)
            assert await confirmed(named, count) == [True] * count
        await jms.send("jobs", "third", "fourth")
    await asyncio.sleep(5)
    assert not bound.events
    assert not unknown.events
    assert not matching.done()

    cluster.network.heal()
    assert await confirmed(bound, 1) == await confirmed(unknown, 1) == [True]
    await matching
    stored = await bodies(cluster, "jobs")
    assert stored[:5] == [b"before", b"first", b"second", b"third", b"fourth"]
    assert sorted(stored[5:]) == [b"bound", b"pattern"]
    assert await bodies(cluster, "new") == [b"new"]


@pytest.mark.exhaustive
@with_destinations(nodes=3)
async def test_no_send_is_confirmed_for_a_queue_that_was_replaced_meanwhile(cluster):
    far = controller(cluster, 1) % 3 + 1
    near = await cluster.channel(far % 3 + 1)
    await near.declare("jobs")
    plain, transacted = await confirming(cluster, far), await cluster.channel(far)
    await transacted.call(m.TxSelect())
    await cut_off(cluster, far)
    await near.call(m.QueueDelete(queue="jobs"))
    await near.declare("jobs")

    plain.publish("jobs", b"plain")
    transacted.publish("jobs", b"transacted")
    sending = asyncio.create_task(cluster.jms(far).send("jobs", "jms"))
    await asyncio.sleep(2)
    cluster.network.heal()
    assert await confirmed(plain, 1) == [False]
    with fails(Problem.UNAVAILABLE, "was deleted while"):
        await sending
    with pytest.raises(ClosedByServer, match="was deleted while"):
        await transacted.call(m.TxCommit())

    await asyncio.sleep(1)
    plain.publish("jobs", b"repeated")
    assert await confirmed(plain, 2) == [False, True]
    assert await bodies(cluster, "jobs") == [b"repeated"]


@with_destinations(nodes=3)
async def test_the_controller_moves_to_the_node_that_reaches_both_ends_of_a_cut(cluster):
    former = controller(cluster, 1)
    far, middle = (n for n in cluster.nodes if n != former)
    channel = await confirming(cluster, far)
    await channel.declare("own", exclusive=True)
    await channel.call(m.QueueBind(queue="own", exchange="amq.direct", routing_key="old"))
    cluster.network.partition([former], [far])
    await cluster.until(lambda: controller(cluster, far) == middle, "transfer", within_s=LEASE_S)

    await channel.call(m.QueueBind(queue="own", exchange="amq.direct", routing_key="new"))
    leadership = cluster.nodes[far].broker.cluster.leader_of(0)
    for count, key in enumerate(("old", "new") * 5, 1):
        channel.publish(key, exchange="amq.direct")
        assert await confirmed(channel, count) == [True] * count
        await asyncio.sleep(1)
    assert await channel.count("own") == 10
    assert cluster.nodes[far].broker.cluster.leader_of(0) == leadership
