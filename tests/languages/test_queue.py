"""Settlements, handlers, leases and windows of queue consumers."""

import asyncio
from itertools import count

import grpc

from quorumq.v1.messaging_pb2 import ConsumeResponse
from tests.integration.watching import until_none
from tests.languages.interceptor import Abort
from tests.languages.steps import (
    SUBSCRIPTION,
    background,
    fails,
    finish,
    handled,
    in_parallel,
    numbered,
    numbers,
    poll,
    receive,
    settle,
    until_drained,
    until_queue_has,
)


async def fill_queue(library, records, *, partitions=1, **settings):
    await library.create_topic(partitions)
    await library.subscribe(**settings)
    await library.produce(records)


def counts(record):
    return record["delivery_count"], record["failed_attempts"]


async def test_every_settlement(library, observer):
    letters = f"{library.topic}-dead"
    await library.admin("create_topic", topic=letters, config={})
    await fill_queue(library, numbered(2), dead_letter_topic=letters, retry_delay_ms=60_000)
    consumer = await library.consumer()
    done, job = await receive(consumer), await receive(consumer)
    assert (done["topic"], done["offset"], *counts(done)) == (library.topic, 0, 1, 0)
    await settle(consumer, done)
    await settle(consumer, done, "retry", confirm=False)  # The first settlement stands.

    await settle(consumer, job, "release")
    job = await receive(consumer)
    assert counts(job) == (2, 0)
    await settle(consumer, job, "retry", delay_ms=0, reason="語" * 1_000)
    job = await receive(consumer)
    assert counts(job) == (3, 1)
    note = {"name": "note", "type": "string", "value": "call the bank"}
    await settle(consumer, job, "dead_letter", reason="no such account", headers=[note])

    await until_drained(observer, library.topic)
    (letter,) = await library.read_all(topic=letters)
    headers = {header["name"]: header["value"] for header in letter["headers"]}
    assert (letter["value"], headers["note"]) == (b"1", "call the bank")
    assert headers["quorumq-dead-letter-reason"] == "no such account"


async def test_a_queue_keeps_a_dead_letter_but_not_a_discarded_record(library, observer):
    await fill_queue(library, numbered(2))
    consumer = await library.consumer()
    await settle(consumer, await receive(consumer), "discard")
    await settle(consumer, await receive(consumer), "dead_letter")
    await until_queue_has(observer, library.topic, ack_floor=2, dead_lettering_records=1)


async def test_a_retry_without_a_delay_uses_the_backoff(library, observer):
    await fill_queue(library, numbered(1), retry_delay_ms=60_000)
    consumer = await library.consumer()
    await settle(consumer, await receive(consumer), "retry")
    await until_queue_has(observer, library.topic, delayed_records=1)


async def test_a_lease_can_be_extended(library, observer):
    await fill_queue(library, numbered(1), lease_ms=60_000)
    consumer = await library.consumer()
    await settle(consumer, await receive(consumer), "extend", lease_ms=3_600_000)

    async def is_short():
        (lease,) = await observer.admin.list_leases(library.topic, SUBSCRIPTION)
        return lease.remaining_ms < 3_000_000

    await until_none(is_short)


async def test_a_refused_extension_keeps_the_record(library, observer):
    await fill_queue(library, numbered(2), lease_ms=60_000, lease_total_ms_max=120_000)
    consumer = await library.consumer()
    held, other = await receive(consumer), await receive(consumer)
    await settle(consumer, held, "extend", lease_ms=3_600_000)
    await settle(consumer, other)  # Its confirmation follows the answer to the extension.
    await settle(consumer, held)
    await until_queue_has(observer, library.topic, leased_records=0)


async def test_a_lost_lease_is_reported(library, observer):
    await fill_queue(library, numbered(1))
    consumer = await library.consumer(window_records=1)
    record = await receive(consumer)
    await consumer.call("stop")
    (lease,) = await observer.admin.list_leases(library.topic, SUBSCRIPTION)
    await observer.admin.release_leases(library.topic, SUBSCRIPTION, [(0, lease.lease_id)])
    with fails("LeaseLost", "LEASE_LOST", retriable=False):
        await settle(consumer, record, "retry")


async def test_a_lost_session_is_logged_and_replaced(library, observer):
    await fill_queue(library, numbered(5), retry_delay_ms=1)
    consumer = await library.consumer(window_records=5, name="worker 7")
    await receive(consumer)
    (session,) = await observer.admin.list_sessions(library.topic, SUBSCRIPTION)
    assert session.consumer_name == "worker 7"
    await observer.admin.kick_session(library.topic, SUBSCRIPTION, session.session_id)
    await library.until_logged("session", "Likely cause")
    for _ in range(5):
        record = await receive(consumer)
        assert record["delivery_count"] == 2  # The buffer of the lost session was discarded.
        await settle(consumer, record)
    await until_drained(observer, library.topic)


async def test_a_deleted_subscription_ends_the_consumer(library, observer):
    await fill_queue(library, [])
    consumer = await library.consumer()
    async with background(consumer.call("run", concurrency=2)) as running:
        await observer.admin.delete_subscription(library.topic, SUBSCRIPTION)
        with fails("NotFound", "SUBSCRIPTION_NOT_FOUND"):
            await running


async def test_a_handler_acknowledges_by_returning_and_retries_by_failing(library, observer):
    letters = f"{library.topic}-dead"
    await library.admin("create_topic", topic=letters, config={})
    settings = {"dead_letter_topic": letters, "failed_attempts_max": 2, "retry_delay_ms": 1}
    await fill_queue(library, numbered(3), **settings)
    consumer = await library.consumer()
    async with background(consumer.call("run", concurrency=1)) as running:
        for _ in range(4):
            record = await handled(consumer)
            if record["value"] == b"2":
                await settle(consumer, record, "dead_letter", reason="by the handler")
            await finish(
                consumer, record, **({"failure": "no ink"} if record["offset"] == 1 else {})
            )
        await until_drained(observer, library.topic)
        await consumer.call("stop")
        await running
    stored = {
        letter["value"]: letter["headers"] for letter in await library.read_all(topic=letters)
    }
    assert stored.keys() == {b"1", b"2"}
    history = [one["value"] for one in stored[b"1"] if one["name"].endswith("-history")]
    assert ["no ink" in line for line in history] == [True, True]
    await library.until_logged("no ink")


async def test_handlers_run_concurrently_except_for_one_key(library, observer):
    keys = [b"a", b"a", b"a", b"b", None, None]
    await fill_queue(library, [{"key": key, "value": b"%d" % n} for n, key in enumerate(keys)])
    consumer = await library.consumer()
    async with background(consumer.call("run", concurrency=5)):
        running = {
            record["offset"]: record for record in [await handled(consumer) for _ in range(4)]
        }
        assert running.keys() == {0, 3, 4, 5}
        for offset in (1, 2):
            await finish(consumer, running.pop(offset - 1))
            running[offset] = await handled(consumer)
            assert running[offset]["offset"] == offset
        for record in running.values():
            await finish(consumer, record)
        await until_drained(observer, library.topic)


async def test_a_graceful_shutdown_finishes_handlers_and_releases_the_rest(library, observer):
    await fill_queue(library, numbered(20))
    consumer = await library.consumer(window_records=10)
    async with background(consumer.call("run", concurrency=2)) as running:
        records = [await handled(consumer) for _ in range(2)]
        await until_queue_has(observer, library.topic, leased_records=10)
        await consumer.call("stop")
        await until_queue_has(observer, library.topic, leased_records=2)
        assert not running.done()
        for record in records:
            await finish(consumer, record)
        await running
    await consumer.call("close")
    assert consumer.events.empty()
    await until_queue_has(observer, library.topic, leased_records=0, backlog_records=18)
    pulled = await observer.pull(library.topic, SUBSCRIPTION, 20)
    assert {one.failed_attempts for one in pulled} == {0}


async def test_closing_sends_pending_settlements_and_releases_held_records(library, observer):
    await fill_queue(library, numbered(10))
    consumer = await library.consumer()
    records = [await receive(consumer) for _ in range(10)]
    for record in records[::2]:
        await settle(consumer, record, confirm=False)
    await library.client.call("close")
    pulled = []
    while len(pulled) < 5:
        pulled += await observer.pull(library.topic, SUBSCRIPTION, 10, wait_ms=5_000)
    assert sorted(one.record.offset for one in pulled) == [1, 3, 5, 7, 9]
    assert {one.failed_attempts for one in pulled} == {0}


async def test_the_window_grows_for_a_backlog_and_for_a_program_that_collects(library, observer):
    await fill_queue(library, numbered(20_300), partitions=3)
    consumer = await library.consumer()
    collected = [await receive(consumer) for _ in range(300)]
    await consumer.call("bench.drain", records=20_000)
    for record in collected:
        await settle(consumer, record, confirm=False)
    await until_drained(observer, library.topic)


async def test_an_abandoned_wait_loses_no_record(library):
    await fill_queue(library, [])
    consumer = await library.consumer()
    assert [await poll(consumer, 20) for _ in range(3)] == [None] * 3
    await library.produce(numbered(3))
    assert numbers([await receive(consumer) for _ in range(3)]) == [0, 1, 2]


async def test_broken_streams_neither_repeat_nor_lose_records(intercepted, interceptor):
    await fill_queue(intercepted, numbered(120), partitions=2)
    events = {"delivery": count(1), "settled": count(1)}

    def break_stream(data):
        kind = ConsumeResponse.FromString(data).WhichOneof("event")
        if kind in events and next(events[kind]) in (2, 5, 9):
            raise Abort(grpc.StatusCode.UNAVAILABLE)
        return data

    interceptor.on_response["Consume"] = break_stream
    consumer = await intercepted.consumer(window_records=8)
    records = []
    for number in range(120):
        records.append(await receive(consumer))
        await settle(consumer, records[-1], confirm=number % 3 == 2)
    assert sorted(numbers(records)) == list(range(120))
    assert {record["delivery_count"] for record in records} == {1}
    assert all(next(counter) > 9 for counter in events.values())


async def test_a_late_worker_gets_what_a_slow_one_has_buffered(libraries, observer):
    async def scenario(library):
        await fill_queue(library, numbered(2_100))
        slow = await library.consumer()
        await slow.call("bench.drain", records=2_000)  # This opens its window wide.
        held = await receive(slow)
        late = await library.consumer()
        await late.call("bench.drain", records=90)
        await settle(slow, held)

    await in_parallel(libraries, scenario)


async def test_leases_are_extended_up_to_the_maximum_processing_time(libraries, observer):
    async def scenario(library):
        await fill_queue(library, numbered(2), lease_ms=2_000, retry_delay_ms=1)
        patient = await library.consumer(window_records=1)
        held = await receive(patient)
        strict = await library.consumer(window_records=1, max_processing_ms=3_000)
        async with background(strict.call("run", concurrency=1)):
            stuck, again = await handled(strict), await handled(strict)
            assert (again["offset"], *counts(again)) == (stuck["offset"], 2, 1)
            await finish(strict, again)
            await settle(patient, held, "release")
        assert counts(held) == (1, 0)

    await in_parallel(libraries, scenario)


async def test_a_record_that_expires_in_the_buffer_is_not_handed_out(libraries, observer):
    async def scenario(library):
        await fill_queue(library, [])
        consumer = await library.consumer(window_records=10)
        await library.produce([{"value": b"0", "ttl_ms": 1_500}, {"value": b"1"}])
        await asyncio.sleep(2)  # Only the passing of its TTL makes a leased record expire.
        assert (await receive(consumer))["value"] == b"1"
        await until_queue_has(observer, library.topic, ttl_dropped_records=1)

    await in_parallel(libraries, scenario)


async def test_the_trace_context_survives_a_retry_a_dead_letter_and_a_redrive(library, observer):
    context = [
        {"name": "traceparent", "type": "string", "value": f"00-{'ab' * 16}-{'cd' * 8}-01"},
        {"name": "tracestate", "type": "string", "value": "vendor=1"},
    ]
    letters = f"{library.topic}-dead"
    await library.admin("create_topic", topic=letters, config={})
    await fill_queue(library, [{"headers": context}], dead_letter_topic=letters, retry_delay_ms=1)
    consumer = await library.consumer()
    for action in ("retry", "dead_letter"):
        record = await receive(consumer)
        assert record["headers"] == context
        await settle(consumer, record, action)
    await until_drained(observer, library.topic)
    (letter,) = await library.read_all(topic=letters)
    assert letter["headers"][:2] == context
    await observer.admin.redrive(letters)
    assert (await receive(consumer))["headers"] == context


async def test_a_prefetched_record_uses_no_attempt(library, observer):
    await fill_queue(library, numbered(20), count_every_delivery=True, failed_attempts_max=1)
    for number in range(4):
        consumer = await library.consumer(window_records=10)
        record = await receive(consumer)
        assert (record["offset"], *counts(record)) == (number, 1, 0)
        await settle(consumer, record, confirm=False)
        await consumer.call("close")
    await until_queue_has(observer, library.topic, backlog_records=16, leased_records=0)


async def test_a_record_on_its_way_to_a_closing_consumer_uses_no_attempt(intercepted, interceptor):
    withheld = asyncio.Event()

    def withhold_deliveries(data):
        if not ConsumeResponse.FromString(data).HasField("delivery"):
            return data
        withheld.set()
        return None

    await fill_queue(intercepted, numbered(1), count_every_delivery=True, failed_attempts_max=1)
    interceptor.on_response["Consume"] = withhold_deliveries
    consumer = await intercepted.consumer()
    await asyncio.wait_for(withheld.wait(), 10)
    await consumer.call("close")
    interceptor.reset()
    assert counts(await receive(await intercepted.consumer())) == (1, 0)
