"""The consumer, which receives the records of a subscription.

A consumer keeps its records when its node or a leader fails, and resends each settlement until the
broker confirms it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any, NoReturn, Self

from quorumq.adaptive_window import WINDOW_MAX, AdaptiveWindow
from quorumq.admin import Admin
from quorumq.arguments import (
    Duration,
    check_no_yield,
    check_plain_function,
    check_positive,
    milliseconds,
    seconds,
    wrong_type,
)
from quorumq.broker_clock import BrokerClock
from quorumq.channel import MESSAGE_BYTES_MAX
from quorumq.connection import Connection, report
from quorumq.consume_link import ConsumeLink
from quorumq.consumed import HELD, ConsumedRecord, HeldRecords
from quorumq.errors import ACCESS_ERRORS, Closed, InternalError, QuorumqError
from quorumq.forking import inherited_error
from quorumq.handling import ErrorHandler, RecordHandler, RecordHandling
from quorumq.inbox import Inbox
from quorumq.lease_keeper import keep_leases
from quorumq.settling import TOLD_TOGETHER_S
from quorumq.stream_positions import PartitionListener, StreamPositions
from quorumq.tasks import Tasks
from quorumq.v1 import admin_pb2, messaging_pb2, records_pb2

GIVE_WAY_S = 0.005
WINDOW_BYTES = 64 * 1024 * 1024
_SUSPECT_WARNING_S = 10.0

_log = logging.getLogger("quorumq")


class Consumer:
    """Receives the records of a subscription. Create it with `Client.consumer`.

    Every record must be settled, that is, acknowledged, retried, released or dead-lettered; see
    `ConsumedRecord`. Delivery is at least once, so make processing idempotent or use a
    `Transaction`. Use the consumer with `async with`, or call `close`.

    `run` calls a handler for each record. It acknowledges the record if the handler returns, and
    retries it if the handler raises. The subscription sets the backoff and the attempt limit:

    ```python
    await client.admin.create_topic("jobs")
    await client.admin.create_topic("failed-jobs")
    await client.admin.create_subscription(
        "jobs",
        "workers",
        kind="queue",
        retry_delay_ms=10,
        failed_attempts_max=5,
        dead_letter_topic="failed-jobs",
    )
    await client.send("jobs", b"job 1")

    async def handle(record):
        if record.failed_attempts == 0:
            raise OSError("the printer is busy")
        print("done:", record.value)
        consumer.stop()  # A service would keep running.

    async with client.consumer("jobs", "workers") as consumer:
        await consumer.run(handle, concurrency=10, on_error=lambda record, error: print(error))
    ```

    ```text
    the printer is busy
    done: b'job 1'
    ```

    Alternatively, iterate with `async for` or call `getmany`, and settle each record yourself.
    Several tasks can iterate at once, and each record goes to one of them. After an error,
    iteration can continue unless `failure` is set.

    Code that blocks the event loop also blocks heartbeats, and the consumer loses its records after
    `session_timeout_ms`. Run such code with `asyncio.to_thread`, or use `quorumq.blocking`.

    Attributes:
        closed: Whether the consumer has been closed.
        failure: The error that ended the consumer permanently, or None.
    """

    def __init__(
        self,
        connection: Connection,
        topic: str,
        subscription: str,
        *,
        window_records: int | None = None,
        window_bytes: int = WINDOW_BYTES,
        lease_ms: Duration | None = None,
        max_processing_ms: Duration = 3_600_000,
        session_timeout_ms: Duration = 30_000,
        priority: int = 0,
        name: str = "",
        selector: str = "",
        max_message_bytes: int = MESSAGE_BYTES_MAX,
        timeout_ms: Duration = 30_000,
        on_assigned: PartitionListener | None = None,
        on_revoked: PartitionListener | None = None,
    ) -> None:
        if window_records is not None and window_records < 1:
            raise ValueError(f"window_records must be at least 1, not {window_records}")
        check_plain_function("on_assigned", on_assigned)
        check_plain_function("on_revoked", on_revoked)
        self.topic, self.subscription, self.selector = topic, subscription, selector
        self.closed = False
        self._connection = connection
        self._is_adaptive = window_records is None
        self._window_limit: int | None = None
        self._is_started = self._is_stuck = self._has_handler = False
        self._suspect_timer: asyncio.TimerHandle | None = None
        self._max_processing_s = seconds("max_processing_ms", max_processing_ms)
        self._timeout_s = seconds("timeout_ms", timeout_ms)
        self._opening = messaging_pb2.OpenSession(
            topic=topic,
            subscription=subscription,
            session_timeout_ms=milliseconds("session_timeout_ms", session_timeout_ms),
            consumer_name=name,
            selector=selector,
            priority=priority,
            window_records=window_records or WINDOW_MAX,
            window_bytes=window_bytes,
            lease_ms=milliseconds("lease_ms", lease_ms),
            max_message_bytes=max_message_bytes,
            accept_codecs=[records_pb2.CODEC_ZSTD],
        )
        self._inbox = Inbox(topic, BrokerClock())
        self._link = ConsumeLink(
            connection,
            self._opening,
            inbox=self._inbox,
            positions=StreamPositions(on_assigned or _ignore, on_revoked or _ignore),
            timeout_s=self._timeout_s,
        )
        self._window = AdaptiveWindow(self._inbox, self._link.settler, self._send_window)
        self._running: asyncio.Task[None] | None = None
        self.failure: QuorumqError | None = None  # why it can not go on
        self._tasks = Tasks(report)
        self._now = asyncio.get_running_loop().time
        self._give_way_at = 0.0

    async def start(self) -> Self:
        """Opens the consumer's session. Entering its block or iterating calls this.

        Raises:
            NotFound: The topic or the subscription does not exist.
            Unavailable: The cluster was unavailable for the consumer's `timeout_ms`.
            Closed: The consumer has been closed.
        """
        if self.closed:
            raise self._connection.inherited or Closed(f"the consumer of {self.topic} is closed")
        if self._running is None:
            name = f"consumer of {self.topic}/{self.subscription}"
            self._running = self._tasks.start(self._run(), name=name)
        while not (self._link.is_open or self.stopped):
            self._raise_failure()
            self._inbox.raise_next()  # what makes it take so long
            await self._inbox.changed.wait()
        self._window.session_opened()
        self._is_started = True
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedRecord:
        if self._now() < self._give_way_at:
            for record in self._inbox.records:  # the next one; next() would cost a try
                return record
        return await self._next()

    async def getmany(
        self, max_records: int = 500, *, timeout_ms: Duration | None = None
    ) -> list[ConsumedRecord]:
        """Waits for a record, and returns up to `max_records` of those that have arrived.

        Returns an empty list once `timeout_ms` has passed or the consumer has stopped. By default
        there is no time limit. Settle the records before waiting for more: the broker may send
        nothing else until then, so a program that waits for a full batch can stall.
        """
        check_positive("max_records", max_records)
        self._window.expect_batches(max_records)
        return await self._take(max_records, timeout_ms)

    async def _take(self, max_records: int, timeout_ms: Duration | None) -> list[ConsumedRecord]:
        if self._now() >= self._give_way_at:
            await self._give_way()
        if not (records := self._at_hand(max_records)):
            timeout_s = None if timeout_ms is None else seconds("timeout_ms", timeout_ms)
            try:
                async with asyncio.timeout(timeout_s):
                    records = [await anext(self)]
            except TimeoutError, StopAsyncIteration:
                return []
            records += self._at_hand(max_records - 1)
        return records

    async def run(
        self,
        handler: RecordHandler,
        *,
        concurrency: int = 1,
        per_key: bool = True,
        on_error: ErrorHandler | None = None,
    ) -> None:
        """Calls `handler` for each record until `stop` is called and the handlers have finished.

        A record is acknowledged when its handler returns. It is retried if the handler raises, or
        is cancelled for exceeding `max_processing_ms`. A handler can also settle the record itself.
        Cancelling `run` cancels the handlers and releases their records.

        Args:
            handler: An async function that takes a `ConsumedRecord`.
            concurrency: The maximum number of handlers that run at once.
            per_key: Whether this consumer handles records with the same key one at a time. To keep
                their order across retries and consumers, create the queue with `ordered_by_key`.
            on_error: A plain or async function, called as `on_error(record, error)` when a handler
                fails. `record` is None for a recoverable error of the consumer itself. If it
                raises, `run` ends. By default, errors go to the event loop's exception handler.

        Raises:
            QuorumqError: The consumer cannot continue, as when its subscription was deleted.
            TypeError: The handler is not an async function, or is or returns a generator.
        """
        if not callable(handler):
            raise wrong_type("handler", "an async function", handler)
        check_no_yield("handler", handler)
        check_no_yield("on_error", on_error)
        handling = RecordHandling(
            self,
            handler,
            per_key=per_key,
            on_error=on_error or self._report,
            timeout_s=self._max_processing_s,
        )
        self._has_handler = True
        await handling.run(concurrency)

    def limit_window(self, records: int) -> None:
        """Limits the number of unsettled records to `records`, which must be at least 1.

        The broker receives the limit before any later settlement. A program that needs only a few
        more records can thus avoid prefetching others.
        """
        check_positive("records", records)
        self._window_limit = records
        self._send_window()

    def stop(self) -> None:
        """Stops receiving records, without waiting.

        Iteration ends, and `run` returns when its handlers have finished. Prefetched records are
        released. Records that the program already has can be settled until `close`.

        For a graceful shutdown, use `loop.add_signal_handler(signal.SIGTERM, consumer.stop)`.
        """
        if not self._inbox.is_stopped:
            self._inbox.stop()
            self._link.set_window(0)

    @property
    def stopped(self) -> bool:
        """Whether `stop` or `close` has been called."""
        return self._inbox.is_stopped

    async def flush(self) -> None:
        """Waits until the broker has responded to all settlements made so far.

        Raises the consumer's error if it fails first. A lost lease is not reported here; use
        `ConsumedRecord.settled` for the outcome of a record.
        """
        while not self._link.settler.is_idle:
            if isinstance(self.failure, ACCESS_ERRORS):  # The settlements may have arrived before.
                raise type(self.failure)(self.failure.message, outcome_known=False)
            self._raise_failure()
            self._link.settler.hurry()
            await self._inbox.changed.wait()

    async def close(self, *, timeout_ms: Duration | None = None) -> None:
        """Stops the consumer, sends its pending settlements, and releases unsettled records.

        Waits for at most `timeout_ms`, by default the consumer's own. If the broker cannot be
        reached in that time, no error is raised, and it redelivers the records when the session
        expires.
        """
        if self._connection.inherited:
            return
        self.stop()
        self.closed = True
        if self._running is not None and self._link.is_open:
            self._link.close_session()
            timeout_s = self._timeout_s if timeout_ms is None else seconds("timeout_ms", timeout_ms)
            await asyncio.wait([self._running], timeout=timeout_s)
        await self._tasks.close()
        await self._link.close()
        self._inbox.lose_all(self._link.settler)
        self._link.settler.end()  # whoever waits for an outcome is told

    async def __aenter__(self) -> Self:
        try:
            return await self.start()
        except BaseException:
            await self.close()  # nobody else will
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _flush_until(self, deadline: float) -> None:
        """Sends pending settlements when the program exits without closing the consumer."""
        if self.closed or self._running is None or not self._link.is_open:
            return
        if self._running.cancelled():  # by the end of asyncio.run
            self.stop()
            self._running = self._tasks.start(self._run(), name=self._running.get_name())
        with suppress(TimeoutError, QuorumqError):  # the records are then delivered again
            async with asyncio.timeout_at(deadline):
                await self.flush()

    def _for_thread[A, R](self, function: Callable[[A], R]) -> Callable[[A], R]:
        """Prepares a handler's call on another thread. A traced consumer passes its span along."""
        return function

    def _disown(self) -> None:
        """Disables the copy in a forked child. Prefetched records stay with the parent."""
        self.closed = True
        self.failure = self._connection.inherited
        self._inbox.for_threads.clear()
        self._inbox = Inbox(self.topic, self._inbox.clock)
        for held in self._link.settler.held:
            held.settler, held.is_waiting = _InheritedSettler(), False

    async def _next(self) -> ConsumedRecord:
        inbox = self._inbox
        if not inbox.is_stopped and (self.closed or not self._is_started):
            await self.start()
        while True:
            if self._now() >= self._give_way_at:
                await self._give_way()
            for record in inbox.records:
                return record
            inbox.raise_next()
            if not inbox.begin_next():
                if inbox.is_stopped:
                    raise StopAsyncIteration
                self._raise_failure()
                if inbox.possible_suspect is not None and not self._has_handler:
                    self._watch_suspect(inbox.possible_suspect)
                await self._window.wait_for_records()
                self._give_way_at = self._now() + GIVE_WAY_S

    def _watch_suspect(self, held: HeldRecords) -> None:
        """Warns if the program keeps waiting for a batch that isolation prevents from filling."""

        def warn() -> None:
            if HELD in held.states and len(self._link.settler.held) == 1 and not self.stopped:
                _log.warning(
                    "The consumer of %s/%s asked for more records while it holds the redelivered"
                    " record %d:%d. If that record's previous consumer was lost, the broker sends"
                    " nothing else until it is settled or five minutes have passed."
                    " Settle partial batches after a timeout.",
                    self.topic,
                    self.subscription,
                    held.partition,
                    held.first_offset,
                )

        self._inbox.possible_suspect = None
        if self._suspect_timer is not None:
            self._suspect_timer.cancel()
        self._suspect_timer = asyncio.get_running_loop().call_later(_SUSPECT_WARNING_S, warn)

    def _at_hand(self, max_records: int) -> list[ConsumedRecord]:
        """Records that have arrived, up to the next error."""
        records = list(islice(self._inbox.records, max_records))
        while len(records) < max_records and self._inbox.begin_next():
            records += islice(self._inbox.records, max_records - len(records))
        return records

    async def _give_way(self) -> None:
        """Else a busy program would keep its settlements to itself."""
        await asyncio.sleep(0)
        self._give_way_at = self._now() + GIVE_WAY_S

    async def _run(self) -> None:
        try:
            settler = self._link.settler
            needs_config = self._is_adaptive or not self._opening.HasField("lease_ms")
            if needs_config and not self._link.is_open:
                self._configure(await self._subscription_config())
            settler.lease_ms = self._opening.lease_ms
            if settler.lease_ms:
                keeper = keep_leases(
                    settler, max_processing_s=self._max_processing_s, set_stuck=self._set_stuck
                )
                self._tasks.start(keeper, name=f"leases of {self.topic}/{self.subscription}")
            await self._link.run()
        except QuorumqError as error:
            self.failure = error
        except Exception as error:  # a bug of ours, or of a listener
            self.failure = InternalError(f"the consumer of {self.topic} failed: {error!r}")
            raise
        finally:
            if self.failure is not None:
                self._link.settler.end()
            self._inbox.tell()

    def _configure(self, config: admin_pb2.SubscriptionConfig | None) -> None:
        if not self._opening.HasField("lease_ms"):
            self._opening.lease_ms = 0 if config is None else config.lease_ms
            if config is not None:
                is_scarce = (
                    0 < config.leased_records_max < self._window.records
                    or self._opening.window_bytes < WINDOW_BYTES
                )
                if not (config.ordered_by_key or is_scarce):
                    self._link.settler.told_together_s = TOLD_TOGETHER_S
        if self._is_adaptive:
            is_queue = config is not None and config.kind == admin_pb2.SUBSCRIPTION_KIND_QUEUE
            self._window.enable(is_queue=is_queue)

    def _set_stuck(self, is_stuck: bool) -> None:
        self._is_stuck = is_stuck
        self._send_window()
        if is_stuck and self._inbox.received_records:  # Their leases would expire, as failures.
            self._inbox.release_buffered()

    def _send_window(self) -> None:
        if not self.stopped:
            records = min(self._window.records, self._window_limit or self._window.records)
            self._link.set_window(0 if self._is_stuck else records)

    async def _subscription_config(self) -> admin_pb2.SubscriptionConfig | None:
        """Who extends leases has to know how long they last. None: its node does not know of it
        yet, and tells when the session opens."""
        infos = await Admin(self._connection).list_subscriptions(self.topic)
        return next((info.config for info in infos if info.name == self.subscription), None)

    def _raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    def _report(self, record: ConsumedRecord | None, error: Exception) -> None:
        message = f"consumer of {self.topic}/{self.subscription}: {error!r}"
        if record is not None:
            where = f"partition {record.partition}, offset {record.offset}"
            message = f"the handler of {self.topic}/{self.subscription} failed at {where}"
        context = {"message": message, "exception": error}
        asyncio.get_running_loop().call_exception_handler(context)


class _InheritedSettler:
    """Rejects settlements in a forked child, from where they would never reach a node."""

    def wait(self, *_: Any, **__: Any) -> NoReturn:
        raise inherited_error()

    extend = settled = give_again = wait

    @property
    def holder(self) -> NoReturn:
        raise inherited_error()


def _ignore(_partition: int) -> None:
    pass
