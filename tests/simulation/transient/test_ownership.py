"""Tests who holds the name of an exclusive queue, also when nodes fail."""

import asyncio
from random import Random

import pytest

from node.api.queues.calls import QueueSpec
from node.api.queues.named_queues import QueueLocked
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.transient import service
from node.store.metadata.objects.commands import PutObject
from node.v1.transient_pb2 import TransientQueueDefinition
from quorumq.v1.queues_pb2 import DeleteQueueRequest, PurgeQueueRequest
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.secured import refused, secured
from tests.simulation.transient.harness import (
    OwningConnection,
    RecordingReceiver,
    controller_leader,
    names_in_catalog,
    now,
    send,
    service_of,
)

NAME = "celery@host.celery.pidbox"


@with_api
async def test_a_name_belongs_to_one_connection_until_it_closes(cluster):
    connections = [OwningConnection(cluster, n % 3 + 1) for n in range(6)]
    results = await asyncio.gather(*(c.declare(NAME) for c in connections), return_exceptions=True)
    (winner,) = (n for n, result in enumerate(results) if not isinstance(result, QueueLocked))
    owner, queue = connections.pop(winner), results[winner]
    assert await owner.declare(NAME) is await owner.find(NAME) is queue
    with refused("ALREADY_EXISTS"):
        await owner.declare(NAME, message_ttl_ms=5)
    for other in connections:
        with pytest.raises(QueueLocked):
            await other.find(NAME)
    # Each successor arrives while the catalog still has the name.
    for successor in connections:
        owner.owner.close()
        assert await successor.declare(NAME) is not queue
        owner = successor
    owner.owner.close()
    await owner.owner.released()
    assert not owner.api._service.transient.directory.all()
    assert not any(service_of(cluster, n).queues for n in cluster.nodes)


@with_api
async def test_replicated_and_exclusive_queues_share_their_names(cluster):
    connection, queues = OwningConnection(cluster, 2), api_of(cluster).queues
    await queues.declare("replicated", QueueSpec(), ANYONE)
    with pytest.raises(QueueLocked):
        await connection.declare("replicated")
    queue = await connection.declare("exclusive")
    with pytest.raises(RequestRefused):
        await queues.declare("exclusive", QueueSpec(), ANYONE)
    assert [one.name for one in await queues.list(ANYONE)] == ["replicated"]
    await send(cluster, 1, "exclusive", b"")
    request = DeleteQueueRequest(name=queue.name)
    assert (
        await connection.api.delete_queue(request, ANYONE, connection.owner)
    ).deleted_messages == 1
    assert (await queues.declare("exclusive", QueueSpec(), ANYONE))[1]


@pytest.mark.longer
@pytest.mark.parametrize("victim", ["leader", "follower"])
@with_api
async def test_a_client_redeclares_its_queue_elsewhere_after_a_kill(cluster, *, victim):
    await OwningConnection(cluster, 1).declare("warm-up", idle_expiry_ms=1)
    node_id = controller_leader(cluster)
    node_id = node_id if victim == "leader" else node_id % 3 + 1
    survivor = node_id % 3 + 1
    for name in (NAME, "abandoned"):
        await OwningConnection(cluster, node_id).declare(name)
    await cluster.nodes[node_id].crash()
    killed_at = now()
    outcome = send(cluster, survivor, NAME, b"for the old queue")
    queue = await OwningConnection(cluster, survivor).declare(NAME)
    assert await outcome is None
    assert now() - killed_at < 8
    assert (queue.message_count, names_in_catalog(cluster, survivor)) == (0, [NAME])


@with_api
async def test_a_restart_frees_the_names_of_the_earlier_process(cluster):
    await OwningConnection(cluster, 2).declare(NAME)
    await cluster.nodes[2].crash()
    cluster.nodes[2].start()
    await cluster.until(lambda: not names_in_catalog(cluster), "a free name", within_s=4)
    await OwningConnection(cluster, 2).declare(NAME)
    await cluster.nodes[2].stop()
    await cluster.until(lambda: not names_in_catalog(cluster), "a free name", within_s=1)


@pytest.mark.longer
@with_api
async def test_only_the_node_that_was_cut_off_for_long_loses_its_queues(cluster):
    connections = {n: OwningConnection(cluster, n) for n in cluster.nodes}
    queues = {n: await connection.declare(f"q{n}") for n, connection in connections.items()}
    receiver = await RecordingReceiver.of(queues[victim := controller_leader(cluster)])
    for seconds, lost in ((3, []), (20, [f"q{victim}"])):
        cluster.network.isolate(victim, cluster.nodes)
        if lost:
            with pytest.raises(QueueLocked):
                await connections[victim].find(f"q{victim % 3 + 1}")
        await asyncio.sleep(seconds)
        cluster.network.heal()
        await asyncio.sleep(10)
        assert [name for one in connections.values() for name in one.lost] == lost
    assert receiver.cancellation == "SUBSCRIPTION_NOT_FOUND"
    assert names_in_catalog(cluster) == [f"q{n}" for n in cluster.nodes if n != victim]
    assert cluster.nodes[victim].broker.counters.transient_lost_queues == 1


@with_api
async def test_the_queues_of_a_node_that_is_no_member_are_deleted(cluster):
    await OwningConnection(cluster, 1).declare("kept")
    value = TransientQueueDefinition(name="q", node_id=9, token=b"t").SerializeToString()
    put = PutObject(kind="queue", name="default/q", value=value, revision=0, request_id=1)
    await cluster.nodes[1].broker.controller.propose(put)
    assert names_in_catalog(cluster) == ["kept", "q"]
    await cluster.until(lambda: names_in_catalog(cluster) == ["kept"], "its end", within_s=2)


@pytest.mark.longer
@with_api
async def test_an_interrupted_declaration_leaves_nothing_behind(cluster):
    for step in range(12):
        connection = OwningConnection(cluster, 2)
        task = asyncio.ensure_future(connection.declare(f"q{step}"))
        await asyncio.sleep(step * 0.001)
        if step % 2:
            task.cancel()
        connection.owner.close()
        await asyncio.gather(task, return_exceptions=True)
    await asyncio.sleep(2)
    assert not names_in_catalog(cluster)
    assert not service_of(cluster, 2).queues


def test_simultaneous_declarations_stay_within_the_limit_of_a_node(monkeypatch):
    monkeypatch.setattr(service, "NODE_QUEUES_MAX", 3)

    async def scenario(cluster):
        connection = OwningConnection(cluster, 2)
        results = await asyncio.gather(*map(connection.declare, "abcde"), return_exceptions=True)
        assert [one.reason for one in results if isinstance(one, Exception)] == ["QUOTA"] * 2
        connection.owner.close()
        await OwningConnection(cluster, 2).declare("f")

    with_api.run(scenario)


@pytest.mark.longer
@secured
async def test_the_name_of_an_exclusive_queue_needs_rights(setup):
    context = (await setup.user("ann", "admin default/mine*"))()
    connection = OwningConnection(setup.cluster, 2, context)
    queue = await connection.declare("mine")
    for name, config in (("theirs", {}), ("mine2", {"dead_letter_exchange": "theirs"})):
        with refused("PERMISSION_DENIED"):
            await connection.declare(name, **config)
    await setup.revoke("ann", "admin default/mine*")
    await asyncio.sleep(1)
    for call, request in (
        (connection.api.purge_queue, PurgeQueueRequest(name=queue.name)),
        (connection.api.delete_queue, DeleteQueueRequest(name=queue.name)),
    ):
        with refused("PERMISSION_DENIED"):
            await call(request, context, connection.owner)
    with refused("PERMISSION_DENIED"):
        await connection.find("mine")


@pytest.mark.exhaustive
@with_api
async def test_a_thousand_queues_get_their_messages_and_go_with_their_node(cluster):
    connection, names, queues = OwningConnection(cluster, 3), [], []
    for _ in range(20):
        names += (more := [f"q{len(names) + n}" for n in range(50)])
        queues += await asyncio.gather(*map(connection.declare, more))
    assert not any(await asyncio.gather(*(send(cluster, 1, name, b"") for name in names)))
    assert {queue.message_count for queue in queues} == {1}
    await cluster.nodes[3].crash()
    await cluster.until(lambda: not names_in_catalog(cluster), "their end", within_s=9)


async def contend(cluster, draw, connections):
    node_id = draw.choice(list(cluster.nodes))
    if not cluster.nodes[node_id].is_up:
        return
    connection = OwningConnection(cluster, node_id)
    try:
        await connection.declare(f"q{draw.randrange(4)}")
    except RequestRefused as error:
        assert error.reason != "INTERNAL"  # noqa: PT017
    else:
        connections.append(connection)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [1, 2])
@with_api
async def test_the_catalog_and_the_nodes_agree_after_random_faults(cluster, *, seed):
    draw, connections, tasks = Random(seed), [], []
    for _ in range(8):
        node = draw.choice(list(cluster.nodes.values()))
        tasks += [asyncio.ensure_future(contend(cluster, draw, connections)) for _ in range(4)]
        await asyncio.sleep(draw.choice([0.002, 0.005, 0.5]))
        if connections:
            draw.choice(connections).owner.close()
        if draw.random() < 0.5:
            cluster.network.isolate(node.node_id, cluster.nodes)
        else:
            await node.crash()
        await asyncio.sleep(draw.uniform(0, 8))
        cluster.network.heal()
        if not node.is_up:
            node.start()
    await asyncio.gather(*tasks)
    await asyncio.sleep(5)
    held = [queue.target.token for n in cluster.nodes for queue in service_of(cluster, n).queues]
    assert sorted(held) == sorted(t.token for t in service_of(cluster, 1).directory.all())
    assert len(connections) > 3
