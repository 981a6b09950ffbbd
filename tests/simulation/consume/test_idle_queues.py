"""Checks that unused queues cause no work, and that they still act on time."""

import asyncio

import pytest

from cluster.controller.leader_reach import LeaderReach
from node.delivery.queue.leader.dispatcher import Dispatcher
from node.log.maintenance import LeaderMaintenance
from node.store.metadata import instances
from node.store.metadata.topics import apply
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import declared
from tests.simulation.api.letters import into
from tests.simulation.groups.test_stale_groups import calls_during
from tests.simulation.redis import harness as redis
from tests.simulation.redis.harness import with_redis
from tests.tiers import tiered

KINDS = ({}, {"auto_delete": True}, {"idle_expiry_ms": 3_000_000}, {"message_ttl_ms": 3_000_000})


def counted(monkeypatch, owner, name):
    """Returns a list that grows with each call of a method."""
    calls, method = [], getattr(owner, name)

    def count(self, *arguments):
        calls.append(self)
        return method(self, *arguments)

    monkeypatch.setattr(owner, name, count)
    return calls


@pytest.mark.longer
@pytest.mark.parametrize("idle_s", [1.0, 1_000.0], ids=["parked", "loaded"])
def test_unused_queues_get_no_visits_beside_a_busy_one(monkeypatch, idle_s):
    monkeypatch.setattr(instances, "IDLE_S", idle_s)
    ticks = counted(monkeypatch, Dispatcher, "tick")
    scans = counted(monkeypatch, LeaderMaintenance, "_drop")

    async def scenario(cluster):
        busy = await declared(cluster, "busy")
        await busy.publish(b"first")  # The node's producer ids come from the catalog.
        await busy.drain()
        for number, config in enumerate(KINDS):
            await declared(cluster, f"q{number}", **config)
        await asyncio.sleep(35)  # The timer of the lease has fired too.
        del ticks[:], scans[:]
        await asyncio.sleep(20)
        assert (ticks, scans) == ([], [])
        await busy.publish(b"job")
        assert await busy.values() == [b"job"]
        await asyncio.sleep(1)
        assert {one.local.group_id for one in ticks} == {busy.group_id}

    with_api.run(scenario, nodes=1)


@pytest.mark.longer
def test_a_resting_queue_expires_on_time_and_a_use_restarts_the_time(monkeypatch):
    ticks = counted(monkeypatch, Dispatcher, "tick")

    async def scenario(cluster):
        left, used = [await declared(cluster, n, idle_expiry_ms=30_000) for n in ("left", "used")]
        await asyncio.sleep(20)
        await left.info()  # This wakes the queue, but is no use of it.
        await used.info(renew=True)
        for queue, wait_s in ((left, 9.5), (used, 18)):
            await asyncio.sleep(wait_s)
            assert await queue.exists()
            await asyncio.sleep(2)
            assert not await queue.exists()
        assert len(ticks) < 40

    with_api.run(scenario, nodes=1)


@pytest.mark.parametrize("nodes", tiered([1, 3]))
@with_api
async def test_a_message_expires_in_a_queue_that_nobody_touches_after_a_restart(cluster, *, nodes):
    dead = await declared(cluster, "dead")
    queue = await declared(cluster, message_ttl_ms=20_000, **into("dead"))
    await queue.publish(b"late")
    await asyncio.sleep(2)
    node = queue.leader_node
    await node.crash()
    node.start()
    await asyncio.sleep(17)
    assert await dead.values() == []
    await asyncio.sleep(3)
    assert await dead.values() == [b"late"]


@pytest.mark.longer
def test_the_controller_checks_its_reach_only_while_it_misses_a_member(monkeypatch):
    checks = counted(monkeypatch, LeaderReach, "_successor")

    async def scenario(cluster):
        await asyncio.sleep(2)
        checks.clear()
        await asyncio.sleep(3)
        assert not checks
        await cluster.nodes[3].crash()
        await asyncio.sleep(5)
        assert len(set(checks)) == 1

    with_api.run(scenario)


@pytest.mark.exhaustive
@with_redis(nodes=1)
async def test_abandoned_redis_groups_add_no_work_to_each_xadd(cluster):
    client = cluster.connect()
    await client.call("XADD", "s", "*", "f", "v")
    for number in range(50):
        await client.call("XGROUP", "CREATE", "s", f"pod-{number}", "$")
    await asyncio.sleep(2)
    adding = asyncio.create_task(calls_during(5))
    for _ in range(200):
        await client.call("XADD", "s", "*", "f", "v")
    assert 0 < (await adding)["QueueLeader.build_update"] < 200
    assert not (await calls_during(5))["Dispatcher.tick"]


def test_the_groups_of_a_stream_are_limited(monkeypatch):
    limit = 4
    monkeypatch.setattr(apply, "QUEUES_PER_TOPIC_MAX", limit)

    async def scenario(cluster):
        client = cluster.connect()
        await client.call("XADD", "s", "*", "f", "v")
        for number in range(limit):
            await client.call("XGROUP", "CREATE", "s", f"pod-{number}", "$")
        with pytest.raises(redis.ErrorReply, match=f"subscriptions_per_topic_max of {limit}"):
            await client.call("XGROUP", "CREATE", "s", "further", "$")
        await client.call("XADD", "s", "*", "f", "v")
        assert await client.call("XREADGROUP", "GROUP", f"pod-{number}", "c", "STREAMS", "s", ">")

    with_redis.run(scenario, nodes=1)
