"""OpenTelemetry spans and metrics."""

from tests.integration.watching import until_none
from tests.languages.runners import (
    create_queue,
    end_job,
    handler,
    next_job,
    order,
    send_value,
    serving,
    stored,
)
from tests.languages.steps import SUBSCRIPTION, background, fails, until_drained


async def spans_of(library, count):
    """Returns the ended spans, once there are `count`."""
    spans = []

    async def lacking():
        spans[:] = (await library.client.call("telemetry"))["spans"]
        return len(spans) < count and f"{count} spans were expected: {spans}"

    await until_none(lacking)
    assert len(spans) == count, spans
    return spans


def named(spans, name):
    return [span for span in spans if span["name"] == name]


async def test_one_trace_crosses_all_libraries(libraries, observer):
    """Each library passes the order to the next one, and every second one in a transaction."""
    topics = [*(library.topic for library in libraries), "end"]
    for topic in topics:
        await create_queue(observer, topic)
    for library in libraries:
        await library.connect(telemetry=True)
    await send_value(libraries[-1], order(), topic=topics[0])
    for number, library in enumerate(libraries):
        async with serving(library, handler(library.topic)) as runner:
            forward = {"topic": topics[number + 1], "value": order()}
            forward["transactional"] = number % 2 == 1
            await end_job(runner, await next_job(runner), forward=forward)

    spans = []
    for library in libraries:
        spans += await spans_of(library, 3 if library is libraries[-1] else 2)
    assert len({span["trace_id"] for span in spans}) == 1
    parent = ""
    for topic in topics[:-1]:
        (send,) = named(spans, f"send {topic}")
        (process,) = named(spans, f"process {topic}")
        assert (send["kind"], send["parent_id"]) == ("producer", parent)
        assert (process["kind"], process["parent_id"]) == ("consumer", send["span_id"])
        assert process["links"] == [send["span_id"]]
        parent = process["span_id"]
    (last,) = named(spans, "send end")
    (record,) = await stored(observer, "end")
    assert last["parent_id"] == parent
    assert record.header_map["traceparent"].startswith(f"00-{last['trace_id']}-{last['span_id']}-")


async def test_spans_and_metrics_follow_the_conventions(library, observer):
    topic = library.topic
    await create_queue(observer, topic, retry_delay_ms=1)
    await library.connect(telemetry=True)
    await library.produce([{"value": b"job"}])
    with fails("NotFound"):
        await send_value(library, order(), topic="missing")
    async with serving(library, handler(topic, "text")) as runner:
        await end_job(runner, await next_job(runner), failure="not yet")
        await end_job(runner, await next_job(runner))
    await until_drained(observer, topic)

    spans = await spans_of(library, 4)
    (send,), (refused,) = named(spans, f"send {topic}"), named(spans, "send missing")
    failed, done = named(spans, f"process {topic}")
    assert [span["failed"] for span in (send, refused, failed, done)] == [False, True, True, False]
    assert all("error.type" in span["attributes"] for span in (refused, failed))
    for span, operation in ((send, "send"), (done, "process")):
        assert span["attributes"].items() >= {
            ("messaging.system", "quorumq"),
            ("messaging.operation.name", operation),
            ("messaging.operation.type", operation),
            ("messaging.destination.name", topic),
            ("messaging.destination.partition.id", "0"),
            ("messaging.message.id", "0:0"),
        }
    assert done["attributes"]["messaging.destination.subscription.name"] == SUBSCRIPTION
    assert int(done["attributes"]["messaging.quorumq.delivery_count"]) == 2

    counts = {}
    for point in (await library.client.call("telemetry"))["metrics"]:
        attributes = point["attributes"]
        assert attributes["messaging.system"] == "quorumq"
        assert "messaging.message.id" not in attributes
        where = attributes["messaging.destination.name"], "error.type" in attributes
        counts[point["name"], point["unit"], *where] = int(point["count"])
    assert counts == {
        ("messaging.client.sent.messages", "{message}", topic, False): 1,
        ("messaging.client.sent.messages", "{message}", "missing", True): 1,
        ("messaging.client.operation.duration", "s", topic, False): 1,
        ("messaging.client.operation.duration", "s", "missing", True): 1,
        ("messaging.client.consumed.messages", "{message}", topic, False): 2,
        ("messaging.process.duration", "s", topic, False): 1,
        ("messaging.process.duration", "s", topic, True): 1,
    }


async def test_a_reply_continues_the_trace_of_its_request(library, observer):
    await observer.admin.create_topic("replies")
    await create_queue(observer, library.topic)
    client = await library.connect(telemetry=True)
    asking = client.call(
        "request", topic=library.topic, reply_topic="replies", value=order(), reply_type="order"
    )
    answering = handler(library.topic, replies=True)
    async with serving(library, answering) as runner, background(asking) as reply:
        await end_job(runner, await next_job(runner), reply=order())
        await reply
    spans = await spans_of(library, 3)
    (process,) = named(spans, f"process {library.topic}")
    assert named(spans, "send replies")[0]["parent_id"] == process["span_id"]
    assert named(spans, f"send {library.topic}")[0]["span_id"] == process["parent_id"]


async def test_a_callers_context_is_kept_and_an_invalid_one_is_harmless(library, observer):
    await create_queue(observer, library.topic)
    await library.connect(telemetry=True)
    given = [f"00-{'ab' * 16}-{'cd' * 8}-01", "not a context"]
    for value in given:
        header = {"name": "traceparent", "type": "string", "value": value}
        await send_value(library, order(), headers=[header])
    records = await stored(observer, library.topic)
    headers = [[(header.name, header.value) for header in one.headers] for one in records]
    assert headers == [[("traceparent", value)] for value in given]
    async with serving(library, handler(library.topic)) as runner:
        for _ in given:
            await end_job(runner, await next_job(runner))
    continued, fresh = named(await spans_of(library, 4), f"process {library.topic}")
    assert (continued["trace_id"], continued["parent_id"]) == ("ab" * 16, "cd" * 8)
    assert fresh["parent_id"] == ""
