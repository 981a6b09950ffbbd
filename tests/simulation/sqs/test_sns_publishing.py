"""Checks what the queues of SNS subscriptions receive."""

import asyncio
import json

import pytest

from node.api.context import RequestContext
from quorumq.v1 import events_pb2, routing_pb2
from quorumq.v1.records_pb2 import HEADER_TYPE_STRING, Header, Record
from tests.simulation.consume.redrive_harness import redrive
from tests.simulation.harness import simulated
from tests.simulation.sqs.harness import FIFO, Sqs
from tests.simulation.sqs.sns_harness import (
    FIFO_TOPIC,
    RAW,
    Sns,
    SnsCallError,
    declare_limited,
    limit_by_policy,
    messages_in,
    redrive_to,
    refused,
    text,
    topic_arn,
    with_sns,
)

AWKWARD = '<a href="x">&amp;\\ \r\n\t\u00e9\U0001f600</a>'


def policy(scope="MessageAttributes", **members):
    return {"FilterPolicy": json.dumps(members), "FilterPolicyScope": scope}


async def publish_natively(sns, exchange, *records):
    request = routing_pb2.PublishRequest(exchange=exchange, records=records)
    return (await sns.sqs.api.routing.publish(request, RequestContext())).results


async def undelivered(sns):
    """Returns the count and the queues of each loss."""
    await asyncio.sleep(30)
    request = events_pb2.ListEventsRequest(scope=events_pb2.EVENT_SCOPE_EXCHANGE, only_losses=True)
    response = await sns.sqs.api.admin.list_events(request, RequestContext())
    return [(event.messages, list(event.recent_keys)) for event in response.events]


@with_sns
async def test_a_queue_gets_the_envelope_or_the_raw_message(sns):
    await sns.create("t")
    await sns.subscribed("t", "wrapped")
    await sns.subscribed("t", "raw", **RAW)
    attributes = {
        "s": text(AWKWARD),
        "n": text("1.50", "Number"),
        "i": text("7", "Number.int"),
        "list": text('["a"]', "String.Array"),
        "quorumq-own": text("x"),
    }
    binary = {"b": {"DataType": "Binary", "BinaryValue": b"\x00\xff"}}
    sent = await sns.publish("t", AWKWARD, Subject="<hi>", MessageAttributes=attributes | binary)

    (raw,) = await sns.sqs.receive("raw")
    assert raw["Body"] == AWKWARD
    assert raw["MessageAttributes"] == attributes | {
        "b": {"DataType": "Binary", "BinaryValue": "AP8="}
    }
    (wrapped,) = await sns.sqs.receive("wrapped")
    assert "MessageAttributes" not in wrapped
    assert wrapped["MessageId"] != sent["MessageId"]
    envelope = json.loads(wrapped["Body"])
    expected = {
        "Type": "Notification",
        "MessageId": sent["MessageId"],
        "TopicArn": topic_arn("t"),
        "Subject": "<hi>",
        "Message": AWKWARD,
        "MessageAttributes": {
            "b": {"Type": "Binary", "Value": "AP8="},
            **{
                k: {"Type": v["DataType"], "Value": v["StringValue"]} for k, v in attributes.items()
            },
        },
    }
    assert {name: envelope[name] for name in expected} == expected
    assert envelope["Timestamp"].endswith("Z")


@with_sns
async def test_a_batch_has_a_result_for_each_entry_and_texts_for_each_protocol(sns):
    await sns.create("t")
    await sns.subscribed("t", "q", **RAW)
    structured = [{"default": "d", "sqs": "s"}, {"default": "d", "email": "e", "sqs": 1}]
    entries = [{"Message": json.dumps(one), "MessageStructure": "json"} for one in structured]
    result = await sns.publish_batch("t", [*entries, {"Message": "plain"}])
    assert [entry["Id"] for entry in result["Successful"]] == ["0", "1", "2"]
    assert result["Failed"] == []
    assert await sns.bodies("q") == ["s", "d", "plain"]


@pytest.mark.longer
@with_sns
async def test_filters_apply_to_every_publisher_and_can_change(sns):
    await sns.create("t")
    red = await sns.subscribed("t", "red", **RAW, **policy(colour=["red"]))
    await sns.subscribed("t", "big", **policy("MessageBody", size=[{"numeric": [">", 5]}]))
    await sns.publish("t", "1", MessageAttributes={"colour": text('["red"]', "String.Array")})
    await sns.publish("t", '{"size":9}', MessageAttributes={"colour": text("blue")})
    colour = Header(name="colour", value=b"red", type=HEADER_TYPE_STRING)
    results = await publish_natively(
        sns, "t", Record(value=b'{"size":6}', headers=[colour]), Record(value=b"none")
    )
    assert [list(result.queues) for result in results] == [["red", "big"], []]
    received = await sns.sqs.drain("red")
    assert [message["Body"] for message in received] == ["1", '{"size":6}']
    assert received[1]["MessageAttributes"] == {"colour": text("red")}
    envelopes = list(map(json.loads, await sns.bodies("big")))
    assert [one["Message"] for one in envelopes] == ['{"size":9}', '{"size":6}']

    await sns.set(red, FilterPolicy="{}")
    await sns.publish("t", "any")
    assert await sns.bodies("red") == ["any"]
    assert await undelivered(sns) == []


@with_sns
async def test_an_ordinary_binding_and_a_binary_body_work_beside_subscriptions(sns):
    await sns.create("t")
    await sns.subscribed("t", "wrapped")
    await sns.sqs.create("bound")
    bind = routing_pb2.BindRequest(bindings=[{"source": "t", "queue": "bound"}])
    await sns.sqs.api.routing.bind(bind, RequestContext())
    await sns.publish("t", "text")
    await publish_natively(sns, "t", Record(value=b"\xff"))
    assert [record.value for record in await sns.sqs.pull("bound")] == [b"text", b"\xff"]
    _, binary = map(json.loads, await sns.bodies("wrapped"))
    assert binary["Message"] == "/w=="
    assert binary["MessageAttributes"]["quorumq-body-encoding"]["Value"] == "base64"


@pytest.mark.longer
@with_sns
async def test_the_delay_of_a_queue_applies(sns):
    await sns.create("t")
    await sns.subscribed("t", "now", **RAW)
    await sns.subscribed("t", "later", {"DelaySeconds": 60}, **RAW)
    await sns.publish("t", "a")
    await publish_natively(sns, "t", Record(value=b"b"))
    assert await sns.bodies("now") == ["a", "b"]
    assert await sns.sqs.counts("later") == (0, 0, 2)
    await asyncio.sleep(60)
    assert await sns.bodies("later") == ["a", "b"]


@pytest.mark.exhaustive
@with_sns
async def test_a_fifo_topic_drops_duplicates_for_five_minutes(sns):
    await sns.create("t.fifo", **FIFO_TOPIC)
    await sns.subscribed("t.fifo", "q.fifo", {"FifoQueue": "true"})
    await sns.subscribed("t.fifo", "standard", **RAW)
    await asyncio.sleep(300 - sns.sqs.api.time.date_ms() / 1000 % 300)
    first = await sns.publish("t.fifo", "a", MessageGroupId="g")
    again = await sns.publish("t.fifo", "a", MessageGroupId="h")
    assert again["MessageId"] == first["MessageId"]
    second = await sns.publish("t.fifo", "a", MessageGroupId="g", MessageDeduplicationId="1")
    await sns.publish("t.fifo", "b", MessageGroupId="g", MessageDeduplicationId="1")
    await publish_natively(sns, "t.fifo", Record(key=b"g", value=b"a"))
    await asyncio.sleep(301)
    third = await sns.publish("t.fifo", "a", MessageGroupId="g")

    received = await sns.sqs.drain("q.fifo")
    assert {message["Attributes"]["MessageGroupId"] for message in received} == {"g"}
    assert received[1]["Attributes"]["MessageDeduplicationId"] == "1"
    envelopes = [json.loads(message["Body"]) for message in received]
    sent = [first, second, third]
    assert [{name: one[name] for name in first} for one in envelopes] == sent
    assert first["SequenceNumber"] < second["SequenceNumber"] < third["SequenceNumber"]
    assert await sns.bodies("standard") == ["a"] * 3


@with_sns
async def test_deduplication_is_per_group_if_both_the_topic_and_the_queue_ask_for_it(sns):
    await sns.create("t.fifo", **FIFO_TOPIC, FifoThroughputScope="MessageGroup")
    await sns.subscribed("t.fifo", "whole.fifo", FIFO, **RAW)
    await sns.subscribed(
        "t.fifo", "group.fifo", FIFO | {"DeduplicationScope": "messageGroup"}, **RAW
    )
    for group in "gh":
        await sns.publish("t.fifo", "a", MessageGroupId=group)
    await sns.sqs.send("group.fifo", "a", MessageGroupId="h")
    assert await sns.bodies("whole.fifo") == ["a"]
    assert await sns.bodies("group.fifo") == ["a", "a"]


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(3))
@simulated(until_s=600)
async def test_fifo_order_and_deduplication_survive_a_failover(cluster, *, seed):
    sns = Sns(Sqs(cluster))
    await sns.create("t.fifo", FifoTopic="true")
    for queue in ("a.fifo", "b.fifo"):
        await sns.subscribed("t.fifo", queue, {"FifoQueue": "true"}, **RAW)

    async def publish(numbers):
        for number in map(str, numbers):
            for _ in range(10):
                try:
                    ids = {"MessageGroupId": "g", "MessageDeduplicationId": number}
                    await sns.publish("t.fifo", number, **ids)
                    break
                except SnsCallError as error:
                    assert error.status == 503  # noqa: PT017

    await publish(range(5))
    sns = Sns(await sns.sqs.crash_leader("a.fifo"))
    await publish(range(3, 8))
    for queue in ("a.fifo", "b.fifo"):
        assert await sns.bodies(queue) == list("01234567")


@pytest.mark.longer
@with_sns
async def test_a_subscription_outlives_its_queue_and_redrives_or_counts_its_messages(sns):
    await sns.create("t")
    await sns.sqs.create("dead")
    await sns.subscribed("t", "saved", **RAW, **redrive_to("dead"))
    await sns.subscribed("t", "lost", **RAW)
    await sns.publish("t", "before")
    for queue in ("saved", "lost"):
        await sns.sqs.call("DeleteQueue", queue)
    await sns.publish("t", "meanwhile")
    for queue in ("saved", "lost"):
        await sns.sqs.create(queue)
    await sns.publish("t", "after")
    assert await sns.bodies("dead") == ["meanwhile"]
    assert await sns.bodies("saved") == await sns.bodies("lost") == ["after"]
    assert await undelivered(sns) == [(1, ["lost"])]


@pytest.mark.longer
@with_sns
async def test_a_message_that_is_too_large_for_a_queue_is_redriven_or_fails(sns):
    small = {"MaximumMessageSize": 1024}
    await sns.create("t")
    await sns.sqs.create("dead")
    await sns.subscribed("t", "saved", small, **redrive_to("dead"))
    await sns.publish("t", "x" * 1025)
    assert await sns.bodies("saved") == []
    assert messages_in(await sns.bodies("dead")) == ["x" * 1025]
    await sns.subscribed("t", "small", small)
    with refused("InvalidState", "queue small "):
        await sns.publish("t", "x" * 1025)
    assert await sns.bodies("dead") == []
    assert await undelivered(sns) == [(1, ["small"])]


@pytest.mark.longer
@with_sns
async def test_the_envelope_makes_no_message_too_large(sns):
    await sns.create("t", MaximumMessageSize=str(1 << 20))
    small = await sns.subscribed("t", "small", {"MaximumMessageSize": 1024})
    await sns.subscribed("t", "large")
    quotes = '"\u00e9' * 300_000
    await sns.subscribed("t", "filtered", **RAW, **policy("MessageBody", n=[1]))
    await sns.publish("t", "x" * 1024)
    await sns.call("Unsubscribe", SubscriptionArn=small)
    await sns.publish("t", quotes)
    assert messages_in(await sns.bodies("small")) == ["x" * 1024]
    assert messages_in(await sns.bodies("large")) == ["x" * 1024, quotes]
    document = json.dumps({"n": 1, "padding": "x" * 500_000})
    await sns.publish("t", document)
    assert await sns.bodies("filtered") == messages_in(await sns.bodies("large")) == [document]
    # The queue's storage could not hold this one in base64.
    await publish_natively(sns, "t", Record(value=b"\xff" * 2_000_000))
    assert [record.value for record in await sns.sqs.pull("large")] == [b"\xff" * 2_000_000]


@pytest.mark.longer
@with_sns
async def test_a_full_queue_redrives_or_fails_the_publish_for_good(sns):
    await sns.create("t")
    await declare_limited(sns, "dead", length_max=1)
    await declare_limited(sns, "full", length_max=1)
    await sns.subscribed("t", "healthy", **RAW)
    subscription = await sns.subscribe("t", "full", **RAW, **redrive_to("dead"))
    for body in "ab":
        await sns.publish("t", body)
    with refused("InvalidState", "queue full .*maximum length") as caught:
        await sns.publish("t", "c")
    assert caught.value.status == 400
    assert await sns.bodies("dead") == ["b"]
    await sns.set(subscription, RedrivePolicy="")
    (failed,) = (await sns.publish_batch("t", [{"Message": "d"}]))["Failed"]
    assert (failed["Code"], failed["SenderFault"]) == ("InvalidState", True)
    assert await sns.bodies("full") == ["a"]
    assert await sns.bodies("healthy") == list("abcd")
    assert await undelivered(sns) == []


@pytest.mark.longer
@simulated(until_s=600)
async def test_a_full_disk_is_like_a_full_queue(cluster):
    sns = Sns(Sqs(cluster))
    catalog = cluster.brokers()[0].controller.catalog
    queues = {}  # by the only node that stores them
    for name in "abcdef":
        await sns.sqs.create_topic(name, replication_factor=1, placement="PLACEMENT_DEDICATED")
        await sns.sqs.create(name)
        (group_id,) = catalog.topic_by_name(f"default/{name}").group_ids
        (node,) = (one for one in cluster.nodes.values() if one.broker.replicas.get(group_id))
        queues[node.node_id] = name
    healthy = queues[1]
    dead = queues[2]
    full = queues[3]
    await sns.create("t")
    await sns.subscribe("t", healthy, **RAW)
    subscription = await sns.subscribe("t", full, **RAW, **redrive_to(dead))
    cluster.nodes[3].disk.full = True
    cluster.nodes[3].broker.cluster.set_disk_full(True)
    await sns.publish("t", "first")
    await sns.set(subscription, RedrivePolicy="")
    with refused("InvalidState", f"queue {full} .*no disk room"):
        await sns.publish("t", "second")
    assert await sns.bodies(dead) == ["first"]
    assert await sns.bodies(healthy) == ["first", "second"]


@pytest.mark.parametrize("service", ["sns", "sqs"])
@with_sns
async def test_a_fifo_batch_keeps_no_entry_behind_a_refused_one(sns, *, service):
    await sns.create("t.fifo", **FIFO_TOPIC)
    await sns.subscribed("t.fifo", "q.fifo", FIFO, **RAW)
    await limit_by_policy(sns, "q.fifo", length_bytes_max=100)
    sent = [("g", "first"), ("g", "x" * 200), ("g", "behind"), ("h", "other"), ("h", "last")]
    if service == "sns":
        entries = [{"MessageGroupId": group, "Message": body} for group, body in sent]
        result = await sns.publish_batch("t.fifo", entries)
    else:
        entries = [{"MessageGroupId": group, "MessageBody": body} for group, body in sent]
        result = await sns.sqs.batch("SendMessage", "q.fifo", entries)
    assert [entry["Id"] for entry in result["Failed"]] == ["1", "2"]
    assert sorted(await sns.bodies("q.fifo")) == ["first", "last", "other"]


@with_sns
async def test_a_topic_has_a_maximum_message_size(sns):
    await sns.create("t", MaximumMessageSize="1024")
    await sns.subscribed("t", "q", **RAW)
    await sns.publish("t", "x" * 1024, MessageStructure="string")
    with refused("InvalidParameter", "too long"):
        await sns.publish("t", "x" * 1025)
    with refused("BatchRequestTooLong"):
        await sns.publish_batch("t", [{"Message": "x" * 513}] * 2)
    assert await sns.bodies("q") == ["x" * 1024]
    for size in ("1023", "1048577", "many"):
        with refused("InvalidParameter", "MaximumMessageSize"):
            await sns.create("other", MaximumMessageSize=size)


@with_sns
async def test_an_invalid_message_stores_nothing(sns):
    await sns.create("t")
    await sns.create("t.fifo", FifoTopic="true")
    await sns.subscribed("t", "q")
    await sns.subscribe("t.fifo", "q")
    for topic, parameters, code, match in [
        ("t", {"Message": ""}, "InvalidParameter", "Empty message"),
        ("t", {"Subject": "a\nb"}, "InvalidParameter", "Subject"),
        ("t", {"Subject": "s" * 101}, "InvalidParameter", "Subject"),
        ("t", {"MessageStructure": "json"}, "InvalidParameter", "failed to parse"),
        ("t", {"MessageStructure": "json", "Message": "{}"}, "InvalidParameter", "No default"),
        ("t", {"MessageDeduplicationId": "1"}, "InvalidParameter", "this topic type"),
        ("t", {"MessageGroupId": "a b"}, "InvalidParameter", "MessageGroupId"),
        ("t", {"MessageAttributes": {"a": text("")}}, "ParameterValueInvalid", "non-empty"),
        ("t", {"MessageAttributes": {"a": text("x", "Number")}}, "ParameterValueInvalid", "cast"),
        ("t", {"MessageAttributes": {"a": text("x", "Text")}}, "ParameterValueInvalid", "type"),
        ("t", {"MessageAttributes": {"<\0": text("x")}}, "ParameterValueInvalid", "'#x3C'"),
        ("t", {"MessageAttributes": {"a.": text("x")}}, "ParameterValueInvalid", "ending with"),
        ("t", {"MessageAttributes": {"AWS.a": text("x")}}, "ParameterValueInvalid", "reserved"),
        ("t.fifo", {}, "InvalidParameter", "MessageGroupId"),
        ("t.fifo", {"MessageGroupId": "g"}, "InvalidParameter", "ContentBasedDeduplication"),
        ("unknown", {}, "NotFound", "Topic does not exist"),
    ]:
        with refused(code, match):
            await sns.call("Publish", topic, **{"Message": "m", **parameters})
        valid = {"Message": "m"} if topic == "t" else {"Message": "m", **parameters}
        with refused(code, match):
            await sns.publish_batch(topic, [valid, {"Message": "m", **parameters}])
    with refused("InvalidParameter", "Message too long"):
        await sns.publish("t", "x" * (256 << 10), MessageAttributes={"a": text("b")})
    for entries, code in [
        ([], "EmptyBatchRequest"),
        ([{"Message": "m"}] * 11, "TooManyEntriesInBatchRequest"),
        ([{"Message": "m", "Id": "a"}] * 2, "BatchEntryIdsNotDistinct"),
        ([{"Message": "m", "Id": "a.b"}], "InvalidBatchEntryId"),
        ([{"Message": "x" * (129 << 10)}] * 2, "BatchRequestTooLong"),
    ]:
        with refused(code):
            await sns.publish_batch("t", entries)
    assert await sns.bodies("q") == []


@pytest.mark.longer
@with_sns
async def test_a_redrive_with_a_destination_returns_the_copies_of_a_redrive_policy(sns):
    await sns.create("t")
    await sns.sqs.create("dead")
    await sns.subscribe("t", "mail", **RAW, **redrive_to("dead"))
    await sns.publish("t", "letter")
    await sns.sqs.create("mail")
    plain = await redrive(sns.cluster)
    assert "moves these with --unsettled-in and --to" in plain.progress
    destination = {"destination_topic": "mail", "destination_subscription": "queue"}
    await redrive(sns.cluster, subscription="queue", **destination)
    assert (await sns.bodies("mail"), await sns.bodies("dead")) == (["letter"], [])
