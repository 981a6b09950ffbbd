"""Tests the life of a declared queue: declaring, counting, purging, consumers and deletion."""

import asyncio

import pytest

from node.api.queues.calls import QueueSpec
from node.store.metadata.listing import topic_names
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.pushed import SharedSession
from tests.simulation.api.secured import refused, secured


@pytest.mark.longer
@with_api
async def test_a_declaration_is_repeatable_and_reports_the_setting_that_differs(cluster):
    queue = Declared(cluster, "a b/c")
    assert not (await queue.declare(durable=True, message_ttl_ms=0)).already_existed
    await asyncio.sleep(5)
    catalog, queue.via = cluster.nodes[1].broker.catalog, 2
    version = catalog.version
    again = await queue.declare(durable=True, message_ttl_ms=0, overflow="QUEUE_OVERFLOW_DROP_HEAD")
    assert (again.already_existed, again.queue.name, catalog.version) == (True, "a b/c", version)
    with refused("ALREADY_EXISTS", "received none but current is '0'") as caught:
        await queue.declare(durable=True)
    assert caught.value.error.field_violations[0].field == "config.message_ttl_ms"
    for config in ({"priority_max": 256}, {"idle_expiry_ms": 0}, {"dead_letter_routing_key": "k"}):
        with refused("BAD_CONFIG", next(iter(config))):
            await queue.declare(**config)
    alter = admin.AlterSubscriptionRequest(
        topic=again.queue.topic, name="queue", config={"policy": {"dead_letter_exchange": "x"}}
    )
    with refused("BAD_CONFIG", "only by DeclareQueue"):
        await queue.api.admin.alter_subscription(alter, ANYONE)

    await queue.api.queues.declare("other", QueueSpec(), ANYONE)
    assert (await Declared(cluster, "other").declare()).already_existed
    request = pb.ListQueuesRequest(page_size=1, with_counts=True, all_namespaces=True)
    first = await queue.api.queues.list_queues(request, ANYONE)
    request.page_token = first.next_page_token
    second = await queue.api.queues.list_queues(request, ANYONE)
    assert [one.name for one in (*first.queues, *second.queues)] == ["a b/c", "other"]
    assert first.queues[0].HasField("ready_messages")


@with_api(nodes=1)
async def test_a_policy_applies_without_being_declared_again(cluster):
    queue = await declared(cluster, policy={"length_max": 3})
    await queue.publish(*numbers(5))
    assert (await queue.declare()).queue.ready_messages == 3
    await queue.declare(policy={"length_max": 1})
    await asyncio.sleep(1)
    assert await queue.values() == [b"4"]
    assert not (await queue.declare(policy={})).queue.policy.ByteSize()
    await queue.publish(*numbers(5))
    assert await queue.values() == numbers(5)


@pytest.mark.longer
@with_api
async def test_purge_and_delete_count_ready_messages_only(cluster):
    queue, api = await declared(cluster), api_of(cluster, 2)
    await queue.publish(*numbers(5), Record(value=bytes(10 << 20)))
    held = await queue.get(2)
    info = await queue.info()
    assert (info.ready_messages, info.unacknowledged_messages, info.consumers) == (4, 2, 0)
    purged = await api.queues.purge_queue(pb.PurgeQueueRequest(name="q"), ANYONE)
    assert purged.purged_messages == 4
    await queue.settle(held, release={})

    def delete(**conditions):
        return api.queues.delete_queue(pb.DeleteQueueRequest(name="q", **conditions), ANYONE)

    with refused("OPERATION_CONFLICT", "not empty"):
        await delete(if_empty=True)
    async with queue.consumer() as values:
        assert values == numbers(2)
        with refused("OPERATION_CONFLICT", "in use"):
            await delete(if_unused=True)
    assert await delete(if_unused=True) == pb.DeleteQueueResponse(existed=True, deleted_messages=2)
    assert not (await delete()).existed
    with refused("SUBSCRIPTION_NOT_FOUND"):
        await queue.info()


@pytest.mark.exhaustive
def test_auto_delete_waits_for_the_last_consumer_through_a_failover():
    with_api.run(auto_delete_through_a_failover)


async def auto_delete_through_a_failover(cluster):
    queue = await declared(cluster, auto_delete=True)
    await queue.publish(b"old")
    await queue.settle(await queue.get(), release={})
    await asyncio.sleep(5)
    leader = queue.avoid_leader()
    async with queue.consumer():
        async with queue.consumer():
            assert (await queue.info()).consumers == 2
        await leader.crash()
        await asyncio.sleep(20)
        assert (await queue.info()).consumers == 1
    # A client that returns at once gets a new queue, which is not deleted under it.
    again = await queue.declare(auto_delete=True)
    assert (again.already_existed, again.queue.ready_messages) == (False, 0)
    await asyncio.sleep(5)
    async with queue.consumer():
        pass
    await asyncio.sleep(5)
    assert not list(topic_names(cluster.nodes[queue.via].broker.catalog))


@with_api(nodes=1)
async def test_a_queue_expires_only_when_it_is_unused(cluster):
    queue = await declared(cluster, idle_expiry_ms=2_000)
    for use in (queue.get, lambda: queue.info(renew=True), queue.get):
        await asyncio.sleep(1.8)
        await use()
    async with queue.consumer():
        await asyncio.sleep(5)
    await asyncio.sleep(1.5)
    await queue.publish(b"Publishing is no use.")
    assert await queue.exists()
    await asyncio.sleep(1.5)
    assert not await queue.exists()
    assert not list(topic_names(cluster.nodes[1].broker.catalog))


@pytest.mark.longer
@with_api
async def test_exclusive_use_holds_across_sessions_and_leaders(cluster):
    queue = await declared(cluster, auto_delete=True)
    one, other = SharedSession(queue, "one"), SharedSession(queue, "other")
    assert await one.attach(0)
    await asyncio.sleep(1)
    assert await one.report(2)
    assert not await other.attach(1, is_exclusive=True)
    assert await other.report(3)
    assert (await queue.info()).consumers == 5
    assert await other.report(0)
    assert await one.report(1, is_exclusive=True)
    await queue.avoid_leader().crash()
    assert (await queue.info()).consumers == 1
    assert not await other.attach(1)
    await queue.publish(b"job")
    async with queue.consumer() as values:
        assert (values, (await queue.info()).consumers) == ([], 1)
    assert await one.attach(1, is_exclusive=True)
    assert await one.report(0)
    await asyncio.sleep(5)
    assert not await queue.exists()


@with_api(nodes=1)
async def test_a_session_without_consumers_is_not_the_single_active_one(cluster):
    queue = await declared(cluster, single_active_consumer=True)
    shared = SharedSession(queue, "shared")
    await shared.attach(1)
    async with queue.consumer() as second, queue.consumer() as third:
        await queue.publish(*numbers(4))
        await asyncio.sleep(1)
        assert second == []
        await shared.report(0)
        await asyncio.sleep(1)
        assert (second, third) == (numbers(4), [])


@pytest.mark.longer
@secured
async def test_a_dead_letter_exchange_needs_the_right_to_publish_to_it(setup):
    owner = await setup.user("owner", "admin shop/q")
    request = pb.DeclareQueueRequest(
        name="q", namespace="shop", policy={"dead_letter_exchange": "x"}
    )
    with refused("PERMISSION_DENIED", "shop/x"):
        await setup.api.queues.declare_queue(request, owner())
    await setup.grant("owner", "produce shop/x")
    await setup.api.queues.declare_queue(request, owner())
    reader = await setup.user("reader", "describe shop/q")
    queues, named = setup.api.queues, {"name": "q", "namespace": "shop"}
    assert (await queues.get_queue(pb.GetQueueRequest(**named), reader())).queue.name == "q"
    listed = await queues.list_queues(pb.ListQueuesRequest(namespace="shop"), reader())
    assert [queue.name for queue in listed.queues] == ["q"]
    with refused("PERMISSION_DENIED"):
        await queues.purge_queue(pb.PurgeQueueRequest(**named), reader())
    with refused("PERMISSION_DENIED"):
        await queues.delete_queue(pb.DeleteQueueRequest(**named), reader())
