"""Tests queues that were declared before a client of ActiveMQ used them."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.api.queues.consuming import Disposition
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.destination import parse_destination
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.queues_pb2 import DeclareQueueRequest, DeleteQueueRequest
from tests.simulation.consume.redrive_harness import ended
from tests.simulation.destinations.harness import DLQ, with_destinations

# These are the settings that docs/protocols/activemq.md recommends.
RECOMMENDED = {
    "message_groups": True,
    "priority_max": 9,
    "dead_letter_exchange": "",
    "dead_letter_routing_key": DLQ,
}


async def declare(cluster, name, **fields):
    request = DeclareQueueRequest(name=name, **fields)
    return await cluster.api().queues.declare_queue(request, RequestContext())


async def summary(cluster):
    request = admin.SummarizeDeadLettersRequest(dead_letter_topic=DLQ)
    return await cluster.api().admin.summarize_dead_letters(request, RequestContext())


@with_destinations
async def test_poisoned_messages_are_listed_and_redriven(cluster):
    await declare(cluster, "pre")
    jms, bodies = cluster.jms(), [str(number) for number in range(5)]
    await jms.send("pre,auto", *bodies, properties={"n": 1})
    consumer = await jms.subscribe("pre,auto")
    for one in await consumer.take(10):
        consumer.subscription.settle(one.tag, Disposition.REJECT, cause="boom")
    await jms.flush()
    await asyncio.sleep(1)
    found = await summary(cluster)
    assert found.other_records == 0
    assert sorted((one.source_topic, one.reason, one.record_count) for one in found.groups) == [
        ("default/auto", "boom", 5),
        ("default/pre", "boom", 5),
    ]
    request = admin.RedriveRequest(dead_letter_topic=DLQ)
    begun = await cluster.api().admin.redrive(request, RequestContext())
    assert (await ended(cluster, begun.operation)).steps_done == 10
    returned = [one.message for one in await consumer.take(10)]
    assert [one.body.decode() for one in returned if one.destination.name == "pre"] == bodies
    assert all(one.properties == {"n": 1} for one in returned)
    assert (await cluster.queue(DLQ)).ready_messages == 0


@pytest.mark.parametrize("transaction", [None, "tx"])
@with_destinations(nodes=1)
async def test_a_rejection_counts_as_a_dead_letter_only_if_it_is_kept(cluster, *, transaction):
    await declare(cluster, "pre")
    jms, temporary = cluster.jms(), "temp-queue://ID:a:1"
    await jms.client.create_temporary(parse_destination(temporary))
    names = "pre", "auto", temporary
    for name in names:
        await jms.send(name, "kept")
        await jms.send(name, "discarded", is_persistent=False)
    consumer = await jms.subscribe(",".join(names))
    last = (await consumer.take(6))[-1]
    await cluster.api().queues.delete_queue(DeleteQueueRequest(name=DLQ), RequestContext())
    jms.client.begin("tx")
    consumer.subscription.settle(
        last.tag, Disposition.REJECT, cumulative=True, transaction=transaction, cause="boom"
    )
    await jms.client.commit("tx")
    await asyncio.sleep(3)
    for name in names:
        account = (await cluster.queue(name)).account
        # ActiveMQ.DLQ takes only the persistent message. A replicated queue keeps the other.
        others = (0, 1) if name == temporary else (1, 0)
        assert account.dead_lettered == 1, name
        assert (account.kept_dead_letters, account.removed) == others, name
    for letter in await (await jms.subscribe(DLQ)).take(3):
        assert letter.message.body == b"kept"
        assert letter.message.properties == {"dlqDeliveryFailureCause": "boom"}


@pytest.mark.longer
@with_destinations
async def test_the_recommended_settings_keep_groups_on_several_partitions(cluster):
    await declare(cluster, "q", config=RECOMMENDED, partitions=3, replication_factor=1)
    jms = cluster.jms()
    consumers = [await cluster.jms().subscribe("q") for _ in range(2)]
    for number in range(4):
        for group in range(12):
            await jms.send("q", str(number), group_id=f"g{group}")
    await cluster.until(lambda: sum(len(one.received) for one in consumers) == 48, "all messages")
    for consumer in consumers:
        groups = {}
        for one in consumer.received:
            groups.setdefault(one.message.group_id, []).append(one.message.body)
            consumer.subscription.settle(one.tag)
        assert groups
        assert all(bodies == [b"0", b"1", b"2", b"3"] for bodies in groups.values())
        consumer.subscription.close()
    topic = cluster.brokers()[0].catalog.topic_by_name("default/q")
    machines = [cluster.leader(group_id).store.machine for group_id in topic.group_ids]
    assert [one.next_offset > 0 for one in machines] == [True] * 3
    await cluster.until(
        lambda: all(one.first_offset == one.next_offset for one in machines), "the trim"
    )
    await jms.send("q", "expired", expires_at_ms=cluster.now_ms() + 500)
    await asyncio.sleep(3)
    assert await (await jms.subscribe(DLQ)).bodies(1) == ["expired"]
    for priority in (1, 9):
        await jms.send("q", str(priority), group_id="g", priority=priority)
    assert await (await jms.subscribe("q")).bodies(2) == ["9", "1"]


@with_destinations
async def test_a_declaration_with_impossible_partitions_is_refused(cluster):
    await declare(cluster, "q", partitions=2)
    assert (await declare(cluster, "q")).already_existed
    request = admin.CreateTopicRequest(name="t")
    await cluster.api().admin.create_topic(request, RequestContext())
    for name, fields, reason in (
        ("q", {"partitions": 3}, "ALREADY_EXISTS"),
        ("t", {"partitions": 3}, "ALREADY_EXISTS"),
        ("new", {"partitions": 0}, "BAD_CONFIG"),
        ("new", {"partitions": 1_001}, "BAD_CONFIG"),
        ("new", {"replication_factor": 8}, "BAD_CONFIG"),
        ("new", {"partitions": 2, "config": {"auto_delete": True}}, "BAD_CONFIG"),
    ):
        with pytest.raises(RequestRefused) as caught:
            await declare(cluster, name, **fields)
        assert caught.value.reason == reason, fields
    assert cluster.topic_names() == ["default/q", "default/t"]
