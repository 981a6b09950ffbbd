"""The client for threads: the same calls, waited for, and settled from anywhere."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import queue
import signal
import sys
import threading
import time
from collections.abc import Coroutine, Iterator
from datetime import timedelta
from typing import Any

import pytest

import quorumq
from quorumq import errors, loop_thread
from quorumq.blocking import (
    BlockingAdmin,
    BlockingClient,
    BlockingConsumer,
    BlockingMirrors,
    BlockingMqtt,
    BlockingPolicies,
    BlockingProducer,
    BlockingReader,
    BlockingRouting,
    BlockingTransaction,
)
from quorumq.loop_thread import LoopThread
from quorumq.testing import MemoryBroker

# To iterate fetches many records.
DONE_BY_OTHERS = [(BlockingReader, "batches")]


@pytest.fixture
def client() -> Iterator[BlockingClient]:
    thread = LoopThread()

    async def begin() -> tuple[MemoryBroker, quorumq.Client]:
        broker = MemoryBroker()
        return broker, await broker.connect()

    broker, there = thread.run(begin())
    with BlockingClient(there, thread) as client:
        client.admin.create_topic("t", partitions=2)
        client.admin.create_subscription("t", "q", kind="queue", retry_delay_ms=0)
        yield client
        if not thread.is_closed:
            thread.run(broker.close())


def produce(client: BlockingClient, count: int) -> None:
    with client.producer("t") as producer:
        for number in range(count):
            producer.send(b"%d" % number, key=b"%d" % (number % 7))


def test_start_returns_the_blocking_object(client):
    for one in (client.producer("t"), client.reader("t"), client.consumer("t", "q")):
        assert one.start() is one
        one.close()  # After the fixture has closed the broker, this would wait for a timeout.


def test_the_longest_retry_delay_can_be_a_timedelta(client):
    longest = timedelta(seconds=5)
    created = client.admin.create_subscription("t", "r", kind="queue", retry_delay_ms_max=longest)
    assert created.config.retry_delay_ms_max == 5_000


def test_watching_the_status_ends_with_the_client(client):
    with client.consumer("t", "q"):
        statuses = client.watch_status()
        assert [one.ready for one in next(statuses).consumers] == [True]
    client.close()
    assert [status.error.reason for status in statuses] == ["CLOSED"]
    assert client.status().error.reason == "CLOSED"


def test_every_call_is_there() -> None:
    for kind, there in (
        (BlockingClient, quorumq.Client),
        (BlockingAdmin, quorumq.Admin),
        (BlockingRouting, quorumq.Routing),
        (BlockingMirrors, quorumq.Mirrors),
        (BlockingMqtt, quorumq.Mqtt),
        (BlockingPolicies, quorumq.Policies),
        (BlockingProducer, quorumq.Producer),
        (BlockingReader, quorumq.Reader),
        (BlockingConsumer, quorumq.Consumer),
        (BlockingTransaction, quorumq.Transaction),
    ):
        for name, call in vars(there).items():
            is_call = inspect.isfunction(call) or isinstance(call, property)
            if is_call and not name.startswith("_") and (kind, name) not in DONE_BY_OTHERS:
                assert hasattr(kind, name), f"{kind.__name__}.{name}"


def test_the_broker_in_memory_refuses_mirrors(client: BlockingClient) -> None:
    with pytest.raises(errors.FeatureNotEnabled):
        client.mirrors.list_mirrors()


def test_records_are_read_from_where_the_last_one_was(client: BlockingClient) -> None:
    produce(client, 100)
    with client.reader("t", partitions=[0], follow=False) as reader:
        records = iter(reader)
        assert [next(records).offset for _ in range(10)] == list(range(10))
        assert reader.positions == {0: 10}
        rest = [record.offset for record in records]
        assert rest == list(range(10, 10 + len(rest)))
        assert reader.positions == {0: 10 + len(rest)}


def test_errors_come_through(client: BlockingClient) -> None:
    with pytest.raises(errors.TopicNotFound), client.producer("nothing"):
        pass
    with client.producer("t") as producer, pytest.raises(errors.RecordTooLarge):
        producer.send(b"x" * (2 << 20))


def test_threads_that_use_a_client_end_when_it_is_closed(
    client: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever they wait for, also what is asked of the loop in its last moment."""
    monkeypatch.setattr(loop_thread, "_END_S", 0.01)
    ended: list[errors.Closed] = []

    def wait(coroutine: Coroutine[Any, Any, object]) -> None:
        with pytest.raises(errors.Closed) as raised:
            client._thread.run(coroutine)
        ended.append(raised.value)

    threads = [
        threading.Thread(target=wait, args=(asyncio.sleep(delay),), daemon=True)
        for delay in range(1_000, 1_003)
    ]
    for thread in threads:
        thread.start()
    time.sleep(0.05)
    client.close()
    for thread in threads:
        thread.join(5)
    assert len(ended) == 3


def test_a_closed_client_says_so(client: BlockingClient) -> None:
    with client.producer("t") as producer, client.consumer("t", "q") as consumer:
        sent = producer.send(b"x")
        (record,) = consumer.getmany()
        client.close()
        assert sent.result().offset == 0
        record.ack()  # too late: others get it
        consumer.stop()
        for call in (client.admin.metadata, lambda: producer.send(b"y"), consumer.getmany):
            with pytest.raises(errors.Closed):
                call()
    client.close()


@pytest.mark.longer
def test_many_threads_share_a_consumer(client: BlockingClient) -> None:
    produce(client, 3_000)
    done: list[tuple[int, int]] = []
    with client.consumer("t", "q", window_records=100) as consumer:

        def work() -> None:
            for record in consumer:
                if record.offset % 50 == 3 and not record.failed_attempts:
                    record.retry()
                    continue
                record.ack()
                done.append((record.partition, record.offset))
                if len(done) == 3_000:
                    consumer.stop()

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        consumer.flush()
    assert len(set(done)) == len(done) == 3_000
    with client.consumer("t", "q") as late:
        assert late.getmany(timeout_ms=100) == []


def test_iterating_ends_at_once_after_stop_and_others_get_the_rest(client: BlockingClient) -> None:
    produce(client, 100)
    with client.consumer("t", "q") as consumer, client.consumer("t", "q") as other:
        for record in consumer:
            record.ack()
            assert not consumer.stopped
            consumer.stop()
        others: list[quorumq.ConsumedRecord] = []
        while records := other.getmany(timeout_ms=500):
            others += records
        assert [record.failed_attempts for record in others] == [0] * 99


def test_a_plain_function_handles_records_in_threads(client: BlockingClient) -> None:
    produce(client, 200)
    names: dict[str, None] = {}
    done: list[bytes | None] = []
    together = threading.Barrier(2)

    def handle(record: quorumq.ConsumedRecord) -> None:
        if (name := threading.current_thread().name) not in names:
            names[name] = None
            together.wait(30)  # two at a time, or never
        done.append(record.value)
        if len(done) >= 200:
            consumer.stop()

    with client.consumer("t", "q") as consumer:
        consumer.run(handle, concurrency=2)
    assert sorted(done, key=lambda value: int(value or b"")) == [b"%d" % n for n in range(200)]
    assert len(names) == 2


def test_a_stream_gives_a_record_again_when_its_function_fails(client: BlockingClient) -> None:
    client.admin.create_subscription("t", "s", kind="stream", start="earliest")
    produce(client, 10)
    done: list[bytes | None] = []
    failures: list[str] = []

    def handle(record: quorumq.ConsumedRecord) -> None:
        if record.value == b"3" and not record.failed_attempts:
            raise ValueError("once")
        done.append(record.value)
        if len(done) == 10:
            consumer.stop()

    with client.consumer("t", "s") as consumer:
        consumer.run(handle, on_error=lambda _, error: failures.append(repr(error)))
    assert sorted(done, key=lambda value: int(value or b"")) == [b"%d" % n for n in range(10)]
    assert failures == ["ValueError('once')"]


def test_a_listener_that_uses_the_client_is_told_that_it_can_not(client: BlockingClient) -> None:
    client.admin.create_subscription("t", "s", kind="stream")

    def load(_partition: int) -> None:
        client.admin.positions("t", "s")

    consumer = client.consumer("t", "s", on_assigned=load)
    with consumer, pytest.raises(errors.InternalError, match="on_assigned"):
        consumer.getmany(timeout_ms=10_000)


def test_sys_exit_in_a_function_ends_run_and_gives_its_record_back(client: BlockingClient) -> None:
    produce(client, 1)
    with client.consumer("t", "q") as consumer, pytest.raises(SystemExit, match="no printer"):
        consumer.run(lambda _: sys.exit("no printer"))
    with client.consumer("t", "q") as other:
        assert [record.failed_attempts for record in other.getmany()] == [0]


def test_a_stray_stop_iteration_is_a_failure_like_any_other(client: BlockingClient) -> None:
    produce(client, 1)

    def handle(record: quorumq.ConsumedRecord) -> None:
        if record.failed_attempts:
            consumer.stop()
        else:
            next(iter(()))

    failures: list[str] = []
    with client.consumer("t", "q") as consumer:
        consumer.run(handle, on_error=lambda _, error: failures.append(repr(error)))
    assert len(failures) == 1
    assert "StopIteration" in failures[0]


def test_who_is_told_of_an_error_can_use_the_client(client: BlockingClient) -> None:
    produce(client, 1)
    client.admin.create_topic("errors")

    def report(_: quorumq.ConsumedRecord | None, error: Exception) -> None:
        client.send("errors", repr(error).encode())
        consumer.stop()
        raise LookupError("and nobody to call")

    with client.consumer("t", "q") as consumer, pytest.raises(LookupError, match="nobody"):
        consumer.run(lambda _: 1 // 0, on_error=report)
    (told,) = client.reader("errors", follow=False)
    assert b"ZeroDivisionError" in (told.value or b"")


@pytest.fixture
def heeds_interrupts() -> Iterator[None]:
    """Tests run in the background inherit that Ctrl-C is ignored."""
    inherited = signal.signal(signal.SIGINT, signal.default_int_handler)
    waking = signal.signal(signal.SIGUSR1, lambda *_: None)
    yield
    signal.signal(signal.SIGUSR1, waking)
    signal.signal(signal.SIGINT, inherited)


@pytest.mark.usefixtures("heeds_interrupts")
def test_ctrl_c_lets_those_end_that_are_at_it(client: BlockingClient) -> None:
    """A thread can not be cancelled: what it does must not be given to somebody else."""
    produce(client, 10)
    done: list[bytes | None] = []

    def handle(record: quorumq.ConsumedRecord) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)  # it is in `run`
        while not consumer.stopped:
            # CPython defers a signal that arrives just before a thread blocks until the next one.
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
            time.sleep(0.001)
        done.append(record.value)

    with client.consumer("t", "q") as consumer:
        with pytest.raises(KeyboardInterrupt):
            consumer.run(handle)
        consumer.flush()
    assert len(done) == 1
    with client.consumer("t", "q") as rest:
        left = list(itertools.islice(rest, 9))
        assert done[0] not in [record.value for record in left]


def interrupt_next_submission(monkeypatch, after=None):
    """Raises KeyboardInterrupt once the call has set the event `after`, or before it is sent."""
    submit = asyncio.run_coroutine_threadsafe

    def interrupted(coroutine, loop):
        monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", submit)
        if after is not None:
            submit(coroutine, loop)
            assert after.wait(30)
        raise KeyboardInterrupt

    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", interrupted)


@pytest.mark.parametrize("can_stop", [False, True])
def test_ctrl_c_ends_a_call_that_is_still_being_submitted(client, monkeypatch, can_stop):
    thread = client._thread
    started, stopping, outcomes = threading.Event(), asyncio.Event(), queue.SimpleQueue()

    async def call():
        started.set()
        try:
            await stopping.wait()
            outcomes.put("stopped")
        except asyncio.CancelledError:
            outcomes.put("cancelled")
            raise

    interrupt_next_submission(monkeypatch, after=started)
    with pytest.raises(KeyboardInterrupt):
        thread.run(call(), stop=(lambda: thread.tell(stopping.set)) if can_stop else None)
    assert outcomes.get(block=not can_stop, timeout=30) == ("stopped" if can_stop else "cancelled")


@pytest.mark.parametrize("stop", [None, lambda: None])
def test_ctrl_c_discards_a_call_that_was_not_submitted(client, monkeypatch, stop):
    call = asyncio.sleep(1_000)
    interrupt_next_submission(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        client._thread.run(call, stop=stop)
    assert client._thread.call(inspect.getcoroutinestate, call) == inspect.CORO_CLOSED


def test_a_block_settles_its_record(client: BlockingClient) -> None:
    produce(client, 1)
    with client.consumer("t", "q") as consumer:
        (record,) = consumer.getmany()
        with pytest.raises(ZeroDivisionError), record.process():
            raise ZeroDivisionError
        (record,) = consumer.getmany()
        with record.process():
            assert record.failed_attempts == 1
        consumer.flush()
        assert consumer.getmany(timeout_ms=100) == []


def test_settled_waits_for_the_outcome(client: BlockingClient) -> None:
    produce(client, 1)
    with client.consumer("t", "q") as consumer:
        (record,) = consumer.getmany()
    with pytest.raises(errors.LeaseLost):
        record.settled()
    with client.consumer("t", "q") as consumer:
        (record,) = consumer.getmany()
        record.ack()
        assert record.settled() is None
        assert record.held.left == 0


def yielding(_record: object) -> Iterator[None]:
    yield


@pytest.mark.parametrize(
    ("handler", "text"),
    [
        (lambda _record: asyncio.sleep(0), "plain function"),
        (yielding, "yield"),
        (lambda record: yielding(record), "yield"),
    ],
)
def test_a_handler_that_does_not_run_is_rejected_and_its_record_kept(
    client: BlockingClient, handler: Any, text: str
) -> None:
    produce(client, 1)
    with client.consumer("t", "q") as consumer, pytest.raises(TypeError, match=text):
        consumer.run(handler)
    (pulled,) = client.pull("t", "q")
    assert pulled.failed_attempts == 0


def test_a_handler_that_timed_out_keeps_its_key(client: BlockingClient) -> None:
    client.admin.create_subscription("t", "quick", kind="queue", retry_delay_ms=1)
    client.send("t", b"job", key=b"key")
    may_end = threading.Event()
    events: list[str] = []

    def handle(_record: object) -> None:
        events.append("start")
        may_end.wait(10)
        events.append("end")
        consumer.stop()

    def end_later(_record: object, _error: Exception) -> None:
        threading.Timer(0.1, may_end.set).start()  # Meanwhile, the retry must not start.

    with client.consumer("t", "quick", max_processing_ms=50) as consumer:
        consumer.run(handle, concurrency=3, on_error=end_later)
    assert may_end.is_set()
    assert events[:2] == ["start", "end"]


def test_the_admin_timeout_reaches_the_calls(client: BlockingClient) -> None:
    client.admin.timeout_ms = 1234
    assert client.admin._there.timeout_ms == 1234


def test_the_iterator_releases_its_buffer_when_jobs_turn_slow(client: BlockingClient) -> None:
    produce(client, 120)
    with client.consumer("t", "q") as consumer:
        records = iter(consumer)
        for record in itertools.islice(records, 100):
            record.ack()
        with client.consumer("t", "q") as other:
            taken: list[quorumq.ConsumedRecord] = []
            while len(taken) < 15:
                batch = other.getmany(timeout_ms=30_000)
                assert batch
                taken += batch
            assert not any(record.failed_attempts for record in taken)


@pytest.mark.parametrize("skew_s", [-86_400, 86_400])
@pytest.mark.parametrize("uses_run", [False, True])
def test_buffered_records_expire_by_the_clock_of_the_broker(
    client: BlockingClient, monkeypatch: pytest.MonkeyPatch, skew_s: int, uses_run: bool
) -> None:
    wall_time = time.time  # The broker has read it once, when it started.
    monkeypatch.setattr(time, "time", lambda: wall_time() + skew_s)
    with client.producer("t", linger_ms=1_000) as producer:
        for ttl_ms in (60_000, 200, 60_000):
            producer.send(b"job", partition=0, options=quorumq.RecordOptions(ttl_ms=ttl_ms))
    handled = []

    def handle(record: quorumq.ConsumedRecord) -> None:
        handled.append((record.offset, record.delivery_count))
        record.ack()
        if record.offset:
            consumer.stop()
        else:
            time.sleep(0.3)  # This outlasts the short TTL.

    with client.consumer("t", "q", window_records=10) as consumer:
        if uses_run:
            consumer.run(handle)
        else:
            for record in consumer:
                handle(record)
    assert handled == [(0, 1), (2, 1)]


def test_handlers_in_threads_commit_each_record_once(client: BlockingClient) -> None:
    client.admin.create_topic("out")
    produce(client, 20)
    committed = itertools.count(1)

    def handle(record: quorumq.ConsumedRecord) -> None:
        with client.transaction() as tx:
            tx.ack(record)
            tx.send("out", record.value)
            if record.delivery_count == 1 and record.offset % 3 == 0:
                raise KeyError
        if next(committed) == 20:
            consumer.stop()

    with client.consumer("t", "q") as consumer:
        consumer.run(handle, concurrency=3, on_error=lambda *_: None)
    stored = [int(record.value or b"") for record in client.reader("out", follow=False)]
    assert sorted(stored) == list(range(20))


def test_an_abort_replaces_the_stream_records_that_were_fetched(client: BlockingClient) -> None:
    client.admin.create_subscription("t", "s", kind="stream")
    with client.producer("t", linger_ms=60_000) as producer:
        for _ in range(3):
            producer.send(b"x", partition=0)
    with client.consumer("t", "s") as consumer:
        records = iter(consumer)
        with client.transaction() as tx:
            tx.ack(next(records))
            tx.abort()
        assert [record.offset for record in itertools.islice(records, 3)] == [0, 1, 2]


def test_a_transaction_does_not_pass_for_committed_after_close(client: BlockingClient) -> None:
    tx = client.transaction().start()
    tx.send("t", b"never")
    with pytest.raises(errors.Closed), tx:
        client.close()
