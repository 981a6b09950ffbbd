"""Checks the declarations of applications, which keep what exists and then need few rights."""

import asyncio

import pytest
from google.protobuf.field_mask_pb2 import FieldMask

from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig
from quorumq.v1.routing_pb2 import DeclareExchangeRequest
from tests.simulation.api.secured import refused, root
from tests.simulation.destinations.users import with_users


def topic(**config):
    return pb.CreateTopicRequest(name="orders", config=config, keep_existing=True)


def subscription(**config):
    config = {"kind": pb.SUBSCRIPTION_KIND_QUEUE, **config}
    return pb.CreateSubscriptionRequest(
        topic="orders", name="billing", config=config, keep_existing=True
    )


def queue(policy=None, **config):
    return DeclareQueueRequest(name="mail", config=config, policy=policy, keep_existing=True)


def exchange(**config):
    config = {"type": "EXCHANGE_TYPE_TOPIC", **config}
    return DeclareExchangeRequest(name="events", config=config, keep_existing=True)


@pytest.mark.parametrize("right", ["produce orders", "consume orders", "consume orders billing"])
@with_users(nodes=1)
async def test_an_operators_changes_stay_and_no_further_right_is_needed(users, *, right):
    admin = users.manage.admin
    worker = await users.user("worker", right)
    with refused("PERMISSION_DENIED", "'create'"):
        await admin.create_topic(topic(), worker())
    assert not (await admin.create_topic(topic(partitions=2), root())).already_existed
    with refused("PERMISSION_DENIED", "'admin'"):
        await admin.create_subscription(subscription(), worker())
    await admin.create_subscription(subscription(failed_attempts_max=3), root())
    raised = pb.AlterSubscriptionRequest(
        topic="orders",
        name="billing",
        config={"failed_attempts_max": 50},
        update_mask=FieldMask(paths=["failed_attempts_max"]),
    )
    await admin.alter_subscription(raised, root())

    declared = await admin.create_topic(topic(partitions=5), worker())
    assert declared.already_existed
    assert declared.topic.config.partitions == (0 if right.endswith("billing") else 2)
    again = subscription(failed_attempts_max=3, dead_letter_topic="forbidden")
    declared = await admin.create_subscription(again, worker())
    assert declared.already_existed
    assert declared.subscription.config.failed_attempts_max == 50
    assert declared.subscription.config.dead_letter_topic == ""


@with_users(nodes=1)
async def test_a_stranger_does_not_learn_what_exists(users):
    admin, routing = users.manage.admin, users.manage.routing
    stranger = await users.user("stranger", "consume other")
    declarations = (
        (admin.create_topic, topic),
        (admin.create_subscription, subscription),
        (routing.declare_queue, queue),
        (routing.declare_exchange, exchange),
    )
    for declare, request in declarations:
        with refused("PERMISSION_DENIED") as missing:
            await declare(request(), stranger())
        await declare(request(), root())
        with refused("PERMISSION_DENIED") as existing:
            await declare(request(), stranger())
        assert str(missing.value) == str(existing.value)


@with_users(nodes=1)
async def test_the_right_to_create_suffices(users):
    creator = await users.user("creator", "create orders")
    for has_existed in (False, True):
        declared = await users.manage.admin.create_topic(topic(), creator())
        assert declared.already_existed == has_existed


@with_users(nodes=1)
async def test_a_setting_that_cannot_be_altered_must_match(users):
    admin, routing = users.manage.admin, users.manage.routing
    await admin.create_topic(topic(), root())
    await admin.create_subscription(subscription(), root())
    await routing.declare_queue(queue(auto_delete=True), root())
    await routing.declare_exchange(exchange(), root())
    with refused("ALREADY_EXISTS", "kind"):
        await admin.create_subscription(subscription(kind=pb.SUBSCRIPTION_KIND_STREAM), root())
    with refused("ALREADY_EXISTS", "ordered_by_key"):
        await admin.create_subscription(subscription(ordered_by_key=True), root())
    with refused("ALREADY_EXISTS", "auto_delete"):
        await routing.declare_queue(queue(), root())
    with refused("ALREADY_EXISTS", "priority_max"):
        await routing.declare_queue(queue(auto_delete=True, priority_max=5), root())
    with refused("ALREADY_EXISTS", "type"):
        await routing.declare_exchange(exchange(type="EXCHANGE_TYPE_FANOUT"), root())


@with_users(nodes=1)
async def test_queues_and_exchanges_need_admin_only_for_a_change(users):
    routing = users.manage.routing
    worker = await users.user("worker", "consume default/*")
    limited = QueueConfig(length_max=100)
    await routing.declare_queue(queue(limited, delivery_limit=50), root())
    await routing.declare_exchange(exchange(), root())

    for policy in (None, limited):
        declared = await routing.declare_queue(queue(policy, delivery_limit=3), worker())
        assert (declared.already_existed, declared.queue.config.delivery_limit) == (True, 50)
    assert (await routing.declare_exchange(exchange(), worker())).already_existed
    with refused("PERMISSION_DENIED", "'admin'"):
        await routing.declare_queue(queue(QueueConfig(length_max=1), delivery_limit=50), worker())
    with refused("PERMISSION_DENIED", "'admin'"):
        await routing.declare_exchange(exchange(default_alternate_exchange="leak"), worker())


@with_users()
async def test_programs_that_start_together_with_other_settings_all_succeed(users):
    admin, routing = users.manage.admin, users.manage.routing
    for declare, requests in (
        (admin.create_topic, [topic(partitions=n) for n in (1, 2, 3)]),
        (admin.create_subscription, [subscription(failed_attempts_max=n) for n in (1, 2, 3)]),
        (routing.declare_queue, [queue(delivery_limit=n) for n in (1, 2, 3)]),
    ):
        declared = await asyncio.gather(*(declare(request, root()) for request in requests))
        assert [one.already_existed for one in declared].count(False) <= 1
