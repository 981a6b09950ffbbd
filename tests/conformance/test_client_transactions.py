"""Runs the Python client's transactions against the broker in memory and against a node."""

from __future__ import annotations

import asyncio
import functools
from contextlib import suppress
from random import Random

import grpc
import pytest

from quorumq import RecordOptions, TransactionState, errors, methods
from quorumq.channel import CallFailed
from tests.conformance.delivery_backends import in_memory, with_backend

_RUNNERS = [
    pytest.param(in_memory, id="memory"),
    pytest.param(functools.partial(with_backend.run, nodes=1), id="node", marks=pytest.mark.longer),
]


def scenario(function):
    """Gives the function a client with the topics `in` and `out`, and optionally `connect`."""

    async def play(backend):
        async with await backend.connect() as client:
            await client.admin.create_topic("in")
            await client.admin.create_topic("out", partitions=2)
            await client.admin.create_subscription("in", "queue", kind="queue", retry_delay_ms=500)
            await client.admin.create_subscription("in", "stream", kind="stream")
            await function(*(client, backend.connect)[: function.__code__.co_argcount])

    @pytest.mark.parametrize("run", _RUNNERS)
    def test(run):
        run(play)

    return test


async def fill(client, count):
    async with client.producer("in") as producer:
        for number in range(count):
            producer.send(b"%d" % number, key=b"%d" % (number % 3))


async def read(client, topic="out"):
    async with client.reader(topic, follow=False) as reader:
        return [record async for record in reader]


async def values(client, topic="out"):
    return [record.value for record in await read(client, topic)]


async def position(client):
    return (await client.admin.positions("in", "stream"))[0].position


async def unsettled(client):
    (partition,) = (await client.admin.describe_subscription("in", "queue")).partitions
    return partition.backlog_records + partition.leased_records


class LossyNetwork:
    """Loses the "requests" or the "replies" of a client's transactions while `loses` names them."""

    def __init__(self, client, loses):
        self.loses = loses
        self.calls = 0
        channel = client.connection.pick().channel
        self._unary, channel.unary = channel.unary, self._call

    async def _call(self, method, request, *, timeout_s):
        self.calls += method is methods.TRANSACT
        if method is not methods.TRANSACT or not self.loses:
            return await self._unary(method, request, timeout_s=timeout_s)
        if self.loses == "replies":
            await self._unary(method, request, timeout_s=timeout_s)
        await asyncio.sleep(min(timeout_s, 5))
        raise CallFailed(grpc.StatusCode.UNAVAILABLE, "connection reset")


async def copy(client, record, **options):
    async with client.transaction(**options) as tx:
        tx.ack(record)
        tx.send("out", b"%d" % record.offset, partition=0)


async def aborted(awaitable):
    with pytest.raises(errors.TransactionAborted) as raised:
        await awaitable
    assert raised.value.outcome_known
    return raised.value


@scenario
async def test_records_appear_together_at_the_commit(client):
    plain = await client.send("out", b"plain", key=b"k")
    async with client.transaction() as tx:
        tx.send("out", b"first", key=bytearray(b"k"), headers={"n": 1}, timestamp_ms=7)
        tx.send("out", b"second", partition=plain.partition)
        tx.send("out", None, key=b"k", options=RecordOptions(subject="gone"))
        tx.send("in", b"other")
        await tx.flush()
        assert (await values(client), await values(client, "in")) == ([b"plain"], [])
    _, first, second, third = await read(client)
    assert (first.key, first.header_map, first.timestamp_ms) == (b"k", {"n": 1}, 7)
    assert (second.value, third.value, third.subject) == (b"second", None, "gone")
    assert await values(client, "in") == [b"other"]
    await tx.commit()
    with pytest.raises(errors.Closed):
        tx.send("out", b"late")
    with pytest.raises(errors.Closed):
        await tx.abort()


@scenario
async def test_an_exception_a_cancellation_and_closing_the_client_abort(client, connect):
    async def begin(client):
        tx = await client.transaction().start()
        tx.send("in", b"never")
        await tx.flush()
        return tx

    with pytest.raises(ZeroDivisionError):
        async with await begin(client):
            raise ZeroDivisionError
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5), await begin(client):
            await asyncio.sleep(10)
    async with await begin(client) as tx:
        await tx.abort()
    await aborted(tx.commit())
    async with await connect() as other:
        tx = await begin(other)
    assert (await aborted(tx.commit())).abort_reason == "CLOSED"
    await client.send("in", b"after")
    assert await values(client, "in") == [b"after"]
    assert not (await client.admin.list_transactions()).transactions


@scenario
async def test_a_large_transaction_fits_the_limits_of_steps_and_topics(client):
    await client.admin.create_topic("small", record_bytes_max=2_000, batch_bytes_max=2_000)
    large = [bytes([number]) * 400_000 for number in range(4)]
    many = [b"%d" % number for number in range(10_500)]
    async with client.transaction() as tx:
        for topic, some in (("in", large), ("small", many)):
            for value in some:
                tx.send(topic, value, key=b"k")
    assert (await values(client, "in"), await values(client, "small")) == (large, many)


@scenario
async def test_a_refused_record_aborts_everything(client):
    for topic, value, partition, reason in (
        ("missing", b"x", None, "TOPIC_NOT_FOUND"),
        ("in", b"x", 5, "PARTITION_NOT_FOUND"),
        ("in", bytes(1_100_000), None, "RECORD_TOO_LARGE"),
    ):
        tx = await client.transaction().start()
        tx.send("out", b"never")
        tx.send(topic, value, partition=partition)
        error = await aborted(tx.commit())
        assert (error.abort_reason, error.retriable) == (reason, False)
    assert await values(client) == []


@scenario
async def test_wrong_arguments_are_refused_at_once(client):
    for options in ({"timeout_ms": 10}, {"commit_timeout_ms": 400_000}):
        with pytest.raises(ValueError, match=next(iter(options))):
            client.transaction(**options)
    with pytest.raises(errors.Closed, match="not started"):
        client.transaction().send("out", b"x")
    async with client.transaction() as tx:
        for name, call in {
            "value": lambda: tx.send("out", object()),
            "topic": lambda: tx.send(None, b"x"),
            "partition": lambda: tx.send("out", b"x", partition="0"),
            "routing_key": lambda: tx.publish("", b"x", routing_key=5),
            "record": lambda: tx.ack([]),
            "positions": lambda: tx.set_positions("in", "stream", [1]),
        }.items():
            with pytest.raises(TypeError, match=name):
                call()
        with pytest.raises(errors.RecordTooLarge):
            tx.send("out", bytes(18 << 20))
        tx.send("out", b"valid")
    assert await values(client) == [b"valid"]


@scenario
async def test_a_handler_settles_its_record_only_through_the_transaction(client):
    await fill(client, 1)
    seen = []

    async def handle(record):
        seen.append((record.delivery_count, record.failed_attempts))
        with suppress(KeyError):  # The handler returns, which would acknowledge the record.
            async with client.transaction() as tx:
                tx.ack(record)
                tx.send("out", record.value)
                if len(seen) == 1:
                    raise KeyError
                if len(seen) == 2:
                    return await tx.abort()
                await asyncio.sleep(5)  # The lease is extended meanwhile.
            await record.settled()
            consumer.stop()

    async with client.consumer("in", "queue", lease_ms=1_000) as consumer:
        await consumer.run(handle)
    assert seen == [(1, 0), (2, 1), (3, 1)]
    assert (await values(client), await unsettled(client)) == ([b"0"], 0)


@scenario
async def test_the_window_grows_for_a_transaction_and_is_freed_by_it(client):
    await fill(client, 60)
    for window_records, size in ((None, 10), (5, 5)):
        async with client.consumer("in", "queue", window_records=window_records) as consumer:
            for _ in range(30 // size):
                async with client.transaction() as tx:
                    for _ in range(size):
                        tx.ack(await anext(consumer))
    assert await unsettled(client) == 0


@scenario
async def test_a_lost_lease_aborts_and_the_other_records_come_again(client):
    await fill(client, 2)
    (short,) = await client.pull("in", "queue", lease_ms=1_000)
    (long,) = await client.pull("in", "queue", lease_ms=600_000)
    await asyncio.sleep(3)
    tx = await client.transaction().start()
    tx.ack(short, long.receipt)
    tx.send("out", b"never")
    error = await aborted(tx.commit())
    assert (error.abort_reason, error.retriable) == ("LEASE_LOST", True)
    await asyncio.sleep(3)
    again = await client.pull("in", "queue", 10)
    assert [one.record.value for one in again] == [b"0", b"1"]
    async with client.transaction() as tx:
        tx.ack(*again)
    assert (await values(client), await unsettled(client)) == ([], 0)


@scenario
async def test_a_record_belongs_to_one_transaction(client):
    await fill(client, 1)
    async with client.consumer("in", "queue") as consumer:
        record = await anext(consumer)
        async with client.transaction() as first:
            first.ack(record, record)
            second = await client.transaction().start()
            second.ack(record)
            second.send("out", b"twice")
            assert (await aborted(second.commit())).abort_reason == "LEASE_LOST"
            record.dead_letter()
            first.send("out", b"once")
    assert (await values(client), await unsettled(client)) == ([b"once"], 0)


@scenario
async def test_an_abort_rewinds_a_stream(client):
    await fill(client, 6)
    async with client.consumer("in", "stream") as consumer:
        records = [await anext(consumer) for _ in range(4)]
        records[0].ack()
        async with client.transaction() as tx:
            tx.ack(records[1])
            records[2].ack()
            await consumer.flush()
            assert await position(client) == 1
            await tx.abort()
        stale = await client.transaction().start()
        stale.ack(records[3])
        await aborted(stale.commit())
        await fill(client, 1)
        again = [await anext(consumer) for _ in range(6)]
        assert [one.offset for one in again] == [1, 2, 3, 4, 5, 6]
        assert (again[0].delivery_count, await position(client)) == (2, 1)
        async with client.transaction() as tx:
            tx.ack(*again)
        await again[-1].settled()
        assert await position(client) == 7


@scenario
async def test_stream_handlers_that_fail_process_each_record_once_and_in_order(client):
    random = Random(1)

    async def handle(record):
        await asyncio.sleep(random.uniform(0, 0.05))
        if record.failed_attempts == 0 and record.offset % 20 in (0, 7):
            raise KeyError("before the transaction")
        async with client.transaction() as tx:
            tx.ack(record)
            tx.send("out", b"%d" % record.offset, partition=0)
            if record.failed_attempts < 2 and record.offset % 20 == 12:
                raise KeyError("within the transaction")
        if record.offset % 20 == 19:
            consumer.stop()

    for concurrency, per_key in ((1, True), (4, True), (4, False)):
        await fill(client, 20)
        async with asyncio.timeout(30), client.consumer("in", "stream") as consumer:
            await consumer.run(
                handle, concurrency=concurrency, per_key=per_key, on_error=lambda *_: None
            )
    assert await values(client) == [b"%d" % number for number in range(60)]


@scenario
async def test_a_commit_never_skips_a_record_of_a_stream(client):
    await fill(client, 2)
    async with client.consumer("in", "stream") as consumer:
        _, second = await anext(consumer), await anext(consumer)
        tx = await client.transaction(timeout_ms=3_000).start()
        tx.ack(second)
        assert "record 0:0 of in" in (await aborted(tx.commit())).message
        assert ((await anext(consumer)).offset, await position(client)) == (0, 0)


@scenario
async def test_a_consumer_follows_a_position_that_was_stored_behind_its_back(client):
    await fill(client, 5)
    async with client.consumer("in", "stream") as consumer:
        first = await anext(consumer)
        await client.admin.commit("in", "stream", {0: 3})
        tx = await client.transaction().start()
        tx.ack(first)
        assert (await aborted(tx.commit())).abort_reason == "STALE_GENERATION"
        await asyncio.sleep(1)
        assert (await anext(consumer)).offset == 3


@scenario
async def test_a_reader_commits_its_positions(client):
    await fill(client, 3)
    async with client.reader("in") as reader, client.transaction() as tx:
        await reader.getmany(2)
        tx.set_positions("in", "stream", reader.positions, metadata="two")
        await tx.flush()
        assert await position(client) == 0
    stored = (await client.admin.positions("in", "stream"))[0]
    assert (stored.position, stored.metadata) == (2, "two")


@scenario
async def test_a_newer_producer_fences_an_older_one_for_good(client, connect):
    async def send(client, value):
        async with client.transaction("billing") as tx:
            tx.send("in", value)

    await asyncio.gather(send(client, b"1"), send(client, b"2"))
    old = await client.transaction("billing").start()
    old.send("in", b"never")
    await old.flush()
    async with await connect() as newer:
        await send(newer, b"3")
        for attempt in (old.commit(), send(client, b"never")):
            error = await aborted(attempt)
            assert (error.abort_reason, error.retriable) == ("PRODUCER_FENCED", False)
        await send(newer, b"4")
    assert await values(client, "in") == [b"1", b"2", b"3", b"4"]


@scenario
async def test_an_idle_transaction_is_listed_and_times_out(client):
    for name in (None, "billing"):
        tx = await client.transaction(name, timeout_ms=5_000).start()
        tx.send("in", b"never")
        await asyncio.sleep(3)
        (listed,) = (await client.admin.list_transactions()).transactions
        assert (listed.transaction_id, listed.state) == (tx.id, TransactionState.OPEN)
        await asyncio.sleep(10)
        error = await aborted(tx.commit())
        assert (error.abort_reason, error.retriable) == ("TRANSACTION_TIMED_OUT", True)
        async with client.transaction(name) as tx:
            tx.send("in", b"next")
    assert await values(client, "in") == [b"next", b"next"]


@scenario
async def test_an_operator_aborts_a_transaction(client):
    admin = client.admin
    tx = await client.transaction("billing").start()
    tx.send("in", b"never")
    await tx.flush()
    assert (await admin.describe_transaction(tx.id)).transactional_id == "billing"
    assert not (await admin.list_transactions(older_than_ms=30_000)).transactions
    await admin.abort_transaction(tx.id)
    assert (await aborted(tx.commit())).abort_reason == "UNSPECIFIED"
    async with client.transaction("billing") as tx:
        tx.send("in", b"next")
    with pytest.raises(errors.FailedPrecondition):
        await admin.abort_transaction(transactional_id="billing")
    with pytest.raises(errors.NotFound):
        await admin.describe_transaction(transactional_id="other")
    assert len((await admin.list_transactions(prefix="bill", include_idle=True)).transactions) == 1
    assert await values(client, "in") == [b"next"]


@scenario
async def test_a_short_transaction_is_one_call_that_can_be_repeated(client):
    await fill(client, 2)
    network = LossyNetwork(client, "")
    first, second = await client.pull("in", "queue", 2)
    async with client.transaction() as tx:
        tx.ack(first)
        tx.send("out", b"1", partition=0)
    assert network.calls == 1
    network.loses = "replies"
    asyncio.get_running_loop().call_later(8, setattr, network, "loses", "")
    async with client.transaction() as tx:
        tx.ack(second)
        tx.send("out", b"2", partition=0)
    assert network.calls > 2
    assert (await values(client), await unsettled(client)) == ([b"1", b"2"], 0)


@scenario
async def test_a_consumer_keeps_its_records_until_an_unknown_outcome_is_known(client):
    network = LossyNetwork(client, "")
    await fill(client, 2)
    for subscription in ("queue", "stream"):
        async with client.consumer("in", subscription, window_records=1) as consumer:
            for network.loses in ("replies", "requests"):
                with pytest.raises(errors.TransactionOutcomeUnknown):
                    await copy(client, await anext(consumer), commit_timeout_ms=2_000)
                await asyncio.sleep(10)
                network.loses = ""
                await asyncio.sleep(10)
                again = await anext(consumer)
                assert again.offset == 1
                again.release()
            await copy(client, await anext(consumer))
    assert await values(client) == [b"0", b"1", b"0", b"1"]


@scenario
async def test_a_stream_continues_at_the_stored_position_if_the_outcome_stays_unknown(client):
    await fill(client, 1)
    async with client.consumer("in", "stream") as consumer:
        record = await anext(consumer)
        network = LossyNetwork(client, "replies")
        with pytest.raises(errors.TransactionOutcomeUnknown):
            await copy(client, record)
        await asyncio.sleep(185)
        network.loses = ""
        await fill(client, 1)
        await copy(client, await anext(consumer))
    assert await values(client) == [b"0", b"1"]


@scenario
async def test_a_commit_that_was_sent_outlives_its_caller(client):
    await fill(client, 1)
    async with client.consumer("in", "queue") as consumer:
        record = await anext(consumer)
        network = LossyNetwork(client, "requests")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(2), record.process():
                await copy(client, record)
        network.loses = ""
        await record.settled()
    assert (await values(client), await unsettled(client)) == ([b"0"], 0)


@scenario
async def test_a_failure_before_the_commit_is_a_known_abort(client):
    LossyNetwork(client, "replies")
    tx = await client.transaction(commit_timeout_ms=2_000).start()
    tx.send("out", b"never")
    assert (await aborted(tx.flush())).retriable
    await aborted(tx.commit())
    assert await values(client) == []


@scenario
async def test_a_forgotten_transaction_lets_go_of_its_records_and_its_id(client):
    await fill(client, 1)
    for subscription in ("queue", "stream"):
        async with client.consumer("in", subscription) as consumer:
            forgotten = await client.transaction("billing", timeout_ms=2_000).start()
            forgotten.ack(await anext(consumer))
            again = await anext(consumer)
            await copy(client, again, transactional_id="billing")
            assert again.failed_attempts == 1
    assert await values(client) == [b"0", b"0"]
