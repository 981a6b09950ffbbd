"""Creates, lists and cancels schedules, and checks what they publish."""

import asyncio
from unittest.mock import patch

import pytest

from node.messaging.schedules import service, timer
from node.messaging.schedules.occurrences import RECORD_BYTES_MAX
from node.store.metadata.objects.model import SCHEDULE_KIND
from quorumq import errors
from quorumq.v1 import errors_pb2
from quorumq.v1 import schedules_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.api.secured import refused
from tests.simulation.schedules.harness import finished, listed, numbers, read, with_schedules

HOUR = 3_600_000


@with_schedules
async def test_occurrences_are_copies_that_arrive_on_time(cluster, client):
    await client.admin.create_topic("t", partitions=3)
    created = await client.schedules.create_schedule(
        b"v", topic="t", key=b"k", headers={"a": 1}, delay_ms=2_000, period_ms=500, repeat=3
    )
    await finished(client)
    records = await read(client, "t")
    assert len(records) == 4
    for place, record in enumerate(records):
        due_ms = created.schedule.next_at_ms + 500 * place
        assert (record.key, record.value) == (b"k", b"v")
        assert record.header_map == {
            "a": 1,
            "schedule-id": created.schedule.schedule_id,
            "schedule-occurrence": place + 1,
            "schedule-due-at": due_ms,
        }
        # The first transaction of a cluster waits for its coordinators to be created.
        assert 0 <= record.append_time_ms - due_ms < (100 if place else 500)
    assert cluster.nodes[1].broker.counters.schedule_occurrences == 4


@pytest.mark.exhaustive
@with_schedules
async def test_a_cron_expression_starts_a_series_in_a_queue(cluster, client):
    await client.routing.declare_queue("mail@home")
    await client.schedules.create_schedule(
        b"v", queue="mail@home", schedule_id="a:b", cron="* * * * *", period_ms=1_000, repeat=1
    )
    (info,) = await listed(client, lambda found: found[0].published_count == 4, within_s=130)
    assert (info.schedule_id, info.queue) == ("a:b", "mail@home")
    assert await client.schedules.cancel_schedule("a:b")
    assert not await client.schedules.cancel_schedule("a:b")
    await asyncio.sleep(61)
    pulled = await client.pull(info.topic, "queue", 10)
    assert [one.record.header_map["schedule-due-at"] % 60_000 for one in pulled] == [0, 1_000] * 2


@pytest.mark.longer
@with_schedules
async def test_a_short_period_is_published_in_batches(cluster, client):
    await client.admin.create_topic("t", batch_bytes_max=20_000, record_bytes_max=2_000)
    await client.schedules.create_schedule(bytes(100), topic="t", period_ms=0, repeat=1_000)
    await finished(client)
    assert await numbers(client, "t") == list(range(1, 1_002))
    assert cluster.nodes[1].broker.counters.transactions_committed < 50


@with_schedules
async def test_creating_again_changes_nothing_even_after_the_last_occurrence(cluster, client):
    await client.admin.create_topic("t")

    async def create(value):
        create = client.schedules.create_schedule
        return (await create(value, topic="t", schedule_id="s", delay_ms=1_000)).already_existed

    assert sorted(await asyncio.gather(create(b"a"), create(b"a"))) == [False, True]
    with pytest.raises(errors.AlreadyExists):
        await create(b"b")
    await finished(client)
    assert await create(b"a")
    assert not await create(b"b")
    await finished(client)
    assert [record.value for record in await read(client, "t")] == [b"a", b"b"]
    with patch.object(timer, "FINISHED_MS", 1_000):
        catalog = cluster.brokers()[0].catalog
        await cluster.until(lambda: not catalog.count_objects(SCHEDULE_KIND), "deletion")


@with_schedules
async def test_listings_are_filtered_and_paged(cluster, client):
    await client.admin.create_topic("t")
    await client.admin.create_topic("shop/t")
    await client.routing.declare_queue("q")
    names = [f"big-{number:02}" for number in range(20)]
    create = client.schedules.create_schedule
    for name in reversed(names):
        await create(bytes(RECORD_BYTES_MAX - 4), topic="t", schedule_id=name, delay_ms=HOUR)
    await create(b"", topic="shop/t", schedule_id="other", delay_ms=HOUR)
    await create(b"", queue="q", schedule_id="queued", delay_ms=HOUR)

    async def ids(**filters):
        return [one.schedule_id for one in await client.schedules.list_schedules(**filters)]

    assert await ids(namespace=None) == [*names, "queued", "other"]
    assert await ids(prefix="big-1") == names[10:]
    assert await ids(topic="shop/t") == await ids(namespace="shop") == ["other"]
    assert await ids(queue="q") == ["queued"]
    assert await ids(topic="t", with_records=True) == names
    assert await ids(only_blocked=True) == []
    for request, count in ({"page_size": 3}, 3), ({"with_records": True}, 18):
        page = await api_of(cluster).schedules.list_schedules(
            pb.ListSchedulesRequest(**request), ANYONE
        )
        assert (len(page.schedules), bool(page.next_page_token)) == (count, True)
    assert page.schedules[0].record.value == bytes(RECORD_BYTES_MAX - 4)
    await client.admin.delete_topic("t")
    await client.routing.delete_queue("q")
    assert await ids(namespace=None) == ["other"]


@with_schedules
async def test_bad_requests_and_limits_are_refused(cluster, client):
    await client.admin.create_topic("t")
    await client.admin.create_topic("latest", compaction=True)

    async def create(**fields):
        fields = {"record": {}, "timing": {"delay_ms": HOUR}, **fields}
        await api_of(cluster).schedules.create_schedule(pb.CreateScheduleRequest(**fields), ANYONE)

    for reason, fields in (
        ("BAD_REQUEST", {}),
        ("BAD_REQUEST", {"topic": "t", "record": None}),
        ("BAD_REQUEST", {"topic": "t", "record": {"dedup_id": "x"}}),
        ("BAD_REQUEST", {"topic": "t", "record": {"expires_at_ms": 1}}),
        ("BAD_REQUEST", {"topic": "t", "schedule_id": "x" * 256}),
        ("BAD_REQUEST", {"topic": "default/t", "namespace": "shop"}),
        ("BAD_NAME", {"topic": "$internal/transactions"}),
        ("TOPIC_NOT_FOUND", {"topic": "missing"}),
        ("SUBSCRIPTION_NOT_FOUND", {"queue": "t"}),
        ("RECORD_TOO_LARGE", {"topic": "t", "record": {"value": bytes(RECORD_BYTES_MAX)}}),
        ("MALFORMED_BATCH", {"topic": "t", "record": {"headers": [{"name": "quorumq-x"}]}}),
        ("MALFORMED_BATCH", {"topic": "latest"}),
    ):
        with refused(reason):
            await create(**fields)
    with patch.object(service, "SCHEDULES_MAX", 4):
        for _ in range(4):
            await create(topic="t")
        with refused("QUOTA", "may have 4 schedules"):
            await create(topic="t")


@pytest.mark.longer
@with_schedules
async def test_a_full_queue_blocks_its_schedule_until_it_has_room(cluster, client):
    await client.routing.declare_queue("q", length_max=2, overflow="reject-publish")
    await client.admin.create_topic("t")
    await client.schedules.create_schedule(b"", queue="q", period_ms=1_000, repeat=5)
    await client.schedules.create_schedule(b"", topic="t", period_ms=1_000, repeat=9)
    (info,) = await listed(client, lambda found: len(found) == 1)
    assert (info.published_count, info.blocked.reason) == (2, errors_pb2.REASON_QUOTA)
    assert len(await client.schedules.list_schedules(only_blocked=True)) == 1
    gauges = cluster.nodes[1].broker.counters.schedules
    assert (gauges.count, gauges.blocked) == (1, 1)
    assert gauges.overdue_ms > 6_000
    received = []
    while len(received) < 6:
        pulled = await client.pull("q", "queue", 10, wait_ms=30_000)
        received += [one.record.header_map["schedule-occurrence"] for one in pulled]
        await client.settle([one.receipt for one in pulled], "ack")
    assert received == [1, 2, 3, 4, 5, 6]
    await finished(client)
