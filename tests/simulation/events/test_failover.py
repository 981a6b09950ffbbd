"""Checks that events survive their node, and wait for a controller."""

import asyncio

import pytest

from quorumq.v1 import queues_pb2 as pb
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.api.declared import Declared, declared
from tests.simulation.events.harness import events, history, native, why_missing

pytestmark = pytest.mark.longer


@with_api
async def test_an_answered_deletion_survives_its_node_and_a_restart_of_all(cluster):
    await (await declared(cluster)).publish(b"1", b"2")
    leader = cluster.brokers()[0].controller.leader_node
    await api_of(cluster, leader).queues.delete_queue(pb.DeleteQueueRequest(name="q"), native())
    await cluster.nodes[leader].crash()
    await asyncio.sleep(5)
    assert "with 2 messages" in await why_missing(api_of(cluster, leader % 3 + 1), "q")
    for node in cluster.nodes.values():
        if node.is_up:
            await node.stop()
    for node in cluster.nodes.values():
        node.start()
    await asyncio.sleep(10)
    for node_id in cluster.nodes:
        assert await history(api_of(cluster, node_id)) == [("DeleteQueue", 2)]


@pytest.mark.exhaustive
@with_api
async def test_a_purge_without_a_controller_is_recorded_once_later(cluster):
    request = pb.DeclareQueueRequest(name="q", replication_factor=1, shared=False)
    await api_of(cluster).queues.declare_queue(request, native())
    queue = Declared(cluster, "q")
    queue.via = queue.leader_node.node_id
    await queue.publish(b"1", b"2")
    others = [node for node in cluster.nodes.values() if node.node_id != queue.via]
    for node in others:
        await node.crash()
    async with asyncio.timeout(1):
        await queue.api.queues.purge_queue(pb.PurgeQueueRequest(name="q"), native())
    await asyncio.sleep(15)
    for node in others:
        node.start()
    await asyncio.sleep(10)
    (event,) = await events(others[0].services.api)
    assert (event.operation, event.count, event.messages) == ("PurgeQueue", 1, 2)

    machine = others[0].broker.cluster.machine
    applied = machine.applied_index
    await events(queue.api)
    await asyncio.sleep(30)
    assert machine.applied_index == applied, "an idle event log writes nothing"


@with_api
async def test_each_leader_reports_only_its_own_drops(cluster):
    queue = await declared(cluster, length_max=1)
    leader = queue.avoid_leader()
    await queue.publish(b"1", b"2", b"3")
    await asyncio.sleep(12)
    await leader.crash()
    await queue.publish(b"4")
    leader.start()
    await asyncio.sleep(5)
    assert await history(queue.api) == [("LengthLimit", 3)]
