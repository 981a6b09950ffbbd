"""Checks that traces, statistics and selective redrives reveal and allow only what ACLs do."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2
from tests.simulation.api.secured import QUEUE, TOPIC, batch, refused, root, secured

DEAD = "ops/dead"
FIRST = {"partition": 0, "offset": 0}


async def dead_letter(s):
    await s.topic(DEAD)
    config = {"dead_letter_topic": DEAD}
    request = pb.AlterSubscriptionRequest(topic=TOPIC, name="queue", config=config)
    await s.manage.admin.alter_subscription(request, root())
    await s.manage.publish(batch(headers=[{"name": "card", "value": b"secret-header"}]), root())
    pull = messaging_pb2.PullRequest(**QUEUE, max_records=1, request_id="1")
    pulled = await s.manage.receive(pull, root())
    settlement = {
        "receipts": messaging_pb2.PullResponse.FromString(pulled.SerializeToString())
        .deliveries[0]
        .receipts,
        "dead_letter": {"reason": "secret-reason"},
    }
    await s.manage.settle(messaging_pb2.AckRequest(**QUEUE, settlements=[settlement]), root())
    await asyncio.sleep(1)


@secured
async def test_a_trace_shows_only_what_the_caller_may_see(s):
    await dead_letter(s)
    words = (b"secret-header", b"secret-reason", b"other", b"ops/dead", b"shop/jobs")

    async def visible(name, topic, *rights):
        who = await s.user(name, *rights)
        request = pb.TraceRecordRequest(topic=topic, **FIRST)
        data = (await s.api.admin.trace_record(request, who())).SerializeToString()
        return [word.decode() for word in words if word in data]

    assert await visible("a", TOPIC, f"describe {TOPIC} queue") == [TOPIC]
    assert await visible("b", TOPIC, f"consume {TOPIC} queue") == ["secret-reason", TOPIC]
    both = f"describe {TOPIC}", f"describe {DEAD}"
    assert await visible("c", TOPIC, *both) == ["other", DEAD, TOPIC]
    assert await visible("d", DEAD, f"describe {DEAD}") == [DEAD]
    assert await visible("e", DEAD, f"describe {DEAD}", f"describe {TOPIC} other") == [DEAD]
    assert await visible("f", DEAD, "admin cluster") == [word.decode() for word in words]

    worker = await s.user("worker", f"consume {TOPIC} queue")
    for fields in ({"key": b""}, {"dedup_id": "id"}, {**FIRST, "subscription": "other"}):
        with refused("PERMISSION_DENIED"):
            await s.api.admin.trace_record(pb.TraceRecordRequest(topic=TOPIC, **fields), worker())


@pytest.mark.longer
@secured
async def test_the_history_follows_the_callers_rights(s):
    await dead_letter(s)
    await asyncio.sleep(25)

    async def seen(caller, **fields):
        request = pb.GetStatisticsHistoryRequest(**fields)
        response = await s.api.admin.get_statistics_history(request, caller())
        return {one.name: max(one.values) for one in response.series}, any(response.is_recorded)

    operator = await s.user("operator", "describe cluster")
    assert (await seen(operator))[0]["produce_records_per_s"] > 0
    assert (await seen(operator, node_id=1))[1]
    nobody, worker = await s.user("nobody"), await s.user("worker", f"consume {TOPIC} queue")
    assert (await seen(nobody))[0] == {"backlog_records": 0, "leased_records": 0}
    for fields in ({"node_id": 1}, {"topic": DEAD}, {"topic": TOPIC, "subscription": "other"}):
        for caller in (nobody, worker):
            assert await seen(caller, **fields) == ({}, False), fields
    assert await seen(nobody, topic="absent") == await seen(nobody, topic=TOPIC)
    assert "produce_records_per_s" not in (await seen(worker, topic=TOPIC))[0]
    assert (await seen(worker, topic=TOPIC, subscription="queue"))[1]


@pytest.mark.longer
@secured
async def test_statistics_and_selections_follow_the_callers_rights(s):
    await dead_letter(s)
    worker = await s.user("worker", f"consume {TOPIC} queue", f"describe {DEAD}")
    seen = await s.api.admin.get_statistics(pb.GetStatisticsRequest(), worker())
    assert [one.name for one in (*seen.topics, *seen.subscriptions)] == [DEAD, "queue"]
    assert (len(seen.nodes), seen.totals.backlog_records) == (0, 0)
    assert (seen.totals.topics, seen.totals.dead_letter_records) == (1, 1)
    nobody = await s.user("nobody")
    seen = await s.api.admin.get_statistics(pb.GetStatisticsRequest(topics=[TOPIC]), nobody())
    assert (len(seen.topics), seen.totals) == (0, pb.StatisticsTotals())

    selection = {"dead_letter_topic": DEAD, "records": [FIRST]}
    request = pb.RedriveRequest(source_topic=TOPIC, selection=selection)
    owner = await s.user("owner", f"admin {TOPIC}")
    with refused("PERMISSION_DENIED", DEAD):
        await s.api.admin.redrive(request, owner())
    await s.grant("owner", f"admin {DEAD}")
    assert (await s.api.admin.redrive(request, owner())).operation.topic == DEAD
