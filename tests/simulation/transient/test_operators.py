"""Tests that operators can purge and delete queues that are not at their disposal."""

import pytest

from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.admin_pb2 import CreateTopicRequest
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.secured import refused, root, secured
from tests.simulation.transient.harness import (
    OwningConnection,
    RecordingReceiver,
    names_in_catalog,
    send,
)


@with_api
async def test_force_purges_and_deletes_an_exclusive_queue_through_any_node(cluster):
    for node_id in (1, 2):
        queues, connection = api_of(cluster, node_id).queues, OwningConnection(cluster, 2)
        receiver = await RecordingReceiver.of(await connection.declare("q"), prefetch=1)
        for _ in range(3):
            await send(cluster, 1, "q", b"")
        for condition, text in (("if_unused", "in use"), ("if_empty", "not empty")):
            request = pb.DeleteQueueRequest(name="q", force=True, **{condition: True})
            with refused("OPERATION_CONFLICT", text):
                await queues.delete_queue(request, ANYONE)
        purged = await queues.purge_queue(pb.PurgeQueueRequest(name="q", force=True), ANYONE)
        assert purged.purged_messages == 2
        await send(cluster, 1, "q", b"")
        deleted = await queues.delete_queue(pb.DeleteQueueRequest(name="q", force=True), ANYONE)
        assert (deleted.existed, deleted.deleted_messages) == (True, 2), "one is ready, one is held"
        assert receiver.cancellation == "SUBSCRIPTION_NOT_FOUND"
        assert not names_in_catalog(cluster, 2)


@pytest.mark.longer
@secured
async def test_a_forced_purge_needs_admin(setup):
    await OwningConnection(setup.cluster, 1, root()).declare("q")
    request = pb.PurgeQueueRequest(name="q", force=True)
    ann = await setup.user("ann", "consume default/q")
    with refused("PERMISSION_DENIED"):
        await setup.api.queues.purge_queue(request, ann())
    await setup.grant("ann", "admin default/q")
    assert await setup.api.queues.purge_queue(request, ann()) == pb.PurgeQueueResponse()


@pytest.mark.longer
@with_api
async def test_a_queue_without_a_leader_can_be_deleted_unless_there_is_a_condition(cluster):
    catalog = cluster.nodes[1].broker.catalog
    for name in "abc":
        await api_of(cluster).admin.create_topic(
            CreateTopicRequest(name=name, config={"replication_factor": 1}), ANYONE
        )
        await api_of(cluster).queues.declare_queue(pb.DeclareQueueRequest(name=name), ANYONE)
    broker = cluster.nodes[1].broker
    leaders = {
        broker.cluster.leader_of(catalog.topic_by_name(f"default/{name}").group_ids[0])[0]: name
        for name in "abc"
    }
    victim = max(leaders)
    await cluster.nodes[victim].crash()
    queues, name = api_of(cluster, victim % 3 + 1).queues, leaders[victim]
    with refused("NO_LEADER"):
        await queues.delete_queue(pb.DeleteQueueRequest(name=name, if_empty=True), ANYONE)
    assert await queues.delete(name, ANYONE)
    assert await queues.find(name, ANYONE) is None
