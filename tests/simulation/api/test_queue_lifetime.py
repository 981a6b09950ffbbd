"""Tests that a queue is not deleted while it has a consumer, or dead letters on their way."""

import asyncio

import pytest

from node.v1 import consume_pb2 as link_pb
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import into
from tests.simulation.api.pushed import SharedSession
from tests.simulation.api.secured import refused


@with_api
async def test_a_consumer_counts_while_its_session_is_being_opened(cluster):
    queue = await declared(cluster, auto_delete=True)
    found = await queue.api.queues.find("q", ANYONE)
    links = [queue.leader_node.services._consuming.dispatchers.link() for _ in range(2)]
    for number, link in enumerate(links):
        opened = {
            "subscription_id": found.subscription_id,
            "session_id": f"native-{number}",
            "session_timeout_ms": 30_000,
            "message_bytes_max": 1 << 20,
        }
        link.send(link_pb.ConsumeLinkRequest(open=opened))
        link.send(link_pb.ConsumeLinkRequest(attach={"group_id": queue.group_id}))
    assert not await SharedSession(queue, "shared").attach(1, is_exclusive=True)
    await asyncio.sleep(1)
    assert (await queue.info()).consumers == 2


@with_api(nodes=1)
async def test_a_seek_does_not_delete_an_auto_delete_queue(cluster):
    queue = await declared(cluster, auto_delete=True)
    await queue.publish(b"job")
    assert await SharedSession(queue, "before").attach(1)
    seek = admin.SeekRequest(topic="q", subscription="queue", start={"earliest": {}})
    await queue.api.admin.seek(seek, ANYONE)
    await asyncio.sleep(1)
    assert (await queue.info()).ready_messages == 1
    async with queue.consumer():
        pass
    await asyncio.sleep(1)
    assert not await queue.exists()


@pytest.mark.exhaustive
def test_a_delay_queue_outlives_a_message_whose_ttl_is_shorter():
    with_api.run(delay_queues)


async def delay_queues(cluster):
    dead = await declared(cluster, "dead")
    config = {"message_ttl_ms": 8_200, "idle_expiry_ms": 8_250, **into("dead")}
    for value in numbers(6):  # Each has another phase of the leader's timer.
        queue = await declared(cluster, value.decode(), **config)
        await queue.publish(value)
        await asyncio.sleep(0.04)
    await asyncio.sleep(11)
    assert (await queue.exists(), sorted(await dead.values())) == (False, numbers(6))


@pytest.mark.longer
@pytest.mark.parametrize(
    "config",
    [{"idle_expiry_ms": 1_000}, pytest.param({"auto_delete": True}, marks=pytest.mark.longer)],
)
@with_api
async def test_an_unused_queue_stays_until_its_dead_letters_are_stored(cluster, *, config):
    # The destination cannot store dead letters while its only replica is down.
    request = admin.CreateTopicRequest(name="dead", config={"replication_factor": 1})
    await api_of(cluster).admin.create_topic(request, ANYONE)
    dead = await declared(cluster, "dead")
    holder = dead.avoid_leader()
    await holder.crash()
    await asyncio.sleep(10)
    queue = await declared(cluster, via=dead.via, message_ttl_ms=100, **config, **into("dead"))
    await queue.publish(*numbers(3))
    await asyncio.sleep(0.3)
    async with queue.consumer():
        pass
    await asyncio.sleep(4)
    assert await queue.exists()
    holder.start()
    catalog = cluster.nodes[dead.via].broker.catalog
    await cluster.until(lambda: not catalog.topic_by_name("default/q"), "deletion")
    assert await dead.values() == numbers(3)


@pytest.mark.exhaustive
def test_later_dead_letters_do_not_keep_an_unused_queue():
    with_api.run(busy_unused_queue)


async def busy_unused_queue(cluster):
    await declared(cluster, "dead")
    queue = await declared(cluster, message_ttl_ms=0, idle_expiry_ms=100, **into("dead"))
    machine = cluster.leader(queue.group_id).store.machine
    catalog = cluster.nodes[1].broker.catalog
    for _ in range(200):
        if catalog.topic_by_name("default/q") is None:
            break
        await queue.publish(b"job")
        await asyncio.sleep(0.01)
    assert 0 < machine.next_offset < 200


@pytest.mark.longer
@with_api
async def test_a_queue_with_a_lifetime_keeps_its_one_partition(cluster):
    growth = admin.AlterTopicRequest(name="q", config={"partitions": 2})
    queue = await declared(cluster, policy={"idle_expiry_ms": 60_000})
    with refused("BAD_CONFIG", "idle_expiry_ms"):
        await queue.api.admin.alter_topic(growth, ANYONE)
    await queue.declare(policy={})
    await queue.api.admin.alter_topic(growth, ANYONE)
    with refused("BAD_CONFIG", "one partition"):
        await queue.declare(policy={"idle_expiry_ms": 60_000})


@with_api(nodes=1)
async def test_a_dead_letter_of_a_topic_can_pass_through_an_exchange(cluster):
    dead, parked = (
        await declared(cluster, "dead"),
        await declared(cluster, "parked", **into("dead")),
    )
    source = await declared(cluster, "source")
    alter = admin.AlterSubscriptionRequest(
        topic="source", name="queue", config={"dead_letter_topic": "parked"}
    )
    await source.api.admin.alter_subscription(alter, ANYONE)
    await source.publish(b"job")
    for queue in (source, parked):
        await queue.settle(await queue.get(wait_ms=1_000), dead_letter={"reason": "rejected"})
    await asyncio.sleep(1)
    assert await dead.values() == [b"job"]
