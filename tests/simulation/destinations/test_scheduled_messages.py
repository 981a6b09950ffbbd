"""Tests delays, recurring messages and the scheduler's management destination."""

import asyncio

import pytest

from node.messaging.schedules.directory import ScheduleDirectory
from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.activemq.destinations.errors import Problem
from tests.simulation.destinations.harness import fails, with_destinations

MANAGEMENT = "topic://ActiveMQ.Scheduler.Management"


@pytest.mark.parametrize("name", ["q", "topic://t", "temp-queue://ID:a:1"])
@with_destinations
async def test_a_delayed_message_goes_to_whoever_consumes_when_it_is_due(cluster, *, name):
    jms = cluster.jms()
    if name.startswith("temp"):
        await jms.client.create_temporary(parse_destination(name))
    sent_ms = cluster.now_ms()
    fields = {"timestamp_ms": sent_ms, "expires_at_ms": sent_ms + 3_000, "message_id": "ID:a:1"}
    await jms.send(name, "later", properties={"AMQ_SCHEDULED_DELAY": "10000"}, **fields)
    await asyncio.sleep(5)
    (taken,) = await (await jms.subscribe(name)).take()
    assert 10_000 <= cluster.now_ms() - sent_ms < 12_000
    message = taken.message
    assert (message.message_id, message.properties) == ("ID:a:1", {"scheduledJobId": "ID:a:1"})
    assert message.expires_at_ms == message.timestamp_ms + 3_000 > cluster.now_ms()


@pytest.mark.longer
@with_destinations
async def test_each_occurrence_is_a_message_of_its_own(cluster):
    jms = cluster.jms()
    consumer = await jms.subscribe("q")
    jms.client.begin(1)
    timing = {"AMQ_SCHEDULED_PERIOD": 1_000, "AMQ_SCHEDULED_REPEAT": 2}
    await jms.send("q", "tick", properties=timing, transaction=1)
    await asyncio.sleep(3)
    assert consumer.received == []
    await jms.client.commit(1)
    assert len({one.message.message_id for one in await consumer.take(3)}) == 3
    await asyncio.sleep(3)
    assert consumer.received == []
    await jms.send("q", "tick", properties={**timing, "AMQ_SCHEDULED_REPEAT": "-1"})
    await consumer.take(5)
    with fails(Problem.INVALID_MESSAGE):
        await jms.send("q", "x", properties={"AMQ_SCHEDULED_DELAY": "soon"})
    with fails(Problem.INVALID_MESSAGE):
        await jms.send("q", "x", properties={"AMQ_SCHEDULED_CRON": "often"})


@with_destinations
async def test_only_a_cron_expression_with_both_day_fields_is_marked_as_activemqs(cluster):
    jms = cluster.jms()
    for cron in ("0 9 1-7 * 1", "0 9 ? * 1", "0 9 1-7 * *", "0 9 L * 1"):
        await jms.send("q", "x", properties={"AMQ_SCHEDULED_CRON": cron})
    stored = ScheduleDirectory(cluster.brokers()[0].catalog).all().values()
    assert [one.stored.timing.cron for one in stored] == [
        "activemq:0 9 1-7 * 1",
        "0 9 ? * 1",
        "0 9 1-7 * *",
        "0 9 L * 1",
    ]


@pytest.mark.longer
@with_destinations
async def test_jobs_are_browsed_and_removed(cluster):
    jms = cluster.jms()
    consumer, reports = await jms.subscribe("q,topic://t"), await jms.subscribe("reports")

    async def jobs(count, **properties):
        properties["AMQ_SCHEDULER_ACTION"] = "BROWSE"
        await jms.send(
            MANAGEMENT, None, properties=properties, reply_to=parse_destination("reports")
        )
        found = {one.message.body: one.message for one in await reports.take(count)}
        assert await reports.bodies(0) == []
        return found

    await jms.send("q", "delay", properties={"AMQ_SCHEDULED_DELAY": 30_000})
    await jms.send("q", "long delay", properties={"AMQ_SCHEDULED_DELAY": 60_000})
    await jms.send("topic://t", "cron", properties={"AMQ_SCHEDULED_CRON": "0 0 */2 * *"})
    found = await jobs(3)
    assert str(found[b"cron"].original_destination) == "topic://t"
    assert found[b"cron"].properties["AMQ_SCHEDULED_CRON"] == "0 0 */2 * *"
    soon = {"ACTION_START_TIME": "0", "ACTION_END_TIME": str(cluster.now_ms() + 40_000)}
    assert list(await jobs(1, **soon)) == [b"delay"]
    removal = {"scheduledJobId": found[b"delay"].properties["scheduledJobId"]}
    await jms.send(MANAGEMENT, None, properties={"AMQ_SCHEDULER_ACTION": "REMOVE", **removal})
    assert sorted(await jobs(2)) == [b"cron", b"long delay"]
    await jms.send(MANAGEMENT, None, properties={"AMQ_SCHEDULER_ACTION": "REMOVEALL"})
    assert await jobs(0) == {}
    await asyncio.sleep(70)
    assert consumer.received == []
