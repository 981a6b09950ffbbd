"""Traces records through queues, streams, dead letters, redrives and outages."""

import asyncio

import pytest

from node.api.admin.trace import letter_search, service, tracer
from node.partition.queues import queue
from quorumq import OriginKind, RecordPresence, TraceState
from quorumq.errors import InvalidRequest, NotFound
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin.monitoring_harness import shop


def states(trace, index=0):
    return [(one.offset, one.state) for one in trace.subscriptions[index].deliveries]


def positions(traces):
    return [(trace.topic, trace.partition, trace.offset) for trace in traces]


@pytest.mark.longer
@pytest.mark.parametrize("target", ["", "missing"])
@shop(copies=1, dead_copies=1)
async def test_a_kept_letter_is_counted_and_followed_through_its_redrive(s, *, target):
    await s.queue(dead_letter_topic=target)
    await s.admin.create_subscription("dead", "other", kind="queue")
    await s.send(b"a", b"b")
    await s.give_up(["one", "two"])
    await asyncio.sleep(5)
    kept = await s.current(1)
    assert kept.state == TraceState.DEAD_LETTERING
    assert [note.partition(" until")[0] for note in kept.notes] == ["The queue keeps it"]
    assert (await s.admin.get_statistics()).totals.dead_letter_records == 2

    await s.admin.redrive("jobs", kept_by="q", reason="two")
    await asyncio.sleep(5)
    trace = await s.trace(1)
    assert states(trace) == [(1, TraceState.REDRIVEN), (2, TraceState.WAITING)]
    first = trace.subscriptions[0].deliveries[0]
    assert (first.dead_letter.reason, first.HasField("removal_cause")) == ("two", False)
    copy = await s.admin.trace("jobs", 0, 2)
    assert positions(copy.originals) == [("default/jobs", 0, 1)]
    assert "release" not in str(copy)

    await s.admin.redrive("jobs", kept_by="q", destination=("dead", "other"))
    await asyncio.sleep(5)
    assert "Its copy is in another queue" in str(await s.trace(0))
    assert positions((await s.admin.trace("dead", 0, 0)).originals) == [("default/jobs", 0, 0)]


@pytest.mark.longer
@shop
async def test_a_record_is_followed_through_failures_a_dead_letter_and_a_redrive(s):
    await s.queue(failed_attempts_max=2, retry_delay_ms=5_000)
    await s.send(b"a", b"b")
    trace = await s.trace(1)
    assert (trace.producer.name, trace.producer.sequence) == ("default/shop", 1)
    assert (trace.record.key, trace.value_bytes, trace.record.value) == (b"b", 5, b"")
    assert trace.append_time_ms == (await s.admin.get_record("jobs", 0, 1)).append_time_ms
    assert await s.waits(1) == ["NO_CONSUMER"]

    async with s.client.consumer("jobs", "q", name="worker", lease_ms=20_000) as consumer:
        (await anext(consumer)).ack()
        record = await anext(consumer)
        held = await s.current(1)
        (session,) = await s.admin.list_sessions("jobs", "q")
        assert (held.state, held.delivery_count) == (TraceState.LEASED, 1)
        assert (held.holder.consumer_name, held.holder.session_id) == ("worker", session.session_id)
        record.retry(reason="timeout")
        await record.settled()
        assert await s.waits(1) == ["RETRY_BACKOFF"]
        (failure,) = (await s.current(1)).attempts
        (await anext(consumer)).retry(reason="refused")
    await asyncio.sleep(1)

    dead = await s.current(1)
    assert (dead.state, dead.dead_letter.topic) == (TraceState.DEAD_LETTERED, "default/dead")
    assert [attempt.reason for attempt in dead.attempts] == ["timeout", "refused"]
    assert (dead.attempts[0], dead.dead_letter.reason) == (failure, "refused")
    assert (await s.current(0)).state == TraceState.SETTLED
    assert positions((await s.admin.trace("dead", 0, 0)).originals) == [("default/jobs", 0, 1)]

    await s.redrive()
    assert await s.waits(1) == ["NO_CONSUMER"]
    (copy,) = await s.client.pull("jobs", "q")
    assert not copy.record.headers
    await s.client.settle([copy.receipt])
    # The history must outlast the dead letter and the leader.
    await s.cluster.until(
        lambda: s.cluster.leader(s.group_id("dead")).store.machine.first_offset == 1, "the trim"
    )
    await s.cluster.nodes[s.leader_of("jobs")].crash()
    await asyncio.sleep(5)
    trace = await s.trace(1)
    assert states(trace) == [(1, TraceState.REDRIVEN), (2, TraceState.SETTLED)]
    first = trace.subscriptions[0].deliveries[0]
    assert (first.attempts, first.dead_letter) == (dead.attempts, dead.dead_letter)
    for topic, offset, kind in ("jobs", 2, OriginKind.REDRIVE), ("dead", 0, OriginKind.DEAD_LETTER):
        response = await s.admin.trace(topic, 0, offset)
        assert (response.traces[0].origin.kind, list(response.originals)) == (kind, [trace])


@pytest.mark.longer
@shop
async def test_equal_records_and_other_subscriptions_are_not_confused(s):
    await s.queue("q")
    await s.queue("r")
    await s.send(b"same", b"same")
    await s.give_up(["q0", "q1"], "q")
    await s.give_up(["r0", "r1"], "r")
    await s.redrive(reason="r1")
    await s.give_up(["again"], "r")
    await s.redrive(reason="again")

    first, second = await s.trace(0), await s.trace(1)
    assert [one.deliveries[0].dead_letter.reason for one in first.subscriptions] == ["q0", "r0"]
    assert states(first, 1) == [(0, TraceState.DEAD_LETTERED)]
    assert states(second, 0) == [(1, TraceState.DEAD_LETTERED)]
    redriven = [(1, TraceState.REDRIVEN), (2, TraceState.REDRIVEN), (3, TraceState.WAITING)]
    assert states(second, 1) == redriven
    response = await s.admin.trace("jobs", 0, 3)
    assert states(response.traces[0], 0) == [(3, TraceState.NOT_ADDRESSED)]
    assert positions(response.originals) == [("default/jobs", 0, 1)]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tracer, "REDRIVES_MAX", 1)
        cut = await s.trace(1)
    assert cut.is_partial
    assert states(cut, 1)[-1] == (3, TraceState.UNSPECIFIED)

    await s.admin.delete_subscription("jobs", "q")
    await s.queue("q")
    await s.give_up(["new"], "q")
    assert (await s.current(0)).dead_letter.reason == "new"


@pytest.mark.longer
@shop
async def test_a_waiting_record_says_why(s):
    await s.queue("keys", ordered_by_key=True)
    await s.queue("window")
    await s.queue("limit", leased_records_max=1)
    await s.send(b"a", b"a", b"a", b"b")
    await s.send(b"c", delay_ms=600_000)
    assert await s.waits(4, "window") == ["NOT_DUE", "NO_CONSUMER"]

    async with s.client.consumer("jobs", "keys") as consumer:
        head = await anext(consumer)
        (wait,) = (await s.current(2, "keys")).waits
        assert (wait.reason, wait.behind_offset) == (pb.WAIT_REASON_BEHIND_KEY, 0)
        head.retry(delay_ms=60_000)
        await head.settled()
        assert [wait.behind_offset for wait in (await s.current(2, "keys")).waits] == [0]
        assert await s.waits(0, "keys") == ["RETRY_BACKOFF"]
        (wait,) = (await s.current(4, "keys")).waits
        assert wait.until_ms == (await s.trace(4)).append_time_ms + 600_000
    async with s.client.consumer("jobs", "window", window_records=1) as consumer:
        await anext(consumer)
        assert await s.waits(1, "window") == ["WINDOWS_FULL"]
    await asyncio.sleep(2)
    assert await s.waits(1, "window") == ["NO_CONSUMER"]
    assert await s.waits(4, "window") == ["NOT_DUE", "NO_CONSUMER"]
    async with s.client.consumer("jobs", "limit") as consumer:
        await anext(consumer)
        assert await s.waits(1, "limit") == ["LEASE_LIMIT"]


@pytest.mark.longer
@shop
async def test_an_oversized_record_and_a_missing_dead_letter_topic_are_named(s):
    await s.queue(dead_letter_topic="missing")
    await s.client.send("jobs", bytes(200_000))
    await s.send(b"a", b"b")
    async with s.client.consumer("jobs", "q", max_message_bytes=65_536) as consumer:
        await asyncio.sleep(1)
        assert await s.waits(0) == ["TOO_LARGE"]
    async with s.client.consumer("jobs", "q") as consumer:
        for record in await consumer.getmany(2):
            record.dead_letter(reason="no")
    await asyncio.sleep(1)
    given_up = [n for n in range(3) if (await s.current(n)).state == TraceState.DEAD_LETTERING]
    assert await s.waits(given_up[0]) == ["DEAD_LETTER_TOPIC_UNAVAILABLE"]
    await s.send(b"c")
    await asyncio.sleep(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(queue, "LETTER_ROWS_MAX", 1)
        assert await s.waits(3) == ["PAUSED_BY_DEAD_LETTERS", "NO_CONSUMER"]


@pytest.mark.longer
@shop
async def test_skipped_records_are_told_from_settled_ones_only_where_that_is_certain(s):
    await s.send(b"old", subject="eu.order")
    await asyncio.sleep(1)
    await s.queue(start="latest", subject_filter="eu.*", filter='key != "no"')
    await s.send(b"yes", subject="us.order")
    await s.send(b"no", b"yes", subject="eu.order")
    skipped = [TraceState.BEFORE_START, TraceState.FILTERED_OUT, TraceState.FILTERED_OUT]
    assert [(await s.current(n)).state for n in range(4)] == [*skipped, TraceState.WAITING]
    await s.client.settle([record.receipt for record in await s.client.pull("jobs", "q", 10)])
    assert [(await s.current(n)).state for n in range(4)] == [*skipped, TraceState.SETTLED]

    await s.admin.alter_subscription("jobs", "q", filter='key != "yes"')
    acknowledged = await s.current(3)
    assert acknowledged.state == TraceState.SETTLED
    assert "acknowledged or excluded by a filter" in acknowledged.notes[0]


@pytest.mark.longer
@shop(partitions=2)
async def test_a_stream_reports_its_position_and_owner(s):
    await s.admin.create_subscription("jobs", "s", kind="stream", start="earliest")
    await s.send(b"a", b"b", partition=1)

    async def current(offset):
        return (await s.admin.trace("jobs", 1, offset)).traces[0].subscriptions[0].deliveries[0]

    assert (await current(0)).waits[0].reason == pb.WAIT_REASON_NO_CONSUMER
    async with s.client.consumer("jobs", "s", name="indexer") as consumer:
        (await anext(consumer)).ack()
        await consumer.flush()
        passed, waiting = await current(0), await current(1)
    assert (passed.state, waiting.state) == (TraceState.PASSED, TraceState.WAITING)
    assert (waiting.position, waiting.holder.consumer_name) == (1, "indexer")


@pytest.mark.longer
@shop(retention_consumed=True)
async def test_a_deleted_record_still_leads_to_its_dead_letter(s):
    await s.queue()
    await s.send(b"a", b"b")
    await s.give_up(["broken"])
    await s.client.settle([record.receipt for record in await s.client.pull("jobs", "q")])
    await s.cluster.until(
        lambda: s.cluster.leader(s.group_id("jobs")).store.machine.first_offset == 2, "the trim"
    )
    dead, gone, future = await s.trace(0), await s.trace(1), await s.trace(2)
    assert (dead.presence, states(dead)) == (
        RecordPresence.DELETED,
        [(0, TraceState.DEAD_LETTERED)],
    )
    assert states(gone) == [(1, TraceState.DELETED)]
    assert "now begins at offset 2" in gone.notes[0]
    assert "normal after an ack" in gone.notes[1]
    assert (future.presence, len(future.subscriptions)) == (RecordPresence.NOT_WRITTEN, 0)


@pytest.mark.longer
@shop(partitions=2, dedup_window_count=1)
async def test_searches_are_paged_and_say_how_far_they_looked(s):
    for partition in (0, 1):
        for _ in range(3):
            await s.send(b"k", b"kk", b"other", partition=partition)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service, "RECORDS_PER_PAGE", 3)
        page = await s.admin.trace("jobs", 0, key=b"absent", max_records=1)
        (part,) = page.scanned
        assert (part.first_offset, part.end_offset, part.remaining_records) == (6, 9, 6)
        found, token = [], ""
        while token or not found:
            page = await s.admin.trace("jobs", key=b"k", max_matches=2, page_token=token)
            found, token = found + positions(page.traces), page.next_page_token
        assert [position[1:] for position in found] == [(p, n) for p in (1, 0) for n in (6, 3, 0)]
        page = await s.admin.trace("jobs", key=b"absent")
        assert [part.scanned_records for part in page.scanned] == [9, 9]
        assert not page.traces
        assert not page.next_page_token

    machine = s.cluster.leader(s.group_id("jobs", 1)).store.machine
    await s.cluster.until(lambda: machine.settings.dedup_window_count == 1, "the settings")
    for dedup_id in ("evicted", "known"):
        await s.client.send("jobs", b"v", partition=1, dedup_id=dedup_id)
    for dedup_id, offset, from_window in ("evicted", 9, False), ("known", 10, True):
        page = await s.admin.trace("jobs", dedup_id=dedup_id)
        assert positions(page.traces) == [("default/jobs", 1, offset)]
        assert page.from_dedup_window == from_window


@pytest.mark.longer
@shop(dead_copies=1)
async def test_an_unreadable_dead_letter_topic_is_never_reported_as_success(s):
    await s.queue()
    await s.send(b"a")
    await s.give_up(["first"])
    await s.send(b"b")
    await s.give_up(["second"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(letter_search, "LETTER_BYTES_MAX", 1)
        cut = await s.trace(1)
        assert cut.is_partial
        assert states(cut) == [(1, TraceState.DEAD_LETTERED)]
        (original,) = (await s.admin.trace("dead", 0, 1)).originals
        assert states(original) == [(1, TraceState.DEAD_LETTERED)]

    await s.cluster.nodes[s.leader_of("dead")].crash()
    await asyncio.sleep(5)
    trace = await s.trace(0)
    assert trace.is_partial
    assert trace.presence == RecordPresence.STORED
    assert states(trace) == [(0, TraceState.DEAD_LETTERED)]
    assert "leader did not answer" in trace.subscriptions[0].deliveries[0].notes[1]
    assert (await s.trace(0, "dead")).presence == RecordPresence.UNSPECIFIED
    assert (await s.admin.trace("dead", key=b"a")).scanned[0].HasField("error")


@pytest.mark.longer
@shop
async def test_without_a_majority_the_local_replica_answers(s):
    await s.queue()
    await s.send(b"a", delay_ms=600_000)
    await asyncio.sleep(1)
    for node_id in (1, 2):
        await s.cluster.nodes[node_id].crash()
    await asyncio.sleep(5)
    trace = await s.trace(0)
    assert trace.is_partial
    assert "node 3's replica" in trace.notes[-1]
    assert (trace.record.key, await s.waits(0)) == (b"a", ["NOT_DUE"])


@shop
async def test_bad_requests_are_rejected(s):
    for arguments in (
        {"offset": 0},
        {"partition": 0, "offset": 2**60},
        {"dedup_id": ""},
        {"key": b"k", "page_token": "nonsense"},
        {"key": b"k", "page_token": "MTo1LzA="},
    ):
        with pytest.raises(InvalidRequest):
            await s.admin.trace("jobs", **arguments)
    with pytest.raises(NotFound):
        await s.admin.trace("jobs", 1, 0)
    with pytest.raises(NotFound):
        await s.admin.trace("jobs", 0, 0, subscription="absent")
    with pytest.raises(ValueError, match="exactly one"):
        await s.admin.trace("jobs", 0, 0, key=b"k")
