"""Serves several subscriptions in one process, and shuts them down together."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from types import FrameType
from typing import Any

from quorumq.arguments import Duration, check_positive, seconds
from quorumq.client import Client, connect
from quorumq.consumed import ConsumedRecord
from quorumq.consumer import Consumer
from quorumq.errors import InvalidBody, RecordTooLarge
from quorumq.handling import ErrorHandler, UnusableHandler
from quorumq.requests import asks_for_reply
from quorumq.tasks import Tasks
from quorumq.typed_handler import TypedHandler
from quorumq.values import encode_value

# With the default shutdown timeout, this fits into the 30 seconds that Kubernetes grants.
CLOSE_TIMEOUT_MS = 4_000


@dataclass(frozen=True)
class _Registration:
    topic: str
    subscription: str
    handler: TypedHandler
    concurrency: int
    per_key: bool
    replies: bool
    declare: bool
    consumer_options: Mapping[str, Any]


class Runner:
    """Calls handlers for the records of several subscriptions, until SIGTERM or `stop`.

    ```python
    runner = quorumq.Runner()

    @runner.handler("parcels", "labels", concurrency=10, declare=True)
    async def print_label(address: str):
        print("to:", address)
        runner.stop()  # A service would keep running.

    await client.admin.declare_topic("parcels")
    await client.send("parcels", "12 Mill Lane")
    await runner.run(client)
    ```

    ```text
    to: 12 Mill Lane
    ```
    """

    def __init__(self) -> None:
        self._registrations: list[_Registration] = []
        self._request_stop: Callable[[], object] | None = None  # set while it runs

    def handler[F: Callable[..., object]](
        self,
        topic: str,
        subscription: str,
        *,
        concurrency: int = 1,
        per_key: bool = True,
        replies: bool = False,
        declare: bool = False,
        **consumer_options: Any,
    ) -> Callable[[F], F]:
        """Returns a decorator that registers a function for a subscription, and leaves it as it is.

        A parameter that is annotated `ConsumedRecord` or `Record` receives the record. The first
        other parameter receives the body: as it is for `bytes` or without an annotation, as UTF-8
        for `str`, and from the client's codec for other types. A record with an invalid body is
        dead-lettered at once. Others are settled as by `Consumer.run`.

        A plain function runs on a thread, and so cannot take a `ConsumedRecord`. After
        `max_processing_ms`, it still counts as running, and keeps its key, until it returns.

        Args:
            concurrency, per_key: As in `Consumer.run`.
            replies: Whether to answer records of `Client.request` with the function's result. If it
                raises, the requester receives the error, and the record is not retried.
            declare: Whether `run` first declares the topic, and a queue subscription that starts
                at the earliest record. Existing ones keep their settings.
            **consumer_options: Options of `Client.consumer`.
        """
        check_positive("concurrency", concurrency)

        def register(function: F) -> F:
            if self._request_stop is not None:
                raise RuntimeError("handlers must be registered before the runner starts")
            registration = _Registration(
                topic,
                subscription,
                TypedHandler(function),
                concurrency,
                per_key,
                replies,
                declare,
                consumer_options,
            )
            self._registrations.append(registration)
            return function

        return register

    async def run(
        self,
        client: Client | None = None,
        *,
        shutdown_timeout_ms: Duration = 25_000,
        on_error: ErrorHandler | None = None,
    ) -> None:
        """Serves all subscriptions until `stop` is called or the process receives SIGTERM.

        SIGTERM is handled only on the main thread, and an earlier handler of it is still called.
        Cancelling this call, as Ctrl-C does, cancels the handlers and releases their records.

        Args:
            client: An asyncio client, which stays open. Without one, the runner connects with the
                default options, and closes that client at the end.
            shutdown_timeout_ms: How long running handlers may take to finish after a stop. They are
                then cancelled, and their records are released.
            on_error: As in `Consumer.run`. It is also told of invalid bodies.

        Raises:
            QuorumqError: A consumer cannot continue. The others are stopped first.
            TypeError: The type of a handler's body cannot be decoded.
        """
        timeout_s = seconds("shutdown_timeout_ms", shutdown_timeout_ms)
        if not isinstance(client, Client | None):
            raise TypeError("client must be an asyncio client, as from `quorumq.connect`")
        if not self._registrations:
            raise ValueError("the runner has no handlers")
        if self._request_stop is not None:
            raise RuntimeError("the runner is already running")
        stopping = asyncio.Event()
        self._request_stop = partial(asyncio.get_running_loop().call_soon_threadsafe, stopping.set)
        try:
            with _on_sigterm(self.stop):
                async with connect() if client is None else nullcontext(client) as connected:
                    await self._serve(connected, stopping, timeout_s, on_error)
        finally:
            self._request_stop = None

    def stop(self) -> None:
        """Makes a running `run` shut down, without waiting. Any thread may call it."""
        if (request_stop := self._request_stop) is not None:
            request_stop()

    async def _serve(
        self,
        client: Client,
        stopping: asyncio.Event,
        timeout_s: float,
        on_error: ErrorHandler | None,
    ) -> None:
        failures: list[BaseException] = []
        consumers: list[Consumer] = []
        runs: list[asyncio.Task[None]] = []

        def fail(_name: str, error: BaseException) -> None:
            failures.append(error)
            stopping.set()

        async def start() -> None:
            await self._declare(client)
            for one, consumer in zip(self._registrations, consumers, strict=True):
                running = consumer.run(
                    partial(_answer, client, one.handler)
                    if one.replies
                    else partial(_handle, one.handler),
                    concurrency=one.concurrency,
                    per_key=one.per_key,
                    on_error=on_error,
                )
                run = tasks.start(running, name=f"handlers of {one.topic}/{one.subscription}")
                run.add_done_callback(lambda _: stopping.set())
                runs.append(run)

        tasks = Tasks(fail)
        try:
            # The consumers come first, so that the client's status is not ready meanwhile.
            for one in self._registrations:
                one.handler.use_codec(client.connection.codec)
                consumers.append(
                    client.consumer(one.topic, one.subscription, **one.consumer_options)
                )
            starting = tasks.start(start(), name="start of the runner")
            await stopping.wait()
            starting.cancel()
            for consumer in consumers:
                consumer.stop()
            await asyncio.wait([starting, *runs], timeout=timeout_s)
        finally:
            for consumer in consumers:
                consumer.stop()  # Otherwise a released record could come straight back.
            await tasks.close()
            await asyncio.gather(*(each.close(timeout_ms=CLOSE_TIMEOUT_MS) for each in consumers))
        if failures:
            raise failures[0]

    async def _declare(self, client: Client) -> None:
        for one in self._registrations:
            if one.declare:
                await client.admin.declare_topic(one.topic)
                await client.admin.declare_subscription(
                    one.topic, one.subscription, kind="queue", start="earliest"
                )


def _arguments(handler: TypedHandler, record: ConsumedRecord) -> dict[str, object]:
    try:
        return handler.bind(record)
    except InvalidBody as error:
        record.dead_letter(reason=f"InvalidBody: {error}")
        raise  # Only the first settlement counts, so this merely reports the error.


async def _handle(handler: TypedHandler, record: ConsumedRecord) -> object:
    return await handler.call(_arguments(handler, record))


async def _answer(client: Client, handler: TypedHandler, record: ConsumedRecord) -> None:
    """Handles a record and replies to it. If no reply can be stored, the record is retried."""
    if not asks_for_reply(record):
        await _handle(handler, record)
        return
    try:
        arguments = _arguments(handler, record)
    except Exception as error:
        await client.reply_error(record, error)  # An acknowledgement could skip it in a stream.
        raise
    try:
        body = encode_value(await handler.call(arguments), client.connection.codec)
    except UnusableHandler:
        raise  # The request stays in the queue.
    except Exception as error:
        await _refuse(client, record, error)
        raise
    try:
        await client.reply(record, body)
    except RecordTooLarge as error:
        await _refuse(client, record, error)
        raise


async def _refuse(client: Client, record: ConsumedRecord, error: Exception) -> None:
    await client.reply_error(record, error)
    record.ack()  # A retry could do the work after the requester was told that it had failed.


@contextmanager
def _on_sigterm(stop: Callable[[], None]) -> Iterator[None]:
    """Unlike `loop.add_signal_handler`, this keeps a web server's own handler working."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.getsignal(signal.SIGTERM)

    def handle(number: int, frame: FrameType | None) -> None:
        stop()
        if callable(previous):
            previous(number, frame)

    signal.signal(signal.SIGTERM, handle)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL if previous is None else previous)
