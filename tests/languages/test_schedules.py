"""Schedules can be created, listed and cancelled through every library."""

from base64 import b64decode

import grpc
import pytest_asyncio

from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.schedules_pb2 import ListSchedulesResponse
from tests.integration.watching import until_none
from tests.languages.interceptor import Abort
from tests.languages.steps import fails, read, receive

DAY_MS = 86_400_000
TICK = {"value": b"tick"}


@pytest_asyncio.fixture(loop_scope="session")
async def schedules(intercepted):
    """Runs a schedule command. The library's topic exists."""
    await intercepted.create_topic()

    async def call(op, **arguments):
        return await intercepted.client.call(f"schedules.{op}", **arguments)

    return call


async def listed_ids(schedules, **selection) -> list[str]:
    return [one["scheduleId"] for one in (await schedules("list", **selection))["schedules"]]


async def test_each_occurrence_is_a_copy_of_the_record(intercepted, schedules):
    topic, header = intercepted.topic, {"name": "région", "type": "string", "value": "eu"}
    record = {**TICK, "key": b"", "subject": "a.b", "priority": 3, "headers": [header]}
    created = await schedules(
        "create", topic=topic, record=record | {"ttl_ms": DAY_MS}, period_ms=10, repeat=2
    )
    await until_none(lambda: listed_ids(schedules, topic=topic))

    records = await intercepted.read_all()
    assert len(records) == 3
    for number, stored in enumerate(records, 1):
        headers = {one["name"]: one["value"] for one in stored["headers"]}
        assert headers["schedule-id"] == created["schedule"]["scheduleId"]
        assert (headers["schedule-occurrence"], headers["région"]) == (str(number), "eu")
        assert stored | {"headers": [header]} == stored | record
        assert stored["expires_at_ms"] == stored["append_time_ms"] + DAY_MS


async def test_a_period_repeats_until_it_is_cancelled(intercepted, schedules):
    topic = intercepted.topic
    await schedules("create", topic=topic, schedule_id=topic, record=TICK, period_ms=100)
    assert len(await read(await intercepted.open("reader"), 3)) == 3
    assert await listed_ids(schedules, topic=topic) == [topic]
    assert await schedules("cancel", schedule_id=topic) == {"existed": True}
    assert await schedules("cancel", schedule_id=topic) == {"existed": False}
    assert await listed_ids(schedules, topic=topic) == []


async def test_the_timing_reaches_the_broker(intercepted, schedules):
    day, cron = str(DAY_MS), "0 9 * * MON-FRI"
    for given, expected in (
        ({}, {}),
        ({"period_ms": DAY_MS}, {"periodMs": day, "endless": True}),
        ({"period_ms": DAY_MS, "repeat": 0}, {"periodMs": day}),
        ({"period_ms": DAY_MS, "repeat": 2**33}, {"periodMs": day, "repeat": str(2**33)}),
        ({"cron": cron, "catch_up_ms": 0}, {"cron": cron, "catchUpMs": "0"}),
        ({"cron": cron, "time_zone": "Asia/Tokyo"}, {"cron": cron, "timeZone": "Asia/Tokyo"}),
        ({"catch_up_ms": 5}, {"catchUpMs": "5"}),
    ):
        created = await schedules(
            "create", topic=intercepted.topic, record={}, delay_ms=DAY_MS, **given
        )
        assert created["schedule"]["timing"] == {"delayMs": day, **expected}


async def test_invalid_schedules_are_refused(intercepted, schedules):
    valid = {"topic": intercepted.topic, "record": TICK}
    for change, error in (
        ({"repeat": 1}, ["Argument"]),
        ({"period_ms": 100, "repeat": -1}, ["Argument"]),
        ({"record": {"partition": 0}}, ["Argument"]),
        ({"period_ms": 1}, ["InvalidRequest", "BAD_REQUEST"]),
        ({"cron": "at nine"}, ["InvalidRequest", "BAD_REQUEST"]),
        ({"record": {"value": bytes(62_000)}}, ["InvalidRequest", "RECORD_TOO_LARGE"]),
        ({"topic": "missing"}, ["NotFound", "TOPIC_NOT_FOUND"]),
    ):
        with fails(*error):
            await schedules("create", **valid | change)
    assert await listed_ids(schedules, topic=intercepted.topic) == []
    assert await intercepted.read_all() == []


async def test_schedules_are_selected_by_namespace_target_and_state(intercepted, schedules):
    namespace, client = intercepted.topic, intercepted.client
    scope, full_name = {"namespace": namespace}, f"{namespace}/ticks"
    await intercepted.admin("create_topic", topic=full_name, config={})
    config = QueueConfig(durable=True, length_max=1, overflow="QUEUE_OVERFLOW_REJECT_PUBLISH")
    queue = (await client.call("routing.declare_queue", name="a/b", config=config, **scope))[
        "queue"
    ]
    await client.call("routing.publish", exchange="", record={"subject": "a/b"}, **scope)
    await schedules("create", queue="a/b", schedule_id="blocked", record=TICK, **scope)
    later = {"topic": full_name, "schedule_id": "later", "record": TICK, "delay_ms": DAY_MS}
    assert not (await schedules("create", **later)).get("alreadyExisted")
    assert (await schedules("create", **later))["alreadyExisted"]
    with fails("AlreadyExists", "ALREADY_EXISTS"):
        await schedules("create", **later, period_ms=DAY_MS)

    async def not_blocked():
        return await listed_ids(schedules, only_blocked=True, **scope) != ["blocked"]

    await until_none(not_blocked)
    assert await listed_ids(schedules, **scope) == ["blocked", "later"]
    assert await listed_ids(schedules, prefix="lat", **scope) == ["later"]
    assert await listed_ids(schedules, queue="a/b", **scope) == ["blocked"]
    assert await listed_ids(schedules, topic=full_name) == ["later"]
    assert await listed_ids(schedules, prefix="later") == []
    everywhere = (await schedules("list", namespace="*", with_records=True))["schedules"]
    values = [one["record"]["value"] for one in everywhere if one["namespace"] == namespace]
    assert list(map(b64decode, values)) == [b"tick", b"tick"]

    assert await schedules("cancel", schedule_id="later") == {"existed": False}
    assert await schedules("cancel", schedule_id="later", **scope) == {"existed": True}
    consumer = await intercepted.consumer(topic=queue["topic"], subscription=queue["subscription"])
    assert [(await receive(consumer))["value"] for _ in range(2)] == [None, b"tick"]


async def test_a_lost_response_does_not_duplicate_a_schedule(intercepted, interceptor, schedules):
    def lose_it(_):
        del interceptor.on_response["CreateSchedule"]
        raise Abort(grpc.StatusCode.UNAVAILABLE)

    interceptor.on_response["CreateSchedule"] = lose_it
    created = await schedules("create", topic=intercepted.topic, record=TICK, delay_ms=DAY_MS)
    assert created["alreadyExisted"]
    ids = await listed_ids(schedules, topic=intercepted.topic)
    assert ids == [created["schedule"]["scheduleId"]]


async def test_a_listing_has_all_pages(intercepted, interceptor, schedules):
    pages = []

    def count(response):
        pages.append(len(ListSchedulesResponse.FromString(response).schedules))
        return response

    interceptor.on_response["ListSchedules"] = count
    topic, record = intercepted.topic, {"value": bytes(60_000)}
    ids = [f"{topic}-{number:02}" for number in range(20)]
    for one in ids:
        await schedules("create", topic=topic, schedule_id=one, record=record, delay_ms=DAY_MS)
    assert await listed_ids(schedules, topic=topic, with_records=True) == ids
    assert len(pages) == 2
    await intercepted.admin("delete_topic")
