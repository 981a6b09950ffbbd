"""A handler for every record: so many at a time, and in order for each key."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import ContextVar, copy_context
from inspect import isawaitable, iscoroutine
from threading import Thread
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Protocol, Self

from quorumq.arguments import check_positive
from quorumq.consumed import ConsumedRecord
from quorumq.errors import QuorumqError
from quorumq.tasks import Tasks

RecordHandler = Callable[[ConsumedRecord], Awaitable[object]]
ErrorHandler = Callable[[ConsumedRecord | None, Exception], object]


class RecordSource(Protocol):
    """What is needed of a Consumer here. Iterating ends when it has stopped."""

    @property
    def topic(self) -> str: ...
    @property
    def stopped(self) -> bool: ...
    @property
    def failure(self) -> QuorumqError | None:
        """Why it can not go on."""

    def __aiter__(self) -> Self: ...
    async def __anext__(self) -> ConsumedRecord: ...


class UnusableHandler(TypeError):
    """The handler would fail in the same way for every record, so `run` ends."""


# The call on a thread that the current worker has stopped waiting for.
_abandoned_call: ContextVar[Future[Any] | None] = ContextVar("abandoned call", default=None)


def check_has_run(result: object) -> None:
    """Raises UnusableHandler if a handler has returned its work instead of doing it."""
    if isinstance(result, CoroutineType):
        result.close()
        raise UnusableHandler("handler must be a plain function, but returned a coroutine")
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        raise UnusableHandler(
            f"handler must not contain `yield`, but returned the generator {result.__qualname__}"
        )


async def finish(result: object) -> object:
    """Returns a handler's final result. A decorator may have left its coroutine unawaited."""
    while isinstance(result, CoroutineType):
        result = await result
    check_has_run(result)
    return result


async def wait_for_thread[T](call: Future[T]) -> T:
    """Returns the result of a handler that runs on a thread.

    A thread cannot be cancelled. After a timeout, its worker therefore waits for it before it
    takes another record or gives up the key.
    """
    try:
        return await asyncio.wrap_future(call)
    except asyncio.CancelledError:
        _abandoned_call.set(call)
        raise


async def call_on_thread(call: Callable[[], object]) -> object:
    """Uses a daemon thread, because a process cannot exit while an executor's thread is busy."""
    # An error travels as a result, because no asyncio future accepts a StopIteration.
    outcome: Future[tuple[object, BaseException | None]] = Future()

    def work() -> None:
        if outcome.set_running_or_notify_cancel():
            try:
                outcome.set_result((call(), None))
            except BaseException as error:
                outcome.set_result((None, error))

    Thread(target=copy_context().run, args=(work,), name="quorumq handler", daemon=True).start()
    result, error = await wait_for_thread(outcome)
    if error is not None:
        raise error
    return result


class RecordHandling:
    """See `Consumer.run`. A worker that gets a record whose key another one is at leaves it to that
    one and takes the next: so a busy key keeps one worker busy and no more."""

    def __init__(
        self,
        consumer: RecordSource,
        handler: RecordHandler,
        *,
        per_key: bool,
        on_error: ErrorHandler,
        timeout_s: float,
    ) -> None:
        self._consumer = consumer
        self._handler = handler
        self._per_key = per_key
        self._on_error = on_error
        self._timeout_s = timeout_s
        self._lines: dict[bytes, deque[ConsumedRecord]] = {}  # of each key that is being handled

    async def run(self, concurrency: int) -> None:
        """Until the consumer stops. Raises why it can not go on."""
        check_positive("concurrency", concurrency)
        tasks = Tasks(lambda _name, _error: None)  # `result` raises it
        workers = [
            tasks.start(self._work(), name=f"worker {number} of {self._consumer.topic}")
            for number in range(concurrency)
        ]
        try:
            await asyncio.wait(workers, return_when=asyncio.FIRST_EXCEPTION)
            for worker in workers:
                if worker.done():
                    worker.result()
        finally:
            await tasks.close()

    async def _work(self) -> None:
        consumer = self._consumer
        while not consumer.stopped:
            try:
                async for record in consumer:
                    if self._per_key and record.key is not None:
                        await self._in_line(record, record.key)
                    else:
                        await self._handle(record)
            except QuorumqError as error:
                if consumer.failure is not None:
                    raise
                await self._report(None, error)

    async def _in_line(self, record: ConsumedRecord, key: bytes) -> None:
        if key in self._lines:
            self._lines[key].append(record)
            return
        line = self._lines[key] = deque((record,))
        try:
            while line:
                record = line.popleft()
                if record.held.admit(record):
                    await self._handle(record)
        finally:
            del self._lines[key]
            for left in line:  # this worker was cancelled
                left.held.release_unseen(left)

    async def _handle(self, record: ConsumedRecord) -> None:
        if self._consumer.stopped:
            record.held.release_unseen(record)
            return
        try:
            with record.process():
                async with asyncio.timeout(self._timeout_s):
                    await self._call(record)
        except UnusableHandler:
            raise
        except Exception as error:
            await self._report(record, error)
            if (call := _abandoned_call.get()) is not None:
                _abandoned_call.set(None)
                await asyncio.wait([asyncio.wrap_future(call)])

    async def _report(self, record: ConsumedRecord | None, error: Exception) -> None:
        if iscoroutine(result := self._on_error(record, error)):
            await result

    async def _call(self, record: ConsumedRecord) -> None:
        """What the handler waits for may be cancelled by others: that is a failure like any, and no
        reason for the worker to end."""
        try:
            called = self._handler(record)
            if not isawaitable(called):
                # It may have done its work, and would do it again with each attempt.
                raise UnusableHandler(f"the handler must be an async function: {self._handler!r}")
            if (result := await called) is not None:
                await finish(result)
        except UnusableHandler:
            record.release()
            raise
        except asyncio.CancelledError as error:
            worker = asyncio.current_task()
            if worker is None or worker.cancelling():
                raise
            raise RuntimeError("what the handler waited for was cancelled") from error
