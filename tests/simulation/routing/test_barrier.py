"""Tests that no node routes by an outdated topology, and what that costs when nodes fail."""

import asyncio
from itertools import permutations

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.routing.barrier import LEASE_S
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.routing.exchanges import RoutingCaller


def now():
    return asyncio.get_running_loop().time()


async def routing_nodes(cluster):
    """Returns the controller's leader, the two other nodes, and a publisher for each node."""
    await RoutingCaller(cluster).queues("q")
    publishers = {n: await api_of(cluster, n).routing.open_publisher(ANYONE) for n in cluster.nodes}
    for publisher in publishers.values():
        await publisher.resolve("amq.direct", ("",), list)
    leader = cluster.nodes[1].broker.controller.leader_node
    return leader, *(n for n in cluster.nodes if n != leader), publishers


@pytest.mark.longer
@with_api
async def test_a_cut_off_node_delays_one_bind_and_catches_up_before_it_routes(cluster):
    _, near, far, publishers = await routing_nodes(cluster)
    caller = RoutingCaller(cluster, near)
    cluster.network.isolate(far, cluster.nodes)
    began = now()
    await caller.bind("amq.direct", "q", "first")
    assert now() - began < LEASE_S + 0.2
    assert publishers[far].route("amq.direct", ("first",), list) is None
    began = now()
    await caller.bind("amq.direct", "q", "second")
    assert now() - began < 0.2
    waiting = asyncio.create_task(publishers[far].resolve("amq.direct", ("second",), list))
    await asyncio.sleep(5)
    cluster.network.heal()
    assert [queue.name for queue in (await waiting).destinations] == ["q"]


@with_api
async def test_routing_continues_through_an_election(cluster):
    leader, one, other, publishers = await routing_nodes(cluster)
    await RoutingCaller(cluster, one).bind("amq.direct", "q", "key")
    await cluster.nodes[leader].crash()
    for _ in range(100):
        await asyncio.sleep(LEASE_S / 50)
        assert publishers[other].route("amq.direct", ("key",), list).is_routed


@pytest.mark.parametrize("is_leader", [False, True])
@with_api
async def test_a_node_that_stops_delays_no_bind(cluster, *, is_leader):
    leader, near, far, publishers = await routing_nodes(cluster)
    stopped = leader if is_leader else far
    barrier = api_of(cluster, stopped).routing.barrier
    stopping = asyncio.create_task(cluster.nodes[stopped].stop())
    for number in range(20):
        began = now()
        await RoutingCaller(cluster, near).bind("amq.direct", "q", str(number))
        assert now() - began < 0.3
        await asyncio.sleep(0.01)
    assert stopping.done()
    assert publishers[stopped].route("amq.direct", ("0",), list) is None
    with pytest.raises(RequestRefused, match="stopping"):
        await barrier.catch_up(Deadline(1))


@pytest.mark.longer
@with_api(workers=2)
async def test_a_worker_returns_its_lease_to_the_next_leader(cluster):
    leader = cluster.nodes[1].broker.controller.leader_node
    machine, caller = cluster.machines[leader], RoutingCaller(cluster, leader % 3 + 1)
    await caller.queues("q")
    await machine.end_supervision()
    stopping = asyncio.create_task(machine.others[1].stop())
    await asyncio.sleep(0.3)  # Worker 0 still leads, as it does while it has much to hand over.
    await asyncio.gather(stopping, machine.first.stop())
    began = now()
    await caller.bind("amq.direct", "q", "key")
    assert now() - began < 0.3


@pytest.mark.longer
@pytest.mark.parametrize("changes_leader", [False, True])
@with_api
async def test_a_return_does_not_cover_the_lease_of_the_next_process(cluster, *, changes_leader):
    leader, near, far, _ = await routing_nodes(cluster)
    for node_id in (far, near) if changes_leader else (far,):
        await cluster.nodes[node_id].stop()
        cluster.nodes[node_id].start()
        await asyncio.sleep(1)
    publisher = await api_of(cluster, far).routing.open_publisher(ANYONE)
    await publisher.resolve("amq.direct", ("",), list)
    cluster.network.isolate(far, cluster.nodes)
    if changes_leader:
        await cluster.nodes[near].broker.cluster.transfer_leadership(
            CONTROLLER_GROUP_ID, from_node=leader, to_node=near
        )
    await RoutingCaller(cluster, near).bind("amq.direct", "q", "key")
    assert publisher.route("amq.direct", ("key",), list) is None


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(1, 4))
@with_api
async def test_an_acknowledged_change_applies_on_every_node_under_faults(cluster, *, seed):
    *_, publishers = await routing_nodes(cluster)
    random, checked = cluster.random, 0
    for step in range(12):
        if step % 2 == 0:
            cluster.network.heal()
            for link in random.sample(list(permutations(cluster.nodes, 2)), random.randrange(4)):
                cluster.network.block(*link)
        caller = RoutingCaller(cluster, random.randrange(1, 4))
        change = caller.unbind if step % 2 else caller.bind
        try:
            await change("amq.direct", "q", str(step // 2))
        except RequestRefused:
            continue
        for publisher in publishers.values():
            if (route := publisher.route("amq.direct", (str(step // 2),), list)) is not None:
                assert route.is_routed == (step % 2 == 0)
                checked += 1
    cluster.network.heal()
    assert checked > 5
