"""A node whose disk hangs behaves like one that is down, and one with a slow disk does not lead."""

import asyncio
import logging

import pytest

import quorumq
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.cli.nodes.cluster import problems_of
from node.messaging.routing.barrier import LEASE_S
from tests.simulation.replication.disk_scene import PARTITIONS, with_topic

pytestmark = pytest.mark.longer


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [1, 2])
@with_topic
async def test_a_node_whose_disk_hangs_withdraws_and_returns(scene, *, workers):
    for engine in scene.engines(3):
        engine.hang()
    async with asyncio.timeout(2.5):
        await asyncio.gather(*map(scene.send, range(PARTITIONS)))
    await asyncio.sleep(4)
    assert all(disk.withdrawal.is_active for disk in scene.disks(3))
    health = await scene.health()
    assert any(line.startswith("node 3: its disk hangs") for line in health)
    assert not any("Start it again" in line for line in health)
    for engine in scene.engines(3):
        engine.recover()
    await asyncio.sleep(12)
    assert await scene.health() == []
    assert scene.led_by(3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("stuck", [(3,), (1, 2, 3)], ids=["one", "all"])
@with_topic
async def test_blocked_background_writes_count_as_a_hang_unless_all_have_them(scene, *, stuck):
    (disk,) = scene.disks(3)
    for engine in scene.engines(*stuck):
        engine.pressure = 1.0
    await scene.stays_calm(29)
    await asyncio.sleep(6)
    assert disk.withdrawal.is_active == (len(stuck) == 1)
    for engine in scene.engines(*stuck):
        engine.pressure = 0.0
    await asyncio.sleep(2)
    assert await scene.health() == []


@pytest.mark.exhaustive
@with_topic
async def test_one_long_flush_disconnects_nobody(scene):
    (disk,) = scene.disks(3)
    disk.withdrawal.watch(lambda: pytest.fail("the node has withdrawn"))
    scene.cluster.nodes[3].engine.hangs_s = 2.0
    async with scene.traffic():
        await scene.cluster.until(lambda: disk.hangs, "hang")
        await asyncio.sleep(12)
    assert await scene.health() == []
    assert scene.led_by(3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [1, 2])
@with_topic
async def test_a_slow_node_leads_nothing_until_it_has_recovered(scene, *, workers):
    for engine in scene.engines(3):
        engine.slower_s = 0.2
    async with scene.traffic():
        await asyncio.sleep(20)
    assert scene.led_by(3) == []
    assert "node 3: its disk has been much slower" in (await scene.health())[0]
    await asyncio.sleep(6)
    changes = scene.changes
    await asyncio.sleep(45)  # An idle disk must not seem to have recovered.
    assert (scene.changes, scene.led_by(3)) == (changes, [])
    for engine in scene.engines(3):
        engine.recover()
    await scene.cluster.until(lambda: scene.led_by(3), "return of leaderships", within_s=45)
    await asyncio.sleep(2)
    assert await scene.health() == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["slow by turns", "hangs by turns", "always overdue"])
@with_topic
async def test_an_unsteady_disk_does_not_get_its_leaderships_back(scene, *, fault):
    (engine,) = scene.engines(3)

    async def play(rounds):
        for _ in range(rounds):
            if fault == "hangs by turns":
                engine.hangs_s = 1.5
            else:
                engine.slower_s = 0.2 if fault == "slow by turns" else 1.3
            await asyncio.sleep(12)
            if fault == "slow by turns":
                engine.recover()
            await asyncio.sleep(8)

    async with scene.traffic():
        await play(2)
        changes = scene.changes
        await play(3)
        assert scene.changes == changes


@pytest.mark.parametrize("flush_s", [0.2, 1.3, 4.0])
@with_topic
async def test_no_node_acts_if_all_disks_are_slow(scene, *, flush_s):
    for engine in scene.engines(1, 2, 3):
        engine.slower_s = flush_s
    # Only one node has work, so the others know nothing of their disks at first.
    busy = scene.cluster.nodes[3]
    for _ in range(5):
        busy.engine.write(busy.engine.new_batch())
        busy.broker.cluster.request_flush()
        await scene.stays_calm(5)


@pytest.mark.parametrize("nodes", [1, 3])
@with_topic
async def test_a_stall_of_all_disks_is_reported_and_disconnects_nobody(scene, *, nodes):
    engines = scene.engines(*scene.cluster.machines)
    for engine in engines:
        engine.hang()
    async with scene.traffic():
        await scene.stays_calm(7)
        problems = problems_of(await scene.client.admin.get_cluster())
        assert any(line.startswith("node 1: its disk has not finished a") for line in problems)
        for engine in engines:
            engine.recover()
            await scene.stays_calm(0.2)
        await scene.stays_calm(10)
    assert await scene.health() == []


@pytest.mark.exhaustive
@with_topic
async def test_a_node_that_the_majority_needs_stays(scene):
    await scene.cluster.nodes[2].crash()
    (engine,), (disk,) = scene.engines(3), scene.disks(3)
    engine.slower_s = 0.2
    async with scene.traffic():
        await asyncio.sleep(20)
    assert not disk.slow.is_set()


@pytest.mark.exhaustive
@with_topic
async def test_a_lack_of_cpu_is_no_slow_disk(scene):
    node = scene.cluster.nodes[3]
    node.busy_s = asyncio.get_running_loop().time
    node.engine.slower_s = 0.08
    async with scene.traffic():
        await scene.stays_calm(20)


@with_topic
async def test_a_pause_during_a_flush_is_no_hang(scene):
    scene.cluster.nodes[3].engine.hangs_s = 5.3
    async with scene.traffic():
        await scene.cluster.until(lambda: not scene.cluster.nodes[3].engine.hangs_s, "flush")
        asyncio.get_running_loop().spend(5)
        await scene.stays_calm(3)


@with_topic
async def test_an_idle_cluster_stops_measuring_its_disks(scene):
    (engine,) = scene.engines(3)
    engine.slower_s = 0.2
    async with scene.traffic():
        await asyncio.sleep(3)
    engine.recover()
    await asyncio.sleep(8)
    syncs = [one.syncs for one in scene.engines(1, 2, 3)]
    await scene.stays_calm(5)
    assert [one.syncs for one in scene.engines(1, 2, 3)] == syncs


@pytest.mark.parametrize("controller_leader", [1, 3])
@with_topic
async def test_a_node_whose_disk_hangs_stops_renewing_its_routing_lease(
    scene, *, controller_leader
):
    nodes = scene.cluster.nodes
    (leader,) = (node_id for node_id in nodes if CONTROLLER_GROUP_ID in scene.led_by(node_id))
    if leader != controller_leader:
        await nodes[leader].broker.cluster.transfer_leadership(
            CONTROLLER_GROUP_ID, from_node=leader, to_node=controller_leader
        )
    await nodes[3].services._barrier.join()
    await scene.client.routing.declare_queue("orders")
    async with scene.traffic():
        await asyncio.sleep(LEASE_S + 1)
        nodes[3].engine.hang()
        async with asyncio.timeout(LEASE_S + 1.5):
            await asyncio.sleep(2.4)  # A change of the catalog would also end the renewals.
            await scene.client.routing.bind("amq.direct", queue="orders", routing_key="first")
    nodes[3].engine.recover()


# Without a majority of faster disks, a node does not withdraw, and goes on answering.
without_withdrawal = with_topic(host={"flush_slow_ms": 10**9})


@without_withdrawal
async def test_a_consumer_leaves_a_replaced_leader_that_still_answers(scene):
    client = scene.client
    await client.admin.create_topic("jobs", partitions=1)
    await client.admin.create_subscription("jobs", "workers", kind="queue")
    await client.admin.transfer_leader("jobs", 0, to_node_id=3)
    async with client.consumer("jobs", "workers") as consumer:
        await client.send("jobs", b"before")
        (record,) = await consumer.getmany(1)
        record.ack()
        await record.settled()
        scene.cluster.nodes[3].engine.hang()
        await client.send("jobs", b"during")
        async with asyncio.timeout(5):
            assert [one.value for one in await consumer.getmany(1)] == [b"during"]
    scene.cluster.nodes[3].engine.recover()


@without_withdrawal
async def test_a_follower_that_applies_nothing_delays_only_the_first_change_of_routes(scene):
    nodes = scene.cluster.nodes
    if CONTROLLER_GROUP_ID in scene.led_by(3):
        await nodes[3].broker.cluster.transfer_leadership(
            CONTROLLER_GROUP_ID, from_node=3, to_node=1
        )
    await nodes[3].services._barrier.join()
    await scene.client.routing.declare_queue("orders")
    nodes[3].engine.hang()
    await scene.client.routing.bind("amq.direct", queue="orders", routing_key="first")
    await asyncio.sleep(1)
    for number in range(10):
        async with asyncio.timeout(0.1):
            await scene.client.routing.bind("amq.direct", queue="orders", routing_key=str(number))
        await asyncio.sleep(0.7)
    nodes[3].engine.recover()


@pytest.mark.exhaustive
@with_topic
async def test_a_withdrawn_node_does_not_log_each_attempt_to_reach_a_leader(scene, *, caplog):
    cluster, admin = scene.cluster, scene.client.admin
    await admin.create_subscription("events", "workers", kind="queue")
    async with (
        quorumq.connect(
            [cluster.client_endpoint(3)], channels=cluster.clients.channel, rng=cluster.random
        ) as client,
        client.consumer("events", "workers") as consumer,
        scene.traffic(),
    ):
        await consumer.getmany(1)
        caplog.set_level(logging.DEBUG, "node.delivery.queue.session.node_link")
        cluster.nodes[3].engine.hang()
        await asyncio.sleep(10)
        assert scene.disks(3)[0].withdrawal.is_active
        attempts = [one for one in caplog.records if "consuming from node" in one.message]
        assert {one.levelno for one in attempts} == {logging.DEBUG}
        cluster.nodes[3].engine.recover()
