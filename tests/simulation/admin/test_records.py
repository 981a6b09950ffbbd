"""AdminService: records of queue subscriptions, seen and cancelled."""

from __future__ import annotations

import asyncio

import pytest

from node.base.rpc.paging import token_of
from node.delivery.subscriptions import browsing
from node.partition.queues.queue import Queue
from node.store.metadata.topics.model import NUMBER_MAX
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import records_pb2
from tests.simulation.admin_harness import ask, produce, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.record_harness import create_newest
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import batch_of, record, store, store_values, with_topic

SETTLED = messaging.SETTLEMENT_OUTCOME_SETTLED
ALREADY_SETTLED = messaging.SETTLEMENT_OUTCOME_ALREADY_SETTLED
NOT_FOUND = messaging.SETTLEMENT_OUTCOME_NOT_FOUND
WAITING, LEASED = pb.RECORD_STATE_WAITING, pb.RECORD_STATE_LEASED
DELAYED = pb.RECORD_STATE_DELAYED


async def cancel(
    cluster: SimCluster, node_id: int, *places: tuple[int, int], dedup_ids: tuple[str, ...] = ()
) -> list[int]:
    """The outcomes."""
    request = pb.CancelRecordsRequest(
        topic="t",
        subscription="q",
        records=[pb.RecordToCancel(partition=p, offset=offset) for p, offset in places],
        dedup_ids=dedup_ids,
    )
    answer = await ask(cluster, node_id, methods.CANCEL_RECORDS, request)
    assert [(r.partition, r.offset) for r in answer.results[: len(places)]] == list(places)
    assert [r.dedup_id for r in answer.results[len(places) :]] == list(dedup_ids)
    return [result.outcome for result in answer.results]


@pytest.mark.longer
@with_topic(partitions=2)
async def test_a_cancelled_record_is_not_delivered_wherever_it_is(cluster: SimCluster) -> None:
    """Held, waiting for another try, and far ahead."""
    await create_queue(cluster)
    await store_values(cluster, 6)
    await store_values(cluster, 3, partition=1)
    async with SimConsumer(cluster, 1, window_records=2, partitions=[0]) as first:
        await first.until(2)
        held = {r.first: one for one in first.received for r in one.ranges}
        retry = settlement(held[0], [(0, 0)], retry=messaging.Retry(delay_ms=60_000))
        assert await first.settle([retry]) == [SETTLED]
        await first.until(3)
        wanted = ((0, 0), (0, 1), (0, 4), (1, 1), (0, 9))
        assert await cancel(cluster, 2, *wanted) == [SETTLED] * 4 + [NOT_FOUND]
        assert await cancel(cluster, 3, *wanted) == [ALREADY_SETTLED] * 4 + [NOT_FOUND]
        ack = settlement(held[1 if 1 in held else 0], [(1, 1)])
        assert await first.settle([ack]) == [ALREADY_SETTLED]
        await first.until(4)  # what was cancelled counts no more against its window
    async with SimConsumer(cluster, 3, window_records=20) as other:
        await other.until(2, partition=1)
        await asyncio.sleep(1.0)
        assert other.offsets(1) == [0, 2]
        await first_session_ends(cluster, first)
        await other.until(3)
        assert sorted(other.offsets(0)) == [2, 3, 5]
        await other.ack()
    described = pb.DescribeSubscriptionRequest(topic="t", name="q")
    answer = await ask(cluster, 1, methods.DESCRIBE_SUBSCRIPTION, described)
    assert [row.ack_floor for row in answer.partitions] == [6, 3]
    assert [row.backlog_records for row in answer.partitions] == [0, 0]


async def first_session_ends(cluster: SimCluster, consumer: SimConsumer) -> None:
    assert consumer.opened is not None
    request = pb.KickSessionRequest(
        topic="t", subscription="q", session_id=consumer.opened.session_id
    )
    await ask(cluster, 1, methods.KICK_SESSION, request)


@pytest.mark.longer
@with_topic(partitions=2)
async def test_a_record_is_cancelled_by_the_id_that_it_was_produced_with(cluster: SimCluster):
    await create_queue(cluster)
    for number in range(3):
        await produce(cluster, "t", number % 2, b"v", dedup_id=f"job {number}")
    outcomes = await cancel(cluster, 2, dedup_ids=("job 2", "job 7"))
    assert outcomes == [SETTLED, NOT_FOUND]
    async with SimConsumer(cluster, 1, window_records=20) as consumer:
        await consumer.until(1, partition=1)
        await consumer.until(1, partition=0)
        await asyncio.sleep(1.0)
        assert (consumer.offsets(0), consumer.offsets(1)) == ([0], [0])
    nothing = pb.CancelRecordsRequest(topic="t", subscription="q")
    assert (await refused(cluster, 1, methods.CANCEL_RECORDS, nothing)).reason == "BAD_REQUEST"


async def browse(cluster: SimCluster, node_id: int, **fields: object) -> list[pb.BrowsedRecord]:
    """All, three a page."""
    found: list[pb.BrowsedRecord] = []
    request = pb.BrowseRecordsRequest(topic="t", subscription="q", page_size=3, **fields)  # type: ignore[arg-type]
    while True:
        page = await ask(cluster, node_id, methods.BROWSE_RECORDS, request)
        assert len(page.records) <= 3
        found += page.records
        request.page_token = page.next_page_token
        if not request.page_token:
            return found


async def store_keyed(cluster: SimCluster, count: int) -> list[records_pb2.Record]:
    """In partition 1, one batch: two keys and three values of a header, by turns."""
    records = [
        records_pb2.Record(
            key=b"k%d" % (n % 2),
            value=b"%d" % n,
            headers=[records_pb2.Header(name="kind", value=b"h%d" % (n % 3))],
        )
        for n in range(count)
    ]
    batch = records_pb2.RecordBatch(
        record_count=count, records=records_pb2.RecordList(records=records)
    )
    request = messaging.ProduceRequest(topic="t", partition=1, batch=batch)
    await ask(cluster, 1, methods.PRODUCE, request)
    return records


@pytest.mark.longer
@with_topic(partitions=2)
async def test_records_are_seen_in_their_states(cluster: SimCluster) -> None:
    await create_queue(cluster)
    records = await store_keyed(cluster, 9)
    await store_values(cluster, 2)
    async with SimConsumer(cluster, 1, window_records=6, partitions=[1]) as consumer:
        await consumer.until(6, partition=1)
        (lease,) = consumer.received
        assert consumer.opened is not None
        await consumer.say(set_window=messaging.SetWindow(window_records=1))
        retry = messaging.Retry(delay_ms=60_000)
        settled = [
            settlement(lease, [(1, 1)]),
            settlement(lease, [(0, 0), (3, 3)], retry=retry),
        ]
        assert await consumer.settle(settled) == [SETTLED] * 3
        await cancel(cluster, 1, (1, 7))
        for node_id in cluster.nodes:
            found = await browse(cluster, node_id)
            assert [(row.partition, row.offset, row.state) for row in found] == [
                (1, 0, DELAYED),
                (1, 2, LEASED),
                (1, 3, DELAYED),
                (1, 4, LEASED),
                (1, 5, LEASED),
                (1, 6, WAITING),
                (1, 8, WAITING),
                (0, 0, WAITING),
                (0, 1, WAITING),
            ]
        delayed, leased = found[:2]
        assert (delayed.delivery_count, delayed.failed_attempts) == (1, 1)
        assert delayed.due_at_ms > cluster.clock.wall_ms()
        assert leased.session_id == consumer.opened.session_id
        assert leased.lease_id == lease.lease_id
        assert leased.record == records[2]
        some = await browse(cluster, 2, partition=1, states=[WAITING, DELAYED])
        assert [row.offset for row in some] == [0, 3, 6, 8]


@pytest.mark.longer
@with_topic(partitions=3)
async def test_pages_merge_the_partitions_by_time(cluster):
    await create_queue(cluster)

    async def send(partition, keys):
        batch = batch_of([record(b"job", key=key) for key in keys])
        await store(cluster, batch, partition=partition)

    for partition in (2, 0, 1, 1, 2):
        await send(partition, [b"rare", *[b"other"] * 3])
        await asyncio.sleep(0.01)
    # These are stored within one millisecond or two.
    await asyncio.gather(*(send(partition, [b"rare"] * 4) for partition in (2, 1, 0)))

    def places(rows):
        return [(row.append_time_ms, row.partition, row.offset) for row in rows]

    found = places(await browse(cluster, 2))
    assert (len(found), found) == (32, sorted(set(found)))
    assert [partition for _, partition, _ in found[:20:4]] == [2, 0, 1, 1, 2]
    assert places(await browse(cluster, 3, start={"time_ms": found[8][0]})) == found[8:]
    assert places(await browse(cluster, 1, start={"offset": 6})) == [
        place for place in found if place[2] >= 6
    ]

    # The leader of partition 0 needs several searches to reach its match.
    for partition, keys in ((0, [b"other"] * 2_500), (0, [b"last"]), (1, [b"last"])):
        await asyncio.sleep(0.01)
        await send(partition, keys)
    last = await browse(cluster, 2, key=b"last")
    assert [(row.partition, row.offset) for row in last] == [(0, 2_508), (1, 12)]
    for token in ("x", token_of("1/4"), token_of("7/0/5"), token_of(f"0/0/{2**63}")):
        request = pb.BrowseRecordsRequest(topic="t", subscription="q", page_token=token)
        assert (await refused(cluster, 1, methods.BROWSE_RECORDS, request)).reason == "BAD_REQUEST"


@with_topic
async def test_a_record_that_is_due_at_the_end_of_time_says_so(cluster: SimCluster) -> None:
    """Due times are rounded up, and every number of the contract is at most 2^53-1."""
    await create_newest(cluster)
    await store(cluster, batch_of([record(b"never", deliver_at_ms=NUMBER_MAX)]))
    async with SimConsumer(cluster, 1, window_records=1):
        await asyncio.sleep(1.0)
        (found,) = await browse(cluster, 2)
    assert (found.state, found.due_at_ms) == (DELAYED, NUMBER_MAX)


@with_topic
async def test_a_record_is_shown_as_delayed_before_the_queue_has_examined_it(cluster):
    await create_newest(cluster)
    now_ms = cluster.clock.wall_ms()
    records = [
        record(b"plain"),
        record(b"delayed", delay_ms=60_000),
        record(b"scheduled", deliver_at_ms=now_ms + 60_000),
        record(b"due", deliver_at_ms=now_ms - 60_000),
    ]
    await store(cluster, batch_of(records))
    found = await browse(cluster, 2)
    assert [row.state for row in found] == [WAITING, DELAYED, DELAYED, WAITING]
    assert found[2].due_at_ms == now_ms + 60_000


@pytest.mark.longer
@with_topic(partitions=2)
async def test_records_are_found_by_key_and_header(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store_keyed(cluster, 9)

    async def offsets(**fields: object) -> list[int]:
        return [row.offset for row in await browse(cluster, 2, **fields)]

    assert await offsets(key=b"k1") == [1, 3, 5, 7]
    assert await offsets(header_name="kind") == list(range(9))
    assert await offsets(header_name="kind", header_value=b"h2") == [2, 5, 8]
    assert await offsets(header_name="kind", header_value=b"h2", key=b"k1") == [5]
    assert await offsets(header_name="other") == []


@pytest.mark.longer
@with_topic(partitions=2)
async def test_browsing_goes_on_through_very_many_rows(cluster: SimCluster) -> None:
    """2,500 records of one batch with a past of their own each, and two rounds of looking."""
    await create_queue(cluster)
    await store_keyed(cluster, 2_500)
    async with SimConsumer(cluster, 1, window_records=2_500, partitions=[1]) as consumer:
        await consumer.until(2_500, partition=1)
        (lease,) = consumer.received
        await consumer.say(set_window=messaging.SetWindow(window_records=0))
        backwards = [(n, n) for n in reversed(range(0, 2_500, 2))]
        released = settlement(lease, backwards, release=messaging.Release())
        assert set(await consumer.settle([released])) == {SETTLED}
        request = pb.BrowseRecordsRequest(topic="t", subscription="q", page_size=1_000)
        found: list[pb.BrowsedRecord] = []
        while not found or request.page_token:
            page = await ask(cluster, 3, methods.BROWSE_RECORDS, request)
            assert page.records
            found += page.records
            request.page_token = page.next_page_token
        assert [row.offset for row in found] == list(range(2_500))
        assert [row.state for row in found] == [WAITING, LEASED] * 1_250


@pytest.mark.longer
def test_browsing_answers_in_time_though_each_look_takes_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As it does where very many rows wait."""
    look = browsing._rows_from

    async def look_slowly(queue: Queue, position: int, **options) -> list[browsing._RowStart]:
        await asyncio.sleep(0.4)
        return await look(queue, position, **options)

    monkeypatch.setattr(browsing, "_rows_from", look_slowly)

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster)
        for _ in range(20):
            await store_values(cluster, 3)
        request = pb.BrowseRecordsRequest(topic="t", subscription="q", key=b"none has it")
        while True:
            page = await ask(cluster, 2, methods.BROWSE_RECORDS, request)
            assert not page.records
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    with_topic.run(scenario)
