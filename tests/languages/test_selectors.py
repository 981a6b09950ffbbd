"""Selectors and message groups of queue consumers."""

from base64 import b64decode

from quorumq.v1.queues_pb2 import QueueConfig
from tests.languages.steps import (
    fails,
    numbered,
    numbers,
    receive,
    settle,
    until_drained,
    until_queue_has,
)


async def test_a_consumer_leaves_what_it_does_not_select(library, observer):
    await library.create_topic()
    await library.subscribe()
    regions = [{"name": "région", "type": "string", "value": one} for one in ("us", "eu") * 2]
    await library.produce([{"value": b"%d" % n, "headers": [h]} for n, h in enumerate(regions)])
    with fails("InvalidRequest", "BAD_REQUEST"):
        await library.consumer(selector="region = ")

    for selector, expected in (("\"région\" = 'eu'", [1, 3]), ("", [0, 2])):
        consumer = await library.consumer(selector=selector)
        records = [await receive(consumer) for _ in expected]
        assert numbers(records) == expected
        for record in records:
            await settle(consumer, record)
    await until_drained(observer, library.topic)


async def test_a_declared_queue_can_have_a_selector_and_groups(intercepted):
    client, name = await intercepted.connect(), intercepted.topic
    config = QueueConfig(durable=True, selector="JMSXGroupID <> 'a'", message_groups=True)
    queue = (await client.call("routing.declare_queue", name=name, config=config))["queue"]
    place = {"topic": queue["topic"], "subscription": queue["subscription"]}
    described = await intercepted.admin("describe_subscription", **place)
    assert described["subscription"]["config"]["messageGroups"]
    records = [{"key": key, "value": key, "subject": name} for key in (b"a", b"b", b"c")]
    await client.call("routing.publish_many", exchange="", records=records)

    request = place | {"selector": "JMSXGroupID = 'c'"}
    (browsed,) = (await client.call("admin.browse_records", request=request))["records"]
    assert b64decode(browsed["record"]["value"]) == b"c"
    consumer = await intercepted.consumer(**place)
    assert [(await receive(consumer))["value"] for _ in range(2)] == [b"b", b"c"]


async def test_a_message_group_moves_only_when_its_consumer_leaves(library, observer):
    await library.create_topic()
    await library.subscribe(message_groups=True)
    await library.produce(numbered(1, key=b"a"))
    owner = await library.consumer(window_records=1)
    assert numbers([await receive(owner)]) == [0]

    other = await library.consumer(window_records=10)
    await library.produce(numbered(1, first=1, key=b"a") + numbered(1, first=2, key=b"b"))
    assert numbers([await receive(other)]) == [2]
    await until_queue_has(observer, library.topic, leased_records=2, backlog_records=1)

    await owner.call("close")
    assert numbers([await receive(other), await receive(other)]) == [0, 1]
