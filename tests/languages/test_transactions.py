"""Transactions take effect entirely or not at all, and consumers agree with their outcome.

The tests share the interceptor's node. Those that wait for a timer run all languages at once.
"""

import asyncio

import grpc
import pytest
import pytest_asyncio

from clients.conformance.driver import LibraryError
from quorumq import connect
from quorumq.v1.errors_pb2 import Error
from quorumq.v1.messaging_pb2 import ConsumeRequest
from quorumq.v1.transactions_pb2 import (
    TRANSACTION_END_COMMIT,
    TRANSACTION_STATE_OPEN,
    TransactRequest,
    TransactResponse,
)
from tests.integration.watching import until_none
from tests.languages.interceptor import Abort
from tests.languages.steps import (
    SUBSCRIPTION,
    assert_error,
    background,
    fails,
    finish,
    handled,
    in_parallel,
    numbered,
    numbers,
    receive,
    settle,
    until_drained,
    until_queue_has,
)

LOST = Abort(grpc.StatusCode.UNAVAILABLE)


@pytest_asyncio.fixture(loop_scope="session")
async def observer(interceptor):
    async with connect(interceptor.endpoint) as client:
        yield client


@pytest_asyncio.fixture(loop_scope="session")
async def libraries(library_of, languages, interceptor):
    return [await library_of(language, interceptor.endpoint) for language in languages]


@pytest.fixture
def steps(interceptor):
    """Collects the distinct requests of transactions."""
    seen = []

    def note(data):
        if (request := TransactRequest.FromString(data)) not in seen:
            seen.append(request)

    interceptor.on_request["Transact"] = note
    return seen


def output(library) -> str:
    return f"{library.topic}-out"


async def pipeline(library, kind: str, inputs: int, **options):
    """Creates an input topic with numbered records and an output topic. Returns a consumer."""
    await library.create_topic()
    await library.admin("create_topic", topic=output(library), config={})
    await library.subscribe(kind, **({"retry_delay_ms": 1} if kind == "queue" else {}))
    await library.produce(numbered(inputs))
    return await library.consumer(**options)


async def copy(library, *records, **options):
    """Returns an open transaction that acknowledges the records and sends their values."""
    tx = await library.client.open("transaction", **options)
    await tx.call("send", topic=output(library), records=[{"value": r["value"]} for r in records])
    await tx.call("ack", tokens=[record["token"] for record in records])
    return tx


async def copied(library) -> list[int]:
    return numbers(await library.read_all(topic=output(library)))


async def sending(library, records, *, client=None, **options):
    """Returns an open transaction that has stored the records in the library's topic."""
    tx = await (client or library.client).open("transaction", **options)
    await tx.call("send", topic=library.topic, records=records)
    tx.id = (await tx.call("flush"))["transaction_id"]
    return tx


async def position(observer, topic: str, subscription: str = SUBSCRIPTION) -> int:
    return (await observer.admin.positions(topic, subscription))[0].position


def has_ended(response: bytes) -> bool:
    return TransactResponse.FromString(response).state != TRANSACTION_STATE_OPEN


def aborted(reason: str, *, retriable: bool):
    fields = {"abort_reason": reason, "retriable": retriable, "outcome_known": True}
    return fails("TransactionAborted", "TRANSACTION_ABORTED", **fields)


async def test_one_request_commits_records_messages_acks_and_positions(
    intercepted, observer, steps
):
    library, topic = intercepted, intercepted.topic
    consumer = await pipeline(library, "queue", 3, window_records=2)
    await observer.admin.create_subscription(topic, "audit", kind="stream", start="earliest")
    queue = (await observer.routing.declare_queue(f"{topic}-queue")).queue
    await observer.routing.bind("amq.direct", queue=queue.name, routing_key=topic)
    first, second = await receive(consumer), await receive(consumer)

    tx = await copy(library, first, second)
    await tx.call("publish", exchange="amq.direct", records=numbered(1, subject=topic))
    await tx.call("publish", exchange="", records=numbered(1, first=1, subject=queue.name))
    await tx.call("set_positions", topic=topic, subscription="audit", positions={0: 2})
    with fails("Argument"):
        await tx.call("send", topic=topic, records=numbered(1, dedup_id="refused"))
    await settle(consumer, first, "release", confirm=False)  # It belongs to the transaction.
    await tx.call("commit")

    # On a slow machine, an empty step has announced the transaction before.
    (step,) = [step for step in steps if step.records or step.acks or step.end]
    assert step.end == TRANSACTION_END_COMMIT
    with fails("Closed"):
        await tx.call("send", topic=topic, records=numbered(1))
    assert await copied(library) == [0, 1]
    assert numbers(await library.read_all(topic=queue.topic)) == [0, 1]
    assert await position(observer, topic, "audit") == 2
    await settle(consumer, first, "release")  # The commit is its confirmation.
    third = await receive(consumer)  # The window is free again.
    assert third["offset"] == 2
    await (await copy(library, third)).call("commit")
    await until_drained(observer, topic)


async def test_an_aborted_queue_record_is_delivered_again(intercepted, observer):
    library = intercepted
    consumer = await pipeline(library, "queue", 1)
    async with background(consumer.call("run", concurrency=1)):
        for failed_attempts, end in ((0, "abort"), (0, "fail"), (1, "commit")):
            record = await handled(consumer)
            assert (record["offset"], record["failed_attempts"]) == (0, failed_attempts)
            tx = await copy(library, record)
            await tx.call("flush")
            await finish(consumer, record)  # The handler's acknowledgement has no effect.
            await tx.call(end)
        await until_drained(observer, library.topic)
    assert await copied(library) == [0]


async def test_a_refused_record_or_a_lost_lease_aborts_everything(intercepted, observer):
    library = intercepted
    consumer = await pipeline(library, "queue", 1)
    tx = await copy(library, await receive(consumer))
    await tx.call("send", topic="missing", records=numbered(1))
    with aborted("TOPIC_NOT_FOUND", retriable=False):
        await tx.call("commit")

    record = await receive(consumer)
    assert record["failed_attempts"] == 1
    tx = await copy(library, record)
    await tx.call("flush")
    await until_queue_has(observer, library.topic, leased_records=1)
    (lease,) = await observer.admin.list_leases(library.topic, SUBSCRIPTION)
    await observer.admin.release_leases(library.topic, SUBSCRIPTION, [(0, lease.lease_id)])
    with aborted("LEASE_LOST", retriable=True):
        await tx.call("commit")
    with aborted("LEASE_LOST", retriable=True):  # The consumer knows it by now.
        await (await copy(library, record)).call("commit")

    await (await copy(library, await receive(consumer))).call("commit")
    assert await copied(library) == [0]
    await until_drained(observer, library.topic)


async def test_a_stream_is_rewound_after_an_abort_and_committed_in_order(libraries, observer):
    async def scenario(library):
        consumer = await pipeline(library, "stream", 4, window_records=4)
        old = [await receive(consumer) for _ in range(3)]
        await settle(consumer, old[2], confirm=False)
        await (await copy(library, old[0])).call("fail")
        with aborted("LEASE_LOST", retriable=True):
            await (await copy(library, old[1])).call("commit")

        again = [await receive(consumer) for _ in range(4)]
        assert numbers(again) == [0, 1, 2, 3]
        assert [record["failed_attempts"] for record in again] == [1, 0, 0, 0]
        later = await copy(library, *again[2:])
        async with background(later.call("commit")) as committing:
            await (await copy(library, again[0])).call("commit")
            assert await position(observer, library.topic) == 1
            assert not committing.done()
            await settle(consumer, again[1], confirm=False)
            await committing
        assert await copied(library) == [0, 2, 3]
        assert await position(observer, library.topic) == 4
        await library.produce(numbered(4, first=4))  # They need the whole window.
        assert numbers([await receive(consumer) for _ in range(4)]) == [4, 5, 6, 7]

    await in_parallel(libraries, scenario)


async def test_an_idle_transaction_is_listed_and_times_out(libraries):
    async def scenario(library):
        consumer = await pipeline(library, "queue", 1)
        record, request = await receive(consumer), {"transactional_id": library.topic}
        tx = await copy(library, record, transaction_timeout_ms=1_000, **request)

        async def not_aborted():
            described = await library.client.call("admin.describe_transaction", request=request)
            info = described["transaction"]
            return None if info["state"] == "TRANSACTION_STATE_ABORTED" else info

        await until_none(not_aborted)
        with aborted("TRANSACTION_TIMED_OUT", retriable=True):
            await tx.call("commit")
        record = await receive(consumer)
        assert record["failed_attempts"] == 1
        await (await copy(library, record, **request)).call("commit")
        assert await copied(library) == [0]

    await in_parallel(libraries, scenario)


async def test_a_retried_stream_record_does_not_block_a_lone_worker(libraries):
    async def scenario(library):
        consumer = await pipeline(library, "stream", 3)
        first, second = await receive(consumer), await receive(consumer)
        await settle(consumer, first, "retry", delay_ms=50, confirm=False)
        with aborted("LEASE_LOST", retriable=True):
            await (await copy(library, second)).call("commit")
        await (await copy(library, await receive(consumer))).call("commit")
        # Now that the partition is used in transactions, a retry keeps the order.
        await settle(consumer, await receive(consumer), "retry", delay_ms=100, confirm=False)
        for _ in range(2):
            await (await copy(library, await receive(consumer))).call("commit")
        assert await copied(library) == [0, 1, 2]

    await in_parallel(libraries, scenario)


async def test_leases_are_extended_until_the_commit(libraries, interceptor):
    extended = set()

    def note_extensions(data):
        request = ConsumeRequest.FromString(data)
        extended.update(one.extend.lease_ms for one in request.settle.settlements)

    async def scenario(library):
        lease_ms = 2_000 + libraries.index(library)  # This tells the languages apart.
        consumer = await pipeline(library, "queue", 1, lease_ms=lease_ms)
        tx = await copy(library, await receive(consumer))
        extended.discard(lease_ms)

        async def not_extended():
            return lease_ms not in extended

        await until_none(not_extended)
        await tx.call("abort")

    interceptor.on_request["Consume"] = note_extensions
    await in_parallel(libraries, scenario)


async def test_a_newer_producer_an_operator_and_closing_abort_a_transaction(intercepted):
    library, named = intercepted, {"transactional_id": intercepted.topic}
    await library.create_topic()
    old_client = library.client
    old = await sending(library, numbered(1), **named)
    new_client = await library.connect()
    new = await sending(library, numbered(1, first=1), **named)
    with aborted("PRODUCER_FENCED", retriable=False):
        await old.call("commit")
    with aborted("PRODUCER_FENCED", retriable=False):
        await old_client.open("transaction", **named)

    async with background(sending(library, numbered(1, first=2), **named)) as waiting:
        listed = await new_client.call("admin.list_transactions", request={"prefix": library.topic})
        assert [info["transactionId"] for info in listed["transactions"]] == [new.id]
        await new.call("commit")
        following = await waiting
    await new_client.call("admin.abort_transaction", request={"transaction_id": following.id})
    with fails("TransactionAborted", abort_reason="UNSPECIFIED", outcome_known=True):
        await following.call("commit")

    await sending(library, numbered(1, first=3), client=old_client)
    await old_client.call("close")
    await library.produce(numbered(1, first=4))
    reader = await library.open("reader")
    async with asyncio.timeout(30):  # The open transaction would hold it up for a minute.
        assert (await reader.call("read", records_max=2))["records"][1]["offset"] == 4


async def test_a_commit_whose_answer_is_lost_takes_effect_once(intercepted, interceptor, observer):
    library, answers = intercepted, []

    def lose_two_answers(data):
        if has_ended(data):
            answers.append(data)
            if len(answers) <= 2:
                raise LOST
        return data

    consumer = await pipeline(library, "queue", 1)
    interceptor.on_response["Transact"] = lose_two_answers
    await (await copy(library, await receive(consumer))).call("commit")
    assert len(answers) >= 3
    assert await copied(library) == [0]
    await until_drained(observer, library.topic)


async def test_a_commit_that_is_refused_after_a_lost_answer_is_not_aborted(
    intercepted, interceptor
):
    library, denied = intercepted, Error(reason="REASON_PERMISSION_DENIED", outcome_known=True)

    def deny_commits(data):
        if TransactRequest.FromString(data).end == TRANSACTION_END_COMMIT:
            raise Abort(grpc.StatusCode.PERMISSION_DENIED, denied)

    def lose_the_answer(_):
        interceptor.on_response.clear()
        interceptor.on_request["Transact"] = deny_commits
        raise LOST

    await library.create_topic()
    tx = await sending(library, numbered(1))
    interceptor.on_response["Transact"] = lose_the_answer
    await tx.call("commit")
    assert numbers(await library.read_all()) == [0]


async def test_a_commit_that_precedes_its_fencing_is_not_aborted(
    intercepted, interceptor, observer
):
    library, is_lost = intercepted, asyncio.Event()

    def refuse(_):
        raise LOST

    def lose_the_answer(_):
        interceptor.on_request["Transact"] = refuse
        is_lost.set()
        raise LOST

    await library.create_topic()
    tx = await sending(library, numbered(1), transactional_id=library.topic)
    interceptor.on_response["Transact"] = lose_the_answer
    async with background(tx.call("commit")) as committing:
        await is_lost.wait()
        async with observer.transaction(library.topic):
            interceptor.reset()
        await committing
    assert numbers(await library.read_all()) == [0]


async def test_a_consumer_learns_an_unknown_outcome_later(library_of, languages, interceptor):
    both = [await library_of(language, interceptor.endpoint) for language in 2 * languages]
    undelivered = {output(library) for library in both[len(languages) :]}

    def lose_some_commits(data):
        if any(entry.topic in undelivered for entry in TransactRequest.FromString(data).records):
            raise LOST

    def lose_outcomes(data):
        if has_ended(data):
            raise LOST
        return data

    async def commit(library):
        consumers[library] = await pipeline(library, "stream", 2, window_records=1)
        error = {"abort_reason": "TIMEOUT"}
        while "abort_reason" in error:  # On a slow machine, the time can end before the commit.
            tx = await copy(library, await receive(consumers[library]), commit_timeout_ms=1_000)
            with pytest.raises(LibraryError) as caught:
                await tx.call("commit")
            error = caught.value.fields
        assert_error(error, "OutcomeUnknown", "OUTCOME_UNKNOWN", outcome_known=False)

    async def resume(library):
        offset = (await receive(consumers[library]))["offset"]
        assert await copied(library) == list(range(offset))
        assert offset == 0 or output(library) not in undelivered

    consumers = {}
    interceptor.on_request["Transact"] = lose_some_commits
    interceptor.on_response["Transact"] = lose_outcomes
    await in_parallel(both, commit)
    interceptor.reset()
    await in_parallel(both, resume)


async def test_a_large_transaction_is_sent_in_steps(intercepted, observer, steps):
    library = intercepted
    await library.create_topic(2, record_bytes_max=1 << 16, batch_bytes_max=1 << 17)
    # Records with and without a partition alternate in runs, and must keep their order.
    records = [
        {"value": b"%d" % number + b" " * 20_000, **({"partition": 0} if number % 20 < 5 else {})}
        for number in range(120)
    ]
    tx = await sending(library, records)
    assert await library.read_all() == []
    await tx.call("commit")
    assert [step.step for step in steps] == list(range(len(steps)))
    assert sum(bool(step.records) for step in steps) == 3

    stored = [record async for record in observer.reader(library.topic, follow=False)]
    by_partition = [[int(r.value) for r in stored if r.partition == at] for at in (0, 1)]
    assert all(values == sorted(values) for values in by_partition)
    assert sorted(by_partition[0] + by_partition[1]) == list(range(120))
    assert all(number % 20 >= 5 for number in by_partition[1])


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_each_record_is_copied_once_while_a_node_fails(library_of, languages, cluster):
    count, halfway, killed = 40, asyncio.Event(), asyncio.Event()

    async def scenario(library):
        kind = "queue" if both.index(library) < len(languages) else "stream"
        consumer, done = await pipeline(library, kind, count), 0
        while done < count:
            tx = await copy(library, await receive(consumer))
            try:
                await tx.call("commit")
                done += 1
            except LibraryError as error:
                assert_error(error.fields, "TransactionAborted", retriable=True)
            if done == count // 2:
                halfway.set()
            elif done == count - 1:
                await killed.wait()
        values = await copied(library)
        assert (sorted(values) if kind == "queue" else values) == list(range(count))

    both = [await library_of(language, cluster.servers) for language in 2 * languages]
    async with background(in_parallel(both, scenario)) as copying:
        await halfway.wait()
        cluster.kill(1)
        killed.set()
        await copying
