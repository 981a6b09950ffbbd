"""A Kafka group keeps the messages of a named queue only while it is likely to return."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.kept import state_of
from tests.simulation.api.letters import delete
from tests.simulation.groups.harness import SimulatedMember

pytestmark = pytest.mark.longer

TOPIC = "default/q"


async def read_for(cluster, seconds):
    """Returns a queue, and a member that has read its first message and is still there."""
    queue = await declared(cluster)
    await queue.publish(b"first")
    member = SimulatedMember(cluster, "audit", TOPIC)
    await member.enter()
    await member.commit(1)
    await member.stay(seconds)
    return queue, member


async def consume_three(queue):
    await queue.publish(*numbers(3))
    await queue.drain()


def stored(queue):
    machine, _ = state_of(queue)
    return machine.count_records()


def has_topic(cluster):
    return cluster.brokers()[0].catalog.topic_by_name(TOPIC) is not None


@with_api(nodes=1)
async def test_a_brief_reader_keeps_messages_only_until_it_leaves(cluster):
    queue, member = await read_for(cluster, 2)
    await consume_three(queue)
    await member.stay(12)
    assert stored(queue) == 3
    await member.leave()
    await asyncio.sleep(12)
    assert stored(queue) == 0
    await queue.publish(b"unread")
    await delete(queue)
    assert not has_topic(cluster)


@with_api(nodes=1, until_s=900)
async def test_a_group_may_pause_for_as_long_as_it_has_read(cluster):
    queue, member = await read_for(cluster, 80)
    await member.leave()
    await consume_three(queue)
    await asyncio.sleep(70)
    assert stored(queue) == 3
    await asyncio.sleep(30)
    assert stored(queue) == 0


@pytest.mark.exhaustive
@with_api(nodes=1, until_s=900)
async def test_a_group_that_has_taken_over_keeps_the_topic_of_a_deleted_queue(cluster):
    queue, member = await read_for(cluster, 62)
    await member.leave()
    await queue.publish(*numbers(3))
    await delete(queue)
    await asyncio.sleep(100)
    described = await queue.api.admin.describe_topic(admin.DescribeTopicRequest(name="q"), ANYONE)
    assert described.partitions[0].record_count == 3


@pytest.mark.exhaustive
@pytest.mark.parametrize(("is_altered", "left"), [(False, 0), (True, 3)])
@with_api(nodes=1, until_s=900)
async def test_a_group_without_members_counts_from_its_last_commit(cluster, *, is_altered, left):
    queue = await declared(cluster)
    await SimulatedMember(cluster, "audit", TOPIC).commit(0)
    if is_altered:
        config = {"idle_expiry_ms": 0}
        request = admin.AlterSubscriptionRequest(topic="q", name="audit", config=config)
        await queue.api.admin.alter_subscription(request, ANYONE)
    await consume_three(queue)
    await asyncio.sleep(50)
    assert stored(queue) == 3
    await asyncio.sleep(30)
    assert stored(queue) == left
