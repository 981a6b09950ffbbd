"""Checks that unloading, restarts and catch-up change nothing about a stream or a queue."""

import asyncio

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.protocols.amqp import methods as m
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import (
    restart_all,
    shared_replicas,
    stored_pages,
    until_parked,
)

KEYS = [f"s{n}" for n in range(12)]


async def add_to_all(client, number):
    for key in KEYS:
        assert await client.call("XADD", key, number, "f", key) == b"%d-0" % number


async def assert_entries(client, count):
    for key in KEYS:
        entries = [[b"%d-0" % n, [b"f", key.encode()]] for n in range(1, count + 1)]
        assert await client.call("XRANGE", key, "-", "+") == entries


@pytest.mark.longer
@with_redis
async def test_streams_share_groups_and_survive_unloading_and_a_restart(cluster):
    await add_to_all(cluster.connect(1), 1)
    assert cluster.brokers()[0].catalog.partition_count == 2
    await until_parked(cluster)
    await add_to_all(cluster.connect(2), 2)
    await restart_all(cluster)
    await add_to_all(cluster.connect(3), 3)
    await assert_entries(cluster.connect(1), 3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("wipe", [False, True])
@with_redis(checkpoint_entries_max=5)
async def test_a_node_catches_up_with_the_pages_of_the_catalog_and_the_groups(cluster, *, wipe):
    client, node = cluster.connect(1), cluster.nodes[3]
    await client.call("XADD", "gone", 1, "f", "v")
    await add_to_all(client, 1)
    await until_parked(cluster)
    await node.crash(wipe=wipe)
    await client.call("DEL", "gone")
    for number in range(2, 8):
        await add_to_all(client, number)
        await client.pipeline(["XADD", "t", 1, "f", "v"], ["DEL", "t"])
    await until_parked(cluster)
    node.start()

    def applied(broker):
        return {one.group_id: one.applied_index for one in broker.cluster.groups()}

    await cluster.until(
        lambda: applied(node.broker) == applied(cluster.nodes[1].broker), "a catch-up"
    )
    for group_id in applied(node.broker):
        pages = [
            await stored_pages(broker, broker.cluster.host.groups[group_id])
            for broker in cluster.brokers()
        ]
        assert pages[0] == pages[1] == pages[2]
    for key in KEYS:
        local = node.broker.router.local(
            node.broker.catalog.topic_by_name(f"default/{key}").group_ids[0]
        )
        assert len(local.store.read(0, bytes_max=1 << 20)) == 7


@pytest.mark.exhaustive
@with_redis
async def test_parked_streams_expire_under_a_new_leader_and_leave_nothing_behind(cluster):
    client = cluster.connect()
    for key in KEYS:
        await client.multi(["XADD", key, 1, "f", "v"], ["EXPIRE", key, 20])
    await until_parked(cluster)
    await restart_all(cluster)
    broker = cluster.brokers()[0]
    assert broker.catalog.shared.counters.topics == len(KEYS)
    await cluster.until(lambda: not broker.catalog.shared.counters.topics, "expiry", within_s=21)
    await asyncio.sleep(2)
    for local in shared_replicas(cluster)[:2]:
        assert await stored_pages(broker, local.group) == [b"g"]
    names = await stored_pages(broker, broker.cluster.host.groups[CONTROLLER_GROUP_ID])
    assert all(name.startswith(b"n") for name in names)
    assert len(names) <= 2


@pytest.mark.exhaustive
@with_amqp
async def test_a_parked_queue_dead_letters_its_expired_message_and_then_expires(cluster):
    channel = await cluster.channel(1)
    await channel.declare("dead")
    arguments = {
        "x-message-ttl": 15_000,
        "x-expires": 40_000,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "dead",
    }
    await channel.declare("jobs", arguments=arguments)
    channel.publish("jobs", b"late")
    await asyncio.sleep(1)
    await until_parked(cluster)
    catalog = cluster.brokers()[0].catalog
    assert (await channel.call(m.QueueDeclare(queue="dead", passive=True))).message_count == 0
    await asyncio.sleep(15)
    assert (await channel.call(m.QueueDeclare(queue="dead", passive=True))).message_count == 1
    await until_parked(cluster)
    assert catalog.topic_by_name("default/jobs") is not None
    await cluster.until(lambda: not catalog.topic_by_name("default/jobs"), "expiry", within_s=26)
