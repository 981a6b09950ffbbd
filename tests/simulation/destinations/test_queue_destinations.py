"""Tests queues: order, acknowledgements, dead letters, selectors, groups and browsers."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.api.queues.consuming import Disposition
from node.api.records import WireProtocol
from node.base.filters.java_values import JavaByte, JavaChar, JavaFloat, JavaInt, JavaShort
from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.activemq.destinations.errors import Problem
from node.protocols.activemq.destinations.message import BodyType, Nested
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.queues_pb2 import DeleteQueueRequest
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.destinations.harness import DLQ, fails, with_destinations

NUMBERS = [str(number) for number in range(50)]


@with_destinations
async def test_a_message_returns_as_it_was_sent(cluster):
    jms = cluster.jms()
    properties = {
        "byte": JavaByte(-1),
        "short": JavaShort(2),
        "int": JavaInt(3),
        "long": 4,
        "float": JavaFloat(0.5),
        "double": 0.1,
        "char": JavaChar("c"),
        "bytes": b"text",
        "list": Nested(b"\x0c\0\0\0\0"),
        "type": "mine",
        "null": None,
        "flag": True,
    }
    fields = {
        "message_id": "ID:x:1",
        "body_type": BodyType.MAP,
        "properties": properties,
        "correlation_id": "c",
        "reply_to": parse_destination("topic://replies"),
        "type": "order",
        "priority": 7,
        "is_persistent": False,
        "timestamp_ms": cluster.now_ms(),
        "expires_at_ms": cluster.now_ms() + 600_000,
        "group_id": "g",
        "group_sequence": 2,
        "user_id": "u",
        "extra": b"\x01",
    }
    await jms.send("q", b"\xff", **fields)
    await jms.send("q", None, body_type=BodyType.TEXT)
    full, empty = await (await jms.subscribe("q")).take(2)
    assert full.message == jms.message("q", b"\xff", **fields)
    types = {name: type(value) for name, value in full.message.properties.items()}
    assert types == {name: type(value) for name, value in properties.items()}
    assert (empty.message.body, empty.message.body_type) == (None, BodyType.TEXT)


@pytest.mark.longer
@with_destinations
async def test_prefetch_and_both_kinds_of_acknowledgement(cluster):
    jms = cluster.jms()
    await jms.send("q", *NUMBERS[:6])
    consumer = await jms.subscribe("q", prefetch=3)
    first = await consumer.take(3)
    await asyncio.sleep(120)  # A live consumer keeps its messages.
    assert consumer.received == []
    subscription = consumer.subscription
    assert subscription.tag_of(first[2].message.message_id) == first[2].tag
    assert subscription.settle(first[1].tag) == 1
    assert subscription.settle(first[1].tag) == 0
    assert subscription.settle(first[2].tag, cumulative=True) == 2
    rest = await consumer.take(3)
    subscription.close(last_seen_tag=rest[0].tag)
    await jms.flush()
    again = await (await jms.subscribe("q")).take(3)
    assert [(one.message.body, one.redeliveries) for one in again] == [
        (b"3", 1),
        (b"4", 0),
        (b"5", 0),
    ]


@with_destinations
async def test_priorities_are_strict(cluster):
    jms = cluster.jms()
    for priority in range(10):
        await jms.send("q", str(priority), str(priority), priority=priority)
    assert (
        await (await jms.subscribe("q", prefetch=20)).bodies(20) == sorted(NUMBERS[:10] * 2)[::-1]
    )


@with_destinations
async def test_poisoned_and_expired_messages_reach_the_dead_letter_queue(cluster):
    jms = cluster.jms()
    expires_at_ms = cluster.now_ms() + 2_000
    await jms.send("idle", "expired", expires_at_ms=expires_at_ms, properties={"n": 1})
    await jms.send("idle", "not persistent", expires_at_ms=expires_at_ms, is_persistent=False)
    await jms.send("q", "poison", properties={"n": 2})
    consumer = await jms.subscribe("q")
    consumer.subscription.settle((await consumer.take())[0].tag, Disposition.REJECT, cause="boom")
    await jms.flush()
    (poison,) = await (await jms.subscribe(DLQ, selector="n = 2")).take()
    assert poison.message.properties == {"n": 2, "dlqDeliveryFailureCause": "boom"}
    assert str(poison.message.original_destination) == "queue://q"
    others = await jms.subscribe(DLQ)
    (expired,) = await others.take()
    assert (expired.message.body, expired.message.expires_at_ms) == (b"expired", 0)
    assert expired.message.properties["originalExpiration"] == expires_at_ms
    await jms.send(DLQ, "direct", is_persistent=False)
    assert await others.bodies(1) == ["direct"]


@with_destinations
async def test_amqp_shares_the_queue_whoever_has_created_it(cluster):
    jms, channel = cluster.jms(), await cluster.channel()
    await jms.send("ours", "from jms")
    await channel.declare("ours", durable=True)
    assert (await channel.get("ours", no_ack=True)).body == b"from jms"
    await channel.declare("theirs", durable=True)
    await channel.call(m.ConfirmSelect())
    channel.publish("theirs", b"from amqp")
    consumer = await jms.subscribe("theirs")
    (first,) = await consumer.take()
    consumer.subscription.settle(first.tag, Disposition.REQUEUE)
    (second,) = await consumer.take()
    assert second.message.message_id == first.message.message_id != ""
    # This queue has no dead-letter exchange.
    consumer.subscription.settle(second.tag, Disposition.REJECT, cause="boom")
    await jms.flush()
    (letter,) = await (await jms.subscribe(DLQ)).take()
    assert (letter.message.body, str(letter.message.original_destination)) == (
        b"from amqp",
        "queue://theirs",
    )
    info = await cluster.queue("theirs")
    assert info.ready_messages == info.unacknowledged_messages == 0


@with_destinations
async def test_records_of_other_protocols_become_messages(cluster):
    consumer = await cluster.jms().subscribe("q")
    headers = [Header(name="content-type", value=b"text/plain"), Header(name="region", value=b"eu")]
    records = [
        Record(key=b"k", value=b"text", headers=headers),
        Record(value=b"\xff", protocol_data=WireProtocol.SQS.value),
        Record(value=b"forged", protocol_data=b"\x05\xff\xff"),
    ]
    await cluster.api().publisher.publish("q", records, RequestContext())
    text, *others = (one.message for one in await consumer.take(3))
    assert (text.body_type, text.group_id, text.properties["region"]) == (BodyType.TEXT, "k", "eu")
    assert [one.body_type for one in others] == [BodyType.BYTES] * 2
    assert len({one.message_id for one in (text, *others)}) == 3


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_send_that_is_repeated_on_another_node_is_stored_once(cluster):
    for node_id in (1, 2):
        await cluster.jms(node_id).send(
            "q,topic://t", "once", message_id="ID:a:1", may_be_repeated=True
        )
    await cluster.jms(3).send("q", "other", message_id="ID:a:2", may_be_repeated=True)
    assert await (await cluster.jms(3).subscribe("q")).bodies(2) == ["once", "other"]


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_an_acknowledgement_after_the_loss_of_its_lease_is_not_confirmed(cluster):
    jms = cluster.jms(1)
    await jms.send("q", "job")
    consumer = await jms.subscribe("q", credit=1)
    (held,) = await consumer.take()
    cluster.network.isolate(1, cluster.nodes)
    other = await cluster.jms(2).subscribe("q")
    assert (await other.take())[0].redeliveries == 1
    cluster.network.heal()
    consumer.subscription.settle(held.tag)
    with fails(Problem.ACKNOWLEDGEMENT_LOST):
        await jms.flush()
    await jms.flush()


@with_destinations
async def test_selectors_leave_other_messages_in_the_queue(cluster):
    jms = cluster.jms()
    for number in range(6):
        await jms.send("q", str(number), properties={"n": number})
    assert await (await jms.subscribe("q", selector="n > 3")).bodies(2) == ["4", "5"]
    assert await (await jms.subscribe("q")).bodies(4) == NUMBERS[:4]
    with fails(Problem.INVALID_SELECTOR):
        await jms.subscribe("q", selector="n >")


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_group_stays_with_its_consumer(cluster):
    jms = cluster.jms(3)
    consumers = [await cluster.jms(n).subscribe("q", is_auto_ack=True) for n in (1, 1, 2)]
    for number in range(24):
        await jms.send("q", str(number), group_id=f"g{number % 6}")
    await cluster.until(lambda: sum(len(one.received) for one in consumers) == 24, "all")
    groups = [{each.message.group_id for each in one.received} for one in consumers]
    assert sum(map(len, groups)) == 6


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_an_exclusive_consumer_gets_everything_until_it_leaves(cluster):
    plain = await cluster.jms(1).subscribe("q")
    first = await cluster.jms(2).subscribe("q", is_exclusive=True)
    second = await cluster.jms(3).subscribe("q", is_exclusive=True)
    await cluster.jms(1).send("q", *NUMBERS[:10])
    await first.take(10)
    first.subscription.close()
    assert await second.bodies(10) == NUMBERS[:10]
    assert plain.received == []


@with_destinations
async def test_a_pull_ends_when_no_message_is_ready(cluster):
    jms = cluster.jms()
    await jms.send("q", "other", properties={"n": 1})
    await jms.send("q", "mine", properties={"n": 2})
    consumer = await jms.subscribe("q", credit=0, selector="n = 2")
    for expected in ([b"mine"], []):
        consumer.received.clear()
        consumer.allow(1)
        await consumer.subscription.drain()
        assert [one.message.body for one in consumer.received] == expected


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_pull_that_got_nothing_reserves_no_later_message(cluster):
    consumers = [await cluster.jms(n).subscribe("q", credit=1) for n in (1, 2)]
    for consumer in consumers:
        await consumer.subscription.drain()
        consumer.credit = 0
        await consumer.subscription.withdraw()
    await cluster.jms(3).send("q", "a", "b", "c")
    for consumer, expected in zip(
        (*consumers[::-1], consumers[1]), (b"a", b"b", b"c"), strict=True
    ):
        consumer.allow(1)
        assert (await consumer.take())[0].message.body == expected


@with_destinations
async def test_a_browser_changes_nothing(cluster):
    jms, bodies = cluster.jms(), [*map(str, range(450)), "x" * 100_000]
    await jms.send("q", *bodies, properties={"wanted": True})
    await jms.send("q", "unwanted")
    browser = await jms.subscribe("q", is_browser=True, selector="wanted", credit=100)
    await browser.take(100)
    assert not browser.is_browsed
    browser.allow(1_000)
    assert await browser.bodies(351) == bodies[100:]
    assert browser.is_browsed
    assert (await cluster.queue("q")).ready_messages == 452


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_patterns_and_composites_follow_the_catalog(cluster):
    jms = cluster.jms(2)
    await jms.send("a.old", "old")
    consumer = await cluster.jms(1).subscribe("a.*,b")
    await jms.send("a.new,a.too.deep,b", "new")
    taken = [one.message for one in await consumer.take(3)]
    assert sorted(one.destination.name for one in taken) == ["a.new", "a.old", "b"]
    assert str(taken[-1].original_destination) == "queue://a.new,a.too.deep,b"
    await cluster.api().queues.delete_queue(DeleteQueueRequest(name="a.old"), RequestContext())
    await jms.send("a.>", "to all")
    assert await consumer.bodies(1) == ["to all"]
    assert (await cluster.queue("a.too.deep")).ready_messages == 2
    await cluster.api().queues.delete_queue(DeleteQueueRequest(name="b"), RequestContext())
    await cluster.until(lambda: consumer.error, "the end")
    assert consumer.error.problem is Problem.INVALID_DESTINATION


@pytest.mark.longer
@with_destinations
async def test_bad_messages_fail_alone(cluster):
    jms = cluster.jms()
    for name in ("", "x" * 501, "q__topic", "durable:a:b", "\udc80"):
        with fails(Problem.INVALID_DESTINATION):
            await jms.send(name, "x")
    with fails(Problem.INVALID_MESSAGE):
        await jms.send("q", bytes(17 << 20))
    with fails(Problem.INVALID_MESSAGE):
        await jms.send("q", "x", properties={"n": 1 << 70})
    await jms.send("q", "good")
    assert await (await jms.subscribe("q")).bodies(1) == ["good"]


@with_destinations
async def test_a_destination_in_use_is_not_deleted(cluster):
    jms = cluster.jms()
    consumer = await jms.subscribe("q")
    await jms.send("topic://t", "x")
    with fails(Problem.ILLEGAL_STATE, "in use"):
        await jms.client.delete_destination(parse_destination("q"))
    consumer.subscription.close()
    await jms.client.delete_destination(parse_destination("q,topic://t"))
    assert cluster.topic_names() == [f"default/{DLQ}"]


@with_destinations
async def test_a_topic_without_dedup_ids_and_priorities_takes_messages(cluster):
    config = admin.TopicConfig(dedup_window_count=0, feature_level=1, partitions=3)
    await cluster.api().admin.create_topic(
        admin.CreateTopicRequest(name="q", config=config), RequestContext()
    )
    jms = cluster.jms()
    await jms.send("q", *NUMBERS, may_be_repeated=True)
    assert sorted(await (await jms.subscribe("q")).bodies(50)) == sorted(NUMBERS)


@with_destinations
async def test_a_selector_sees_the_cause_that_is_delivered(cluster):
    jms = cluster.jms()
    await jms.send("q", "late", expires_at_ms=cluster.now_ms() + 500)
    selector = "dlqDeliveryFailureCause = 'Message Expired'"
    (letter,) = await (await jms.subscribe(DLQ, selector=selector)).take()
    assert letter.message.properties["dlqDeliveryFailureCause"] == "Message Expired"
