"""Tests how operators see exclusive queues."""

import pytest

from quorumq.v1 import queues_pb2 as pb
from tests.simulation.api.adapters import with_api
from tests.simulation.api.secured import refused, root, secured
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.transient.harness import OwningConnection, RecordingReceiver, send


async def listed(caller, **fields):
    return await caller.call("list_queues", pb.ListQueuesRequest, **fields)


@with_api
async def test_exclusive_queues_are_listed_among_the_others_but_stay_locked(cluster):
    caller = RoutingCaller(cluster)
    await caller.queues("b")
    queue = await OwningConnection(cluster, 2).declare("a@host", length_max=5)
    await OwningConnection(cluster, 1).declare("c")
    await RecordingReceiver.of(queue, prefetch=1)
    for _ in range(3):
        await send(cluster, 1, "a@host", b"")
    described = pb.QueueInfo(name="a@host", namespace="default", exclusive_node_id=2)
    counted = pb.QueueInfo(
        config={"length_max": 5}, ready_messages=2, unacknowledged_messages=1, consumers=1
    )
    counted.delayed_messages = 0
    counted.MergeFrom(described)
    first = await listed(caller, page_size=2)
    rest = await listed(caller, page_token=first.next_page_token)
    assert [one.name for one in (*first.queues, *rest.queues)] == ["a@host", "b", "c"]
    since_ms = first.queues[0].account.since_ms
    counted.account.MergeFrom(
        pb.MessageAccount(since_ms=since_ms, received=3, waiting=2, in_flight=1)
    )
    assert first.queues[0] == counted
    assert (await caller.call("get_queue", pb.GetQueueRequest, name="a@host")).queue == counted
    assert not (await listed(RoutingCaller(cluster, namespace="other"))).queues
    with refused("OPERATION_CONFLICT"):
        await caller.call("delete_queue", pb.DeleteQueueRequest, name="a@host")
    with refused("OPERATION_CONFLICT"):
        await caller.call("purge_queue", pb.PurgeQueueRequest, name="a@host")
    await cluster.nodes[2].crash()
    assert (await listed(caller)).queues[0] == described


@pytest.mark.longer
@secured
async def test_an_exclusive_queue_is_hidden_from_users_without_a_right_on_it(setup):
    connection = OwningConnection(setup.cluster, 1, root())
    for name in ("mine", "theirs"):
        await connection.declare(name)
    caller = RoutingCaller(setup.cluster, 2, await setup.user("ann", "consume default/mine"))
    assert [one.name for one in (await listed(caller, all_namespaces=True)).queues] == ["mine"]
    with refused("PERMISSION_DENIED"):
        await caller.call("get_queue", pb.GetQueueRequest, name="theirs")
