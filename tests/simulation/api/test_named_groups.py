"""Checks that a message which names its group is grouped in a queue without `message_groups`."""

import asyncio

import pytest

from node.base.records.groups import GROUP_HEADER, JMS_PROTOCOL
from node.delivery.push.source import Disposition
from quorumq.records import encoded_header
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared
from tests.simulation.api.pushed import Pushed, numbers, settle, with_queue
from tests.simulation.transient.harness import service_of
from tests.tiers import tiered


def named(number, group, **headers):
    pairs = {GROUP_HEADER: group, **headers} if group else headers
    return Record(value=b"%d" % number, headers=map(encoded_header, pairs.items()))


def from_jms(number, group):
    return Record(value=b"%d" % number, key=group.encode(), protocol_data=JMS_PROTOCOL)


def keyed(number, key):
    return Record(value=b"%d" % number, key=key.encode())


async def send(queue, *records):
    if queue.owner is None:
        await Declared(queue.cluster, "q").publish(*records)
    for record in records if queue.owner else ():
        service = service_of(queue.cluster, 1)
        service.submit(service.find("default", "q"), record.SerializeToString(), lambda _: None)
    await asyncio.sleep(0.5)


@with_api(nodes=1).extend
async def with_subscription(cluster, *, partitions=1, **config):
    calls = api_of(cluster).admin
    await calls.create_topic(
        admin.CreateTopicRequest(name="q", config={"partitions": partitions}), ANYONE
    )
    settings = admin.SubscriptionConfig(kind=admin.SUBSCRIPTION_KIND_QUEUE, **config)
    request = admin.CreateSubscriptionRequest(topic="q", name="queue", config=settings)
    await calls.create_subscription(request, ANYONE)
    yield Pushed(cluster, False)


@pytest.mark.parametrize("is_transient", [False, True], ids=["replicated", "transient"])
@pytest.mark.parametrize("make", tiered([named, from_jms], longer=1))
def test_groups_are_spread_evenly_and_stay_with_their_consumers(make, is_transient):
    async def scenario(queue):
        receivers = [await queue.consumer() for _ in range(3)]
        await send(queue, *(make(n, f"g{n % 6}") for n in range(18)))
        await settle(receivers[0], Disposition.REQUEUE)
        await settle(receivers[1])
        await send(queue, *(make(n, f"g{n % 6}") for n in range(18, 24)))
        owned = [{n % 6 for n in numbers(one)} for one in receivers]
        assert [len(groups) for groups in owned] == [2, 2, 2]
        assert {n for one in receivers for n in numbers(one)} == set(range(24))

    with_queue.run(scenario, is_transient=is_transient)


@pytest.mark.parametrize("is_transient", [False, True], ids=["replicated", "transient"])
def test_a_key_alone_makes_no_group(is_transient):
    async def scenario(queue):
        receivers = [await queue.consumer(2) for _ in range(2)]
        await send(queue, named(0, "a"), *(keyed(n, "a") for n in (1, 2, 3)))
        assert [len(one.messages) for one in receivers] == [2, 2]

    with_queue.run(scenario, is_transient=is_transient)


@pytest.mark.longer
@with_queue(nodes=3)
async def test_a_new_leader_finds_the_owner_before_it_leases_from_a_group(queue):
    owner = await queue.consumer(41, via=2)
    for _ in range(40):  # These hide the group from the new leader's first look.
        await Declared(queue.cluster, "q").publish(b"-1")
    await send(queue, named(0, "a"), named(1, "a"))
    other = await queue.consumer(via=3)
    group = queue.cluster.leader(Declared(queue.cluster, "q").group_id).raft
    voters = group.configuration.voters
    group.transfer_leadership(next(one for one in voters if one != group.replica_id))
    await asyncio.sleep(1)
    await send(queue, named(2, "a"), named(3, "b"))
    await settle(owner)
    assert (numbers(owner)[40:], numbers(other)) == ([0, 1, 2], [3])


@with_queue
async def test_a_poll_finds_the_first_message_of_a_group(queue):
    await send(queue, named(0, "a"), named(1, "a"))
    api = api_of(queue.cluster)
    _, message, _ = await api.consuming.take(await api.queues.open("q", ANYONE, None), ANYONE)
    assert message.record.value == b"0"
    assert await Declared(queue.cluster, "q").get() == []


@with_subscription(partitions=4)
async def test_a_header_keeps_its_group_in_one_partition(queue):
    receivers = [await queue.consumer() for _ in range(3)]
    for n in range(8):
        await send(queue, named(n, "a"))
    assert sorted(map(numbers, receivers)) == [[], [], list(range(8))]


@with_subscription(tenant_header="tenant")
async def test_tenants_still_take_turns(queue):
    busy = [named(n, "a", tenant="busy") for n in range(300)]
    await send(queue, *busy, named(300, "b", tenant="quiet"), named(301, None, tenant="quiet"))
    first = await queue.consumer(150)
    assert {300, 301} <= set(numbers(first))
    assert numbers(await queue.consumer()) == []
    await settle(first)
    await settle(first)
    assert [n for n in numbers(first) if n < 300] == list(range(300))


@with_subscription(ordered_by_key=True)
async def test_key_order_follows_the_header_of_a_record_without_a_key(queue):
    await send(queue, named(0, "a"), named(1, "a"), named(2, "b"))
    receiver = await queue.consumer()
    assert numbers(receiver) == [0, 2]
    await settle(receiver)
    assert numbers(receiver) == [0, 2, 1]
