"""Tests topics: subscribers, durable subscribers, virtual topics, and their names."""

import asyncio

import pytest

import quorumq
from node.api.context import RequestContext
from node.api.destinations.directory import matches
from node.api.queues.consuming import Disposition
from node.protocols.activemq.destinations.errors import Problem
from node.store.metadata.listing import queue_keys
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1.records_pb2 import Record
from tests.simulation.destinations.harness import DLQ, fails, with_destinations

NUMBERS = [str(number) for number in range(20)]


async def alter(cluster, name, **config):
    request = admin.AlterTopicRequest(name=name, config=config)
    await cluster.api().admin.alter_topic(request, RequestContext())


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("a.*", ["a.b"], ["a", "a.b.c", "b.b"]),
        ("a.>", ["a", "a.b", "a.b.c"], ["ab", "b.a"]),
        ("*.b.>", ["a.b", "x.b.c"], ["b", "a.c"]),
        ("a.#", ["a.#"], ["a.b"]),
    ],
)
def test_wildcards(pattern, matching, others):
    assert [name for name in matching + others if matches(pattern, name)] == matching


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_subscribers_get_all_later_messages_and_share_a_read(cluster):
    jms = cluster.jms(3)
    await jms.send("topic://t", "too early")
    consumers = [await cluster.jms(n).subscribe("topic://t") for n in (1, 1, 1, 2)]
    selective = await cluster.jms(1).subscribe("topic://t", selector="n = 1")
    foreign = await jms.subscribe("topic://t", is_no_local=True)
    await jms.send("topic://t", *NUMBERS)
    await cluster.jms(2).send("topic://t", "last", properties={"n": 1})
    for consumer in consumers:
        assert await consumer.bodies(21) == [*NUMBERS, "last"]
    assert await selective.bodies(1) == await foreign.bodies(1) == ["last"]
    counters = cluster.nodes[1].broker.counters
    reads = counters.read_streams_now
    for consumer in (*consumers[:3], selective):
        consumer.subscription.close()
    await asyncio.sleep(1)
    assert counters.read_streams_now == reads - 1


@with_destinations
async def test_a_slow_subscriber_delays_nobody_and_misses_nothing(cluster):
    jms, bodies = cluster.jms(), [f"{number:020000}" for number in range(100)]
    fast, slow = await jms.subscribe("topic://t"), await jms.subscribe("topic://t", credit=0)
    for first in range(0, 100, 5):
        await jms.send("topic://t", *bodies[first : first + 5])
    await jms.send("topic://t", "expires", expires_at_ms=cluster.now_ms() + 5_000)
    assert await fast.bodies(101) == [*bodies, "expires"]
    await asyncio.sleep(10)
    slow.allow(1_000)
    assert await slow.bodies(100) == bodies
    assert cluster.nodes[1].broker.counters.read_streams_now == 1


async def until_trimmed(cluster, name):
    (group_id,) = cluster.brokers()[0].catalog.topic_by_name(f"default/{name}").group_ids

    def is_trimmed():
        machine = cluster.leader(group_id).store.machine
        return machine.first_offset == machine.next_offset

    await cluster.until(is_trimmed, "the trim", within_s=300)


@pytest.mark.exhaustive
@pytest.mark.parametrize("destination", ["topic://a.t", "topic://a.*"])
@pytest.mark.parametrize("replication_factor", [1, 3])
@with_destinations(nodes=3)
async def test_a_subscriber_that_retention_overtakes_is_ended(
    cluster, *, destination, replication_factor
):
    config = {"retention_ms": 20_000, "replication_factor": replication_factor}
    request = admin.CreateTopicRequest(name="a.t", config=config)
    await cluster.api().admin.create_topic(request, RequestContext())
    fast = await cluster.jms().subscribe(destination)
    slow = [await cluster.jms(n).subscribe(destination, credit=0) for n in cluster.nodes]
    bodies = [f"{number:020000}" for number in range(60)]
    for first in range(0, 60, 5):
        await cluster.jms().send("topic://a.t", *bodies[first : first + 5])
    assert await fast.bodies(60) == bodies
    await until_trimmed(cluster, "a.t")

    for consumer in slow:
        consumer.allow(1_000)
    await cluster.until(lambda: all(consumer.error for consumer in slow), "the errors")
    for consumer in slow:
        assert "before this subscriber received them" in consumer.error.text
        received = [one.message.body.decode() for one in consumer.received]
        assert received == bodies[: len(received)]
    await cluster.jms().send("topic://a.t", "later")
    assert await fast.bodies(1) == ["later"]
    assert fast.error is None


@pytest.mark.longer
@with_destinations
async def test_a_subscriber_outlasts_the_deletion_of_aborted_records(cluster):
    jms = cluster.jms()
    consumer = await jms.subscribe("topic://t")
    servers = [cluster.client_endpoint(1)]
    async with quorumq.connect(servers, channels=cluster.clients.channel) as client:
        transaction = await client.transaction().start()
        transaction.send("t", b"aborted")
        await transaction.flush()
        await transaction.abort()
    await asyncio.sleep(5)
    deletion = admin.DeleteRecordsRequest(topic="t", before=[{"partition": 0, "offset": 1}])
    await cluster.api().admin.delete_records(deletion, RequestContext())
    await until_trimmed(cluster, "t")
    await jms.send("topic://t", "later")
    assert await consumer.bodies(1) == ["later"]
    assert consumer.error is None


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(1, 6))
@with_destinations(nodes=3)
async def test_a_subscriber_outlasts_a_leader_and_new_partitions(cluster, *, seed):
    await cluster.jms().send("topic://t", "too early")
    (group_id,) = cluster.brokers()[0].catalog.topic_by_name("default/t").group_ids
    await cluster.until(lambda: cluster.brokers()[0].router.leadership(group_id), "a leader")
    leader = cluster.brokers()[0].router.leadership(group_id)[0]
    jms = cluster.jms(leader % 3 + 1)
    consumer = await jms.subscribe("topic://t")
    await alter(cluster, "t", partitions=3)
    for body in NUMBERS:
        if body == "10":
            await cluster.nodes[leader].crash()
        await jms.send("topic://t", body, group_id=body)
    assert sorted(await consumer.bodies(20)) == sorted(NUMBERS)


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_pattern_gets_the_first_message_of_a_new_topic(cluster):
    jms = cluster.jms(2)
    await jms.send("topic://a.old", "too early")
    consumer = await cluster.jms(1).subscribe("topic://a.>")
    await jms.send("topic://a.new,topic://a.old,topic://b,queue://a.queue", "x")
    taken = await consumer.take(2)
    assert sorted(str(one.message.destination) for one in taken) == [
        "topic://a.new",
        "topic://a.old",
    ]
    assert await consumer.bodies(0) == []


@pytest.mark.parametrize("order", [("x", "topic://x"), ("topic://x", "x")])
@with_destinations
async def test_a_queue_and_a_topic_of_one_name_stay_distinct(cluster, *, order):
    jms = cluster.jms()
    consumers = {name: await jms.subscribe(name) for name in order}
    everything = await jms.subscribe("topic://>")
    for name in order:
        await cluster.jms().send(name, name)
    for name in order:
        assert await consumers[name].bodies(1) == [name]
    assert str((await everything.take())[0].message.destination) == "topic://x"
    assert await everything.bodies(0) == []
    assert (await cluster.queue("x")).consumers == 1


@with_destinations
async def test_advisory_destinations_create_nothing(cluster):
    jms, name = cluster.jms(), "topic://ActiveMQ.Advisory.TempQueue,ActiveMQ.Advisory.>"
    consumer = await jms.subscribe(name)
    await jms.send(name, "x")
    assert await consumer.bodies(0) == cluster.topic_names() == []


@pytest.mark.longer
@with_destinations
async def test_the_time_limit_of_a_topic_spares_backlogs(cluster):
    jms = await cluster.named("app")
    await jms.send("topic://VirtualTopic.t", "too early")
    await alter(cluster, "VirtualTopic.t", retention_ms=5_000)
    (await jms.subscribe("topic://VirtualTopic.t", durable_name="d")).subscription.close()
    (await jms.subscribe("Consumer.A.VirtualTopic.t")).subscription.close()
    for body in NUMBERS[:3]:
        await jms.send("topic://VirtualTopic.t", body)
    (group_id,) = cluster.brokers()[0].catalog.topic_by_name("default/VirtualTopic.t").group_ids
    machine = cluster.leader(group_id).store.machine
    await asyncio.sleep(30)
    assert machine.first_offset == 1
    assert (
        await (await jms.subscribe("topic://VirtualTopic.t", durable_name="d")).bodies(3)
        == NUMBERS[:3]
    )
    await asyncio.sleep(30)
    assert await (await jms.subscribe("Consumer.A.VirtualTopic.t")).bodies(3) == NUMBERS[:3]
    await cluster.until(lambda: machine.first_offset == 4, "the trim")


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_durable_subscription_is_resumed_replaced_and_removed(cluster):
    first = await cluster.named("app", 1)
    await first.subscribe("topic://t", durable_name="d", selector="n = 1")
    with fails(Problem.ILLEGAL_STATE, "in use"):
        await first.subscribe("topic://t", durable_name="d")
    with fails(Problem.ILLEGAL_STATE, "in use"):
        await first.client.remove_durable("d")
    await first.client.close()
    jms = await cluster.named("app", 2)
    for number in (1, 2, 1):
        await jms.send("topic://t", str(number), properties={"n": number})
    resumed = await jms.subscribe("topic://t", durable_name="d", selector="n = 1", credit=1)
    (taken,) = await resumed.take()
    assert (taken.message.body, str(taken.message.destination)) == (b"1", "topic://t")
    resumed.subscription.settle(taken.tag, Disposition.REJECT)
    resumed.subscription.close()
    await jms.flush()
    assert (await cluster.queue("durable:app:d")).ready_messages == 1
    (letter,) = await (await jms.subscribe(DLQ)).take()
    assert str(letter.message.original_destination) == "topic://t"
    replaced = await jms.subscribe("topic://t", durable_name="d")
    assert await replaced.bodies(0) == []
    replaced.subscription.close()
    await jms.client.remove_durable("d")
    with fails(Problem.INVALID_DESTINATION, "No durable"):
        await jms.client.remove_durable("d")
    with fails(Problem.INVALID_CLIENT_ID):
        await cluster.jms().subscribe("topic://t", durable_name="d")


@pytest.mark.longer
@with_destinations
async def test_a_durable_pattern_covers_topics_that_appear_while_it_is_away(cluster):
    jms = await cluster.named("app")
    await jms.send("topic://a.old", "too early")
    (await jms.subscribe("topic://a.*", durable_name="d")).subscription.close()
    await jms.send("topic://a.old,a.new,b", "jms")
    assert (await cluster.queue("durable:app:d:a.new")).ready_messages == 1
    await cluster.create_topic("default/a.native", partitions=1, replication_factor=1)
    await cluster.api().publisher.publish("a.native", [Record(value=b"native")], RequestContext())
    consumer = await jms.subscribe("topic://a.*", durable_name="d")
    await jms.send("topic://a.live", "live")
    assert sorted(await consumer.bodies(4)) == ["jms", "jms", "live", "native"]
    consumer.subscription.close()
    await jms.client.remove_durable("d")
    catalog = cluster.brokers()[0].catalog
    assert [key for key in queue_keys(catalog) if "durable" in key] == []


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_the_queues_of_a_virtual_topic_share_its_records(cluster):
    a1, a2 = [await cluster.jms(n).subscribe("Consumer.A.VirtualTopic.t") for n in (1, 2)]
    b = await cluster.jms(3).subscribe("Consumer.B.VirtualTopic.>")
    jms = cluster.jms(3)
    plain = await jms.subscribe("topic://VirtualTopic.t")
    await jms.send("topic://VirtualTopic.t", *NUMBERS)
    await jms.send("Consumer.A.VirtualTopic.t", "direct")
    await jms.send("topic://VirtualTopic.u", "new")
    await cluster.until(lambda: len(a1.received + a2.received) == 21, "the messages of A")
    by_body = {one.message.body.decode(): one.message for one in a1.received + a2.received}
    assert sorted(by_body) == sorted([*NUMBERS, "direct"])
    assert {str(one.destination) for one in by_body.values()} == {
        "queue://Consumer.A.VirtualTopic.t"
    }
    assert str(by_body["0"].original_destination) == "topic://VirtualTopic.t"
    assert sorted(await b.bodies(21)) == sorted([*NUMBERS, "new"])
    assert await plain.bodies(20) == NUMBERS
    assert (await cluster.queue("Consumer.B.VirtualTopic.t")).topic == "default/VirtualTopic.t"


@pytest.mark.parametrize(
    ("destination", "name", "prefix"),
    [
        ("topic://VirtualTopic.>", "durable:app:d", "durable:app:d:"),
        ("Consumer.A.VirtualTopic.>", "Consumer.A.VirtualTopic.>", "Consumer.A."),
    ],
)
@with_destinations
async def test_a_subscriber_with_a_pattern_shows_its_backlog(cluster, *, destination, name, prefix):
    jms, api = await cluster.named("app"), cluster.api().queues
    options = {"durable_name": "d"} if name.startswith("durable:") else {}
    consumer = await jms.subscribe(destination, credit=1, **options)
    await jms.send("topic://VirtualTopic.a,topic://VirtualTopic.b,topic://other", "1", "2")
    await consumer.take(1)
    await asyncio.sleep(5)  # What was leased ahead has returned by now.
    info = await cluster.queue(name)
    assert (info.ready_messages, info.unacknowledged_messages, info.consumers) == (3, 1, 1)
    assert info.member_queues == [f"{prefix}VirtualTopic.{one}" for one in "ab"]
    assert info.activity.published.total == 4

    async def listed(**fields):
        request = queues.ListQueuesRequest(prefix=prefix[:-1], **fields)
        return (await api.list_queues(request, RequestContext())).queues

    (first,) = await listed(page_size=1, with_counts=True)
    assert (first.name, first.ready_messages) == (name, 3)
    assert sum(one.ready_messages for one in (await listed(with_counts=True))[1:]) == 3
    uncounted = (await listed())[0]
    assert uncounted.member_queues == info.member_queues
    assert not uncounted.HasField("ready_messages")
    purged = await api.purge_queue(queues.PurgeQueueRequest(name=name), RequestContext())
    assert (purged.purged_messages, (await cluster.queue(name)).ready_messages) == (3, 0)


@with_destinations
async def test_a_member_whose_name_would_be_too_long_is_left_out(cluster):
    jms, name = await cluster.named("app"), "durable:app:" + "%3A" * 200
    (await jms.subscribe("topic://a.>", durable_name=":" * 200)).subscription.close()
    await jms.send(f"topic://a.b,topic://a.{'x' * 450}", "x")
    info = await cluster.queue(name)
    assert (info.ready_messages, info.member_queues) == (1, [f"{name}:a.b"])
