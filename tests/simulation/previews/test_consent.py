"""The broker refuses a loss without consent, and consent covers only what its preview has shown."""

import asyncio

import pytest

from node.messaging.policies import impact as estimates
from quorumq import Time, methods
from quorumq.errors import FailedPrecondition, InvalidRequest
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1.records_pb2 import Record
from tests.conformance.delivery_backends import with_client
from tests.simulation.previews.site import preview

pytestmark = pytest.mark.longer

WORK = {"topic": "work", "subscription": "queue"}


async def fill(client, count, name="work", **options):
    await client.routing.declare_queue(name, prefers_shared=True)
    for _ in range(count):
        await client.routing.publish_many("", [Record(value=b"job", subject=name, **options)])


async def unsettled(client, topic="work", subscription="queue"):
    await asyncio.sleep(2)
    described = await client.admin.describe_subscription(topic, subscription)
    return sum(one.backlog_records + one.leased_records for one in described.partitions)


async def limit(client, pattern="^work$", length_max=2, **how):
    return (await client.policies.set_policy("p", pattern, length_max=length_max, **how)).impact


@with_client(nodes=1)
async def test_adding_partitions_to_a_compacted_topic_needs_consent(cluster, client):
    await client.admin.create_topic("prices", compaction=True)
    await client.admin.alter_topic("prices", partitions=2)
    await client.send("prices", b"1", key=b"tea")
    with pytest.raises(FailedPrecondition, match="revive deleted keys among 1 compacted record"):
        await client.admin.alter_topic("prices", partitions=3)
    grown = await client.admin.alter_topic("prices", partitions=3, allow_data_loss=True)
    assert grown.topic.config.partitions == 3


@pytest.mark.parametrize("kind", ["queue", "stream"])
@with_client(nodes=1)
async def test_a_seek_that_skips_records_in_one_partition_needs_consent(cluster, client, *, kind):
    await client.admin.create_topic("work", partitions=2)
    await client.admin.create_subscription("work", "queue", kind=kind)
    for partition in (0, 1) * 5:
        await client.send("work", b"job", partition=partition)
    await client.admin.seek("work", "queue", {0: "latest"})
    with pytest.raises(FailedPrecondition, match="would skip 3 messages"):
        await client.admin.seek("work", "queue", 3)
    assert await unsettled(client) == 5
    assert await client.admin.seek("work", "queue", 3, allow_data_loss=True) == {0: 3, 1: 3}
    assert await client.admin.seek("work", "queue", 1) == {0: 1, 1: 1}


@pytest.mark.parametrize(
    ("field", "method", "request_"),
    [
        ("purge_queue", methods.PURGE_QUEUE, queues.PurgeQueueRequest(name="work")),
        ("purge", methods.PURGE, admin.PurgeRequest(**WORK)),
        ("seek", methods.SEEK, admin.SeekRequest(**WORK, start={"latest": {}})),
    ],
)
@with_client(nodes=1)
async def test_a_purge_stops_where_its_preview_did(cluster, client, *, field, method, request_):
    await fill(client, 3)
    await fill(client, 6, delay_ms=600_000)
    impact = await preview(client, **{field: request_})
    assert impact.deleted_messages == 9
    await fill(client, 40)
    request_.consent = impact.consent
    await client.admin._call(method, request_)
    assert await unsettled(client) == 40

    await client.routing.delete_queue("work")
    await fill(client, 2)
    with pytest.raises(FailedPrecondition, match="not the one that was shown"):
        await client.admin._call(method, request_)
    assert await unsettled(client) == 2


@with_client(nodes=1)
async def test_a_late_purge_moves_no_consumer_back(cluster, client):
    await fill(client, 3)
    impact = await preview(client, purge=WORK)
    await fill(client, 4)
    await client.settle([one.receipt for one in await client.pull("work", "queue", 5)])
    await client.admin._call(methods.PURGE, admin.PurgeRequest(**WORK, consent=impact.consent))
    assert await unsettled(client) == 2


@with_client(nodes=1)
async def test_a_deletion_is_refused_once_it_would_remove_more(cluster, client):
    async def delete(consent):
        request = queues.DeleteQueueRequest(name="work", consent=consent)
        return await client.routing._call(methods.DELETE_QUEUE, request)

    await fill(client, 37)
    await client.schedules.create_schedule(b"tick", queue="work", delay_ms=600_000)
    impact = await preview(client, delete_queue={"name": "work"})
    assert impact.deleted_messages == 37
    assert list(impact.warnings) == ["1 schedule that publishes to it is deleted too"]
    await fill(client, 1)
    with pytest.raises(FailedPrecondition, match="would delete 38 messages"):
        await delete(impact.consent)
    with pytest.raises(InvalidRequest, match="not from a preview"):
        await delete(b"\xff")
    assert (await delete(impact.unlimited_consent)).deleted_messages == 38

    await fill(client, 1)
    for consent in (impact.consent, impact.unlimited_consent):
        with pytest.raises(FailedPrecondition, match="out of date"):
            await delete(consent)
    assert await unsettled(client) == 1


@pytest.mark.parametrize("first", [0, 3])
@with_client(nodes=1)
async def test_a_policy_is_refused_once_it_would_remove_more(cluster, client, *, first):
    await fill(client, first)
    impact = await limit(client, validate_only=True)
    await fill(client, 20)
    with pytest.raises(FailedPrecondition, match=f"would delete {first + 18} messages"):
        await limit(client, consent=impact.consent)
    assert await unsettled(client) == first + 20
    await limit(client, consent=(await limit(client, validate_only=True)).consent)
    assert await unsettled(client) == 2


@with_client(nodes=1)
async def test_dead_letters_that_overflow_their_receiver_count(cluster, client):
    route = {"dead_letter_exchange": "", "dead_letter_routing_key": "mail.dlq"}
    await client.routing.declare_queue("mail", **route)
    await fill(client, 0, "mail.dlq")
    await fill(client, 12, "mail.plain")
    for _ in range(50):
        await client.routing.publish("", b"letter", routing_key="mail")
    impact = await limit(client, "^mail", 10, validate_only=True)
    assert impact.deleted_messages == 32
    await limit(client, "^mail", 10, consent=impact.consent)
    assert [await unsettled(client, name) for name in ("mail", "mail.dlq", "mail.plain")] == [
        10
    ] * 3


@with_client(nodes=1)
async def test_messages_that_consumers_hold_are_counted_apart(cluster, client):
    await fill(client, 25)
    assert len(await client.pull("work", "queue", 8, lease_ms=60_000)) == 8
    impact = await preview(client, purge_queue={"name": "work"})
    assert (impact.deleted_messages, impact.held_messages) == (17, 8)
    impact = await limit(client, length_max=10, validate_only=True)
    assert (impact.deleted_messages, impact.held_messages) == (7, 8)
    await limit(client, length_max=10, consent=impact.consent)
    assert await unsettled(client) == 25 - 7


@with_client(nodes=1)
async def test_a_purge_asks_again_if_held_messages_have_returned(cluster, client):
    async def purge(consent):
        request = queues.PurgeQueueRequest(name="work", consent=consent)
        return (await client.routing._call(methods.PURGE_QUEUE, request)).purged_messages

    await fill(client, 20)
    held = await client.pull("work", "queue", 5, lease_ms=60_000)
    impact = await preview(client, purge_queue={"name": "work"})
    assert impact.deleted_messages == 15
    await client.settle([one.receipt for one in held], "release")
    await fill(client, 3)
    with pytest.raises(FailedPrecondition, match="out of date"):
        await purge(impact.consent)
    assert await unsettled(client) == 23
    assert await purge((await preview(client, purge_queue={"name": "work"})).consent) == 23


@with_client(nodes=1)
async def test_a_queue_is_counted_with_the_history_that_it_takes_along(cluster, client):
    await fill(client, 3)
    await client.admin.alter_topic("work", retention_consumed=False)
    await client.settle([one.receipt for one in await client.pull("work", "queue", 2)], "ack")
    impact = await preview(client, delete_queue={"name": "work"})
    assert impact.deleted_messages == 3
    assert impact.deleted_bytes > 0
    await client.admin.create_subscription("work", "audit", kind="stream")
    assert (await preview(client, delete_queue={"name": "work"})).deleted_messages == 1


@with_client(nodes=1)
async def test_a_move_is_held_to_its_preview_and_logged_with_its_outcome(cluster, client):
    async def last_event(request):
        await client.admin._call(methods.REDRIVE, request)
        await asyncio.sleep(10)
        return max(await client.admin.list_events(topic="work"), key=lambda one: one.at_ms)

    await fill(client, 3)
    await fill(client, 0, "other")
    move = admin.RedriveRequest(
        dead_letter_topic="work",
        subscription="queue",
        moves_backlog=True,
        destination_topic="other",
        destination_subscription="queue",
    )
    impact = await preview(client, redrive=move)
    assert impact.deleted_messages == 3
    await fill(client, 2)
    move.consent = impact.consent
    event = await last_event(move)
    assert event.messages == await unsettled(client, "other") == 3
    assert "has succeeded" in event.detail
    assert "to queue of default/other" in event.detail

    move.ClearField("consent")
    move.selection.dead_letter_topic = move.destination_topic = "work"
    move.selection.records.add(offset=0)
    move.dead_letter_topic = ""
    move.value = b"corrected"
    assert "has failed, which was to replace the body of 0:0" in (await last_event(move)).detail


@with_client(nodes=1)
async def test_empty_queues_do_not_use_up_the_questions(cluster, client, *, monkeypatch):
    monkeypatch.setattr(estimates, "SHARED_QUESTIONS_MAX", 5)
    for number in range(23):
        await fill(client, 6 if number in (1, 22) else 0, f"work{number:02}")
    impact = await limit(client, "^work", validate_only=True)
    assert (impact.deleted_messages, impact.unexamined_resources) == (8, 0)


@pytest.mark.parametrize(
    ("strategy", "deleted"), [({}, 0), ({"dead_letter_strategy": "at-most-once"}, 3)]
)
@pytest.mark.parametrize("exchange", ["amq.fanout", "missing", ""])
@with_client(nodes=1)
async def test_dead_letters_without_a_route_are_deleted_only_on_request(
    cluster, client, *, exchange, strategy, deleted
):
    await client.routing.declare_queue("work", dead_letter_exchange=exchange, **strategy)
    for _ in range(5):
        await client.routing.publish("", b"job", routing_key="work")
    impact = await limit(client, validate_only=True)
    assert (impact.deleted_messages, impact.dead_lettered_messages) == (deleted, 3 - deleted)
    await limit(client, consent=impact.consent)
    await asyncio.sleep(30)
    assert (await preview(client, delete_queue={"name": "work"})).deleted_messages == 5 - deleted


@pytest.mark.exhaustive
@with_client(nodes=1)
async def test_a_seek_over_compacted_offsets_skips_only_what_is_left(cluster, client):
    await client.admin.create_topic("work", compaction=True, compaction_lag_ms=1)
    await client.admin.create_subscription("work", "queue", kind="stream")
    for key in b"aaaaabcd":
        await client.send("work", b"1", key=bytes([key]))
    await asyncio.sleep(900)
    assert await unsettled(client) == 4
    assert (await preview(client, seek={**WORK, "start": {"offset": 6}})).deleted_messages == 2
    assert await client.admin.seek("work", "queue", Time(1)) == {0: 4}
    assert await unsettled(client) == 4


@with_client(nodes=1)
async def test_a_purge_of_dead_letters_is_not_logged_as_a_redrive(cluster, client):
    await client.admin.create_topic("dead")
    await client.admin.create_topic("work")
    await client.admin.create_subscription("work", "queue", kind="queue", dead_letter_topic="dead")
    await client.send("work", b"job")
    (job,) = await client.pull("work", "queue", 1)
    await client.settle([job.receipt], "dead_letter")
    await asyncio.sleep(5)
    request = admin.RedriveRequest(dead_letter_topic="dead", discard=True)
    await client.admin._call(methods.REDRIVE, request)
    await asyncio.sleep(60)
    events = await client.admin.list_events(topic="dead")
    assert {one.operation for one in events} == {"PurgeDeadLetters"}
    assert max(one.messages for one in events) == 1
