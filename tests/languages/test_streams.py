"""Stream consumers commit in order and share partitions across languages."""

import asyncio
from itertools import count

import grpc
import pytest

from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.messaging_pb2 import ConsumeResponse
from tests.integration.watching import until_none
from tests.languages.interceptor import Abort
from tests.languages.steps import (
    SUBSCRIPTION,
    background,
    decoded,
    fails,
    finish,
    next_event,
    numbered,
    numbers,
    poll,
    receive,
    settle,
)


async def fill_stream(library, records):
    await library.create_topic()
    await library.subscribe("stream")
    await library.produce(records)


async def position(observer, topic):
    return (await observer.admin.positions(topic, SUBSCRIPTION))[0].position


async def test_the_position_stops_at_the_first_unacknowledged_record(library, observer):
    await fill_stream(library, numbered(5))
    consumer = await library.consumer()
    records = [await receive(consumer) for _ in range(5)]
    assert (await next_event(consumer, "assigned"))["partition"] == 0
    for offset in (4, 3, 0):
        await settle(consumer, records[offset], confirm=False)
    await settle(consumer, records[1])
    assert await position(observer, library.topic) == 2
    await consumer.call("close")
    assert await position(observer, library.topic) == 2
    assert (await receive(await library.consumer()))["offset"] == 2


async def test_a_retried_record_returns_to_the_same_consumer(library, observer):
    await fill_stream(library, numbered(2))
    consumer = await library.consumer()
    failed, done = await receive(consumer), await receive(consumer)
    with fails("FeatureNotEnabled"):
        await settle(consumer, failed, "discard", confirm=False)
    await settle(consumer, failed, "retry", delay_ms=10, confirm=False)
    await settle(consumer, done, confirm=False)
    await settle(consumer, await receive(consumer), "dead_letter", confirm=False)
    again = await receive(consumer)
    assert (again["offset"], again["failed_attempts"]) == (0, 2)
    await settle(consumer, again)
    await consumer.call("close")
    assert await position(observer, library.topic) == 2


async def process(library, consumer, record, is_failing: bool, is_transactional: bool) -> None:
    if is_transactional:
        transaction = await library.client.open("transaction")
        await transaction.call("ack", tokens=[record["token"]])
        await transaction.call("fail" if is_failing else "commit")
    else:
        await settle(consumer, record, "retry" if is_failing else "ack", confirm=False)


@pytest.mark.parametrize("is_transactional", [False, True])
async def test_failing_partitions_leave_the_others_a_window(library, observer, is_transactional):
    """The first records of partitions 0 and 1 fail, until they are cancelled."""
    await library.create_topic(partitions=3)
    await library.subscribe("stream", retry_delay_ms=3_600_000)
    consumer = await library.consumer(window_records=4)
    seen = []

    async def process_until(count):
        while len(seen) < count:
            record = await receive(consumer)
            seen.append((record["partition"], record["offset"]))
            await process(library, consumer, record, seen[-1] in ((0, 0), (1, 0)), is_transactional)

    for partition in range(3):
        await library.produce(numbered(8, partition=partition))
        while (partition, 7 if partition == 2 else 0) not in seen:
            await process_until(len(seen) + 1)
    await observer.admin.cancel_records(library.topic, SUBSCRIPTION, [(0, 0), (1, 0)])
    await process_until(24)
    await consumer.call("close")
    assert sorted(seen) == [(partition, offset) for partition in range(3) for offset in range(8)]
    positions = await observer.admin.positions(library.topic, SUBSCRIPTION)
    assert [at.position for at in positions.values()] == [8, 8, 8]


@pytest.mark.parametrize("is_transactional", [False, True])
async def test_the_attempt_limit_spans_consumers(library, observer, is_transactional):
    letters = f"{library.topic}.letters"
    await observer.admin.create_topic(letters, partitions=1)
    await library.create_topic()
    settings = {"failed_attempts_max": 3, "dead_letter_topic": letters, "retry_delay_ms": 10}
    await library.subscribe("stream", **settings)
    await library.produce(numbered(1))
    for attempts in ([0], [1, 2]):
        consumer = await library.consumer()
        for failed_attempts in attempts:
            record = await receive(consumer)
            assert record["failed_attempts"] == failed_attempts
            await process(library, consumer, record, True, is_transactional)
        await consumer.call("close")
    assert await position(observer, library.topic) == 1
    assert numbers(await library.read_all(topic=letters, start="earliest")) == [0]


async def test_closing_commits_the_records_behind_a_dead_letter(library, observer):
    letters = f"{library.topic}.letters"
    await observer.admin.create_topic(letters, partitions=1)
    await library.create_topic()
    await library.subscribe("stream", dead_letter_topic=letters)
    await library.produce(numbered(3))
    consumer = await library.consumer()
    first, second, third = [await receive(consumer) for _ in range(3)]
    await settle(consumer, first, "dead_letter", reason="it is bad")
    await settle(consumer, third, confirm=False)
    await settle(consumer, second, "dead_letter", confirm=False)
    await consumer.call("close")
    assert await position(observer, library.topic) == 3
    assert numbers(await library.read_all(topic=letters, start="earliest")) == [0, 1]


@pytest.mark.parametrize("is_old_node", [False, True])
async def test_a_retry_survives_a_broken_stream(intercepted, interceptor, is_old_node):
    """A node of release 0.9.0 must get no report, because it would end the stream."""
    verdicts = count()

    def intercept(data):
        response = ConsumeResponse.FromString(data)
        if is_old_node and response.HasField("assigned"):
            response.assigned.accepts_failures = False
        if response.HasField("verdicts") and next(verdicts) == 0:
            raise Abort(grpc.StatusCode.UNAVAILABLE)
        return response.SerializeToString()

    await fill_stream(intercepted, numbered(1))
    interceptor.on_response["Consume"] = intercept
    consumer = await intercepted.consumer()
    await settle(consumer, await receive(consumer), "retry", delay_ms=10, confirm=False)
    assert (await receive(consumer))["failed_attempts"] == 1
    assert (next(verdicts) == 0) == is_old_node


async def test_a_seek_revokes_and_restarts_the_partition(library, observer):
    await fill_stream(library, numbered(5))
    consumer = await library.consumer()
    records = [await receive(consumer) for _ in range(4)]
    await observer.admin.seek(library.topic, SUBSCRIPTION, 1, allow_data_loss=True)
    await next_event(consumer, "revoked")
    with fails("LeaseLost"):
        await settle(consumer, records[0])
    assert numbers([await receive(consumer) for _ in range(4)]) == [1, 2, 3, 4]


async def test_broken_streams_neither_repeat_nor_skip_records(intercepted, interceptor):
    await fill_stream(intercepted, numbered(100))
    events = {"delivery": count(1), "committed": count(1)}

    def break_stream(data):
        kind = ConsumeResponse.FromString(data).WhichOneof("event")
        if kind in events and next(events[kind]) in (2, 5):
            raise Abort(grpc.StatusCode.UNAVAILABLE)
        return data

    interceptor.on_response["Consume"] = break_stream
    consumer = await intercepted.consumer(window_records=8)
    for number in range(100):
        record = await receive(consumer)
        assert record["offset"] == number
        await settle(consumer, record, confirm=number % 3 == 0)
    assert all(next(counter) > 5 for counter in events.values())


class GroupMember:
    """Handles records at once, and tracks the partitions that its library reports."""

    def __init__(self, consumer, handled):
        self.consumer = consumer
        self.partitions = set()
        self._handled = handled

    async def run(self):
        async with background(self._follow_events()):
            await self.consumer.call("run", concurrency=1)
        await self.consumer.call("close")

    async def _follow_events(self):
        while True:
            event = await self.consumer.events.get()
            if event["event"] == "assigned":
                self.partitions.add(event["partition"])
            elif event["event"] == "revoked":
                self.partitions.discard(event["partition"])
            else:
                self._handled.append(decoded(event["record"]))
                await finish(self.consumer, event["record"])


async def test_members_of_all_languages_join_and_leave_without_repeats(libraries, observer):
    partitions, handled, members, sent = 10, [], {}, count()
    await observer.admin.create_topic("events", partitions=partitions)
    config = SubscriptionConfig(revoke_timeout_ms=60_000)
    await observer.admin.create_subscription("events", SUBSCRIPTION, kind="stream", config=config)

    async def produce():
        async with observer.producer("events") as producer:
            while not stop_producing.is_set():
                numbers = [next(sent) for _ in range(partitions)]
                sending = [producer.send(b"%d" % n, partition=n % partitions) for n in numbers]
                await asyncio.gather(*sending)

    async def unbalanced():
        shares = [member.partitions for member in members]
        is_even = max(map(len, shares)) - min(map(len, shares)) <= 1
        is_exact = sorted(one for share in shares for one in share) == list(range(partitions))
        return None if is_even and is_exact else shares

    stop_producing = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        producing = tasks.create_task(produce())
        for library in [*libraries, libraries[0]]:
            member = GroupMember(await library.consumer(topic="events"), handled)
            members[member] = tasks.create_task(member.run())
            await until_none(unbalanced)
        for member in list(members)[:-1]:
            await member.consumer.call("stop")
            await members.pop(member)
            await until_none(unbalanced)
        stop_producing.set()
        await producing
        total = next(sent)

        async def unhandled():
            return total - len(set(numbers(handled)))

        await until_none(unhandled)
        await next(iter(members)).consumer.call("stop")
    for partition in range(partitions):
        found = numbers([record for record in handled if record["partition"] == partition])
        assert found == list(range(partition, total, partitions))


async def test_the_position_stays_before_a_record_that_is_too_large(library, observer):
    await fill_stream(library, [{"value": bytes(100_000)}, *numbered(1)])
    consumer = await library.consumer(max_message_bytes=65_536)
    with fails("InvalidRequest", "RECORD_TOO_LARGE"):
        await receive(consumer)
    assert await poll(consumer, 200) is None
    await consumer.call("close")

    reader = await library.open("reader", max_message_bytes=65_536)
    assert (await reader.call("read", records_max=1))["error"]["reason"] == "RECORD_TOO_LARGE"
    assert (await reader.call("read", records_max=1))["records"][0]["offset"] == 1
    await reader.call("commit", subscription=SUBSCRIPTION)
    assert await position(observer, library.topic) == 0
    assert (await receive(await library.consumer()))["offset"] == 0


async def test_the_position_stays_before_a_batch_that_cannot_be_decoded(intercepted, interceptor):
    def understate_size(data):
        response = ConsumeResponse.FromString(data)
        if response.delivery.batch.codec:
            response.delivery.batch.uncompressed_bytes = 100
        return response.SerializeToString()

    await intercepted.create_topic()
    await intercepted.subscribe("stream")
    await intercepted.produce([{"value": bytes(100_000)}], compression="zstd")
    await intercepted.produce(numbered(1))
    interceptor.on_response["Consume"] = understate_size
    consumer = await intercepted.consumer()
    with fails("Corrupt", "CORRUPT"):
        await receive(consumer)
    assert await poll(consumer, 200) is None
    await consumer.call("close")
    interceptor.reset()
    assert (await receive(await intercepted.consumer()))["offset"] == 0
