"""Tests what becomes of waiting messages when a policy changes, also across a failover."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import create, hold
from tests.simulation.policies.harness import delete_policy, set_policy
from tests.simulation.shared.harness import restart_all, until_parked


@pytest.mark.longer
@with_api(nodes=1)
async def test_waiting_messages_follow_a_lower_a_higher_and_a_deleted_ttl(cluster):
    queue = await declared(cluster, message_ttl_ms=100_000)
    await queue.publish(b"returned", b"old")
    await queue.publish(b"delayed", delay_ms=18_000)
    await queue.publish(b"own ttl", ttl_ms=50_000)
    await queue.settle(await queue.get(), release={})
    await asyncio.sleep(20)
    await queue.publish(b"new", b"newer")
    await queue.publish(b"short", ttl_ms=5_000)
    held = await queue.get(0)
    await set_policy(cluster, message_ttl_ms=10_000)
    await queue.settle(held, release={})
    await asyncio.sleep(1)
    assert (await queue.info()).ready_messages == 4
    await set_policy(cluster, message_ttl_ms=30_000)
    await asyncio.sleep(20)
    await delete_policy(cluster)
    await asyncio.sleep(20)
    assert await queue.values() == [b"delayed", b"new", b"newer"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_dead_letters_on_their_way_outlast_their_policy(cluster):
    queue, failed = await declared(cluster), await declared(cluster, "failed")
    await queue.publish(*numbers(6_000))
    target = {"dead_letter_exchange": "", "dead_letter_routing_key": "failed"}
    await set_policy(cluster, "^q$", length_max=1, **target)
    while not (await failed.info()).ready_messages:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    await delete_policy(cluster)
    assert (await failed.info()).ready_messages < 5_999
    await asyncio.sleep(2)
    assert (await failed.info()).ready_messages == 5_999
    await queue.settle(await queue.get(), dead_letter={})
    await asyncio.sleep(2)
    assert (await failed.info()).ready_messages == 5_999


@pytest.mark.longer
@with_api(nodes=1)
async def test_the_exchange_of_a_deleted_policy_is_retried(cluster):
    failed = await declared(cluster, "failed")
    target = {"dead_letter_exchange": "", "dead_letter_routing_key": "failed"}
    for refused_s in (3, 60):
        queue = await declared(cluster, f"q{refused_s}")
        await queue.publish(b"old", b"new")
        hold(failed)
        await set_policy(cluster, "^q", length_max=1, **target)
        await asyncio.sleep(1)
        await delete_policy(cluster)
        await asyncio.sleep(refused_s)
        hold(failed, duration_s=0)
        await asyncio.sleep(11)
        assert await failed.values() == [b"old"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_moved_queue_forgets_a_ttl_that_was_deleted_while_it_was_parked(cluster):
    await create(cluster, "q", placement=admin.PLACEMENT_SHARED)
    queue = Declared(cluster, "q")
    await set_policy(cluster, message_ttl_ms=100_000)
    await queue.publish(b"kept")
    await until_parked(cluster)
    await delete_policy(cluster)
    request = admin.AlterTopicRequest(name="q", config={"placement": admin.PLACEMENT_DEDICATED})
    await api_of(cluster).admin.alter_topic(request, ANYONE)
    await asyncio.sleep(110)
    assert await queue.values() == [b"kept"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_new_leader_reviews_the_ttl_of_an_inherited_lease(cluster):
    queue = await declared(cluster)
    await set_policy(cluster, message_ttl_ms=2_000)
    await queue.publish(b"kept")
    held = await queue.get(1)
    await delete_policy(cluster)
    await restart_all(cluster)
    await asyncio.sleep(5)
    await queue.settle(held, release={})
    assert await queue.values() == [b"kept"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_dedicated_queue_forgets_a_ttl_that_was_deleted_just_before_a_crash(cluster):
    await create(cluster, "q", placement=admin.PLACEMENT_DEDICATED)
    queue = Declared(cluster, "q")
    await set_policy(cluster, message_ttl_ms=20_000)
    await queue.publish(b"kept")
    await asyncio.sleep(5)
    await delete_policy(cluster)
    await restart_all(cluster)
    await asyncio.sleep(30)
    assert await queue.values() == [b"kept"]


@with_api(nodes=1)
async def test_a_leased_message_outlives_a_ttl_that_was_deleted_meanwhile(cluster):
    queue = await declared(cluster)
    await set_policy(cluster, message_ttl_ms=2_000)
    await queue.publish(b"kept")
    await queue.publish(b"own ttl", ttl_ms=3_000)
    held = await queue.get(2)
    await delete_policy(cluster)
    await asyncio.sleep(5)
    await queue.settle(held, release={})
    assert await queue.values() == [b"kept"]


@with_api(nodes=1)
async def test_a_reviewed_message_keeps_its_attempts(cluster):
    queue = await declared(cluster)
    await queue.publish(b"job")
    await queue.settle(await queue.get(), release={})
    await set_policy(cluster, message_ttl_ms=10_000)
    await asyncio.sleep(1)
    (again,) = await queue.get()
    assert again.delivery_count == 2
    await queue.settle([again], release={})
    await asyncio.sleep(10)
    assert await queue.values() == []


@pytest.mark.exhaustive
@with_api
async def test_a_new_leader_applies_a_ttl_that_its_predecessor_never_saw(cluster):
    queue = await declared(cluster, message_ttl_ms=900_000)
    for _ in range(20):
        await queue.publish(*numbers(500))
        await asyncio.sleep(0.3)
    await asyncio.sleep(60)
    await queue.publish(b"new")
    await queue.avoid_leader().crash()
    await set_policy(cluster, via=queue.via, message_ttl_ms=50_000)
    await asyncio.sleep(10)
    assert await queue.values() == [b"new"]


@with_api(nodes=1)
async def test_a_subscription_keeps_its_priorities_and_its_dead_letter_topic(cluster):
    await create(cluster, "failed")
    await create(cluster, "jobs", queue={"dead_letter_topic": "failed"})
    await set_policy(cluster, "^jobs$", length_max=2)
    jobs = Declared(cluster, "jobs")
    await jobs.publish(b"excess", b"low")
    await jobs.publish(b"last")
    await asyncio.sleep(1)
    await set_policy(cluster, "^jobs$", length_max=9)
    await jobs.publish(b"urgent", priority=5)
    await asyncio.sleep(1)
    assert await jobs.values() == [b"urgent", b"low", b"last"]
    assert await Declared(cluster, "failed").values() == [b"excess"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_dead_letter_does_not_circulate_through_its_own_topic(cluster):
    await create(cluster, "jobs", "workers")
    queue = await declared(cluster, "jobs")
    route = {"dead_letter_exchange": "", "dead_letter_routing_key": "jobs"}
    await set_policy(cluster, message_ttl_ms=1_000, **route)
    await queue.publish(b"job")
    await asyncio.sleep(30)
    assert cluster.leader(queue.group_id).store.machine.next_offset <= 3


@pytest.mark.longer
@with_api(nodes=1)
async def test_an_extension_ends_at_the_acknowledgement_timeout(cluster):
    queue = await declared(cluster)
    await set_policy(cluster, ack_timeout_ms=40_000)
    await queue.publish(b"job")
    (held,) = await queue.get()
    await asyncio.sleep(20)
    extension = messaging.Settlement(receipts=[held.receipt], extend={"lease_ms": 60_000})
    response = await api_of(cluster).settle(messaging.AckRequest(settlements=[extension]), ANYONE)
    assert response.results[0].outcome == messaging.SETTLEMENT_OUTCOME_SETTLED
    await asyncio.sleep(19)
    assert await queue.get() == []
    await asyncio.sleep(2)
    assert await queue.values() == [b"job"]
