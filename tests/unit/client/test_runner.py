"""Tests the runner's decoding, its settlements and its shutdown."""

import asyncio
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass
from datetime import date
from enum import StrEnum
from functools import partial, wraps
from typing import Annotated, Literal

import pytest
from pydantic import BaseModel, Field

from quorumq import ConsumedRecord, Record, Runner, errors
from quorumq.errors import InvalidBody
from quorumq.requests import CORRELATION_ID, REPLY_TO
from quorumq.testing import MemoryBroker
from quorumq.typed_handler import TypedHandler
from quorumq.values import JSON, decoder_for, encode_value


@dataclass
class Order:
    id: int


class Customer(BaseModel):
    full_name: str = Field(alias="fullName")


class Color(StrEnum):
    RED = "red"


@pytest.fixture
async def client():
    async with MemoryBroker() as broker, await broker.connect() as client:
        await client.admin.create_topic("dead")
        for topic in ("a", "b"):
            await client.admin.create_topic(topic)
            await client.admin.create_subscription(
                topic, "q", kind="queue", dead_letter_topic="dead", retry_delay_ms=1
            )
        yield client


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (bytes, b"\xff"),
        (str, '"quoted"'),
        (str | None, None),
        (Order | None, None),
        (list[Order], [Order(1)]),
        (dict, {"a": [1]}),
        (date, date(2027, 1, 5)),
        (Customer, Customer(fullName="Ada")),
        (Color, Color.RED),
        (Literal["1", "2"], "1"),
        (Annotated[str, Field(max_length=3)], "123"),
    ],
)
def test_decoding_reverses_encoding(annotation, value):
    assert decoder_for(annotation)(encode_value(value)) == value


@pytest.mark.parametrize(
    ("annotation", "body"),
    [(bytes, None), (str, None), (str, b"\xff"), (Order, None), (Order, b"{"), (Color, b"blue")],
)
def test_invalid_bodies(annotation, body):
    with pytest.raises(InvalidBody):
        decoder_for(annotation)(body)


def test_an_unusable_handler_is_refused_when_it_is_registered():
    def two_bodies(first: str, second: str): ...

    def settles_on_a_thread(record: ConsumedRecord): ...

    with pytest.raises(TypeError, match="only a body and a record"):
        Runner().handler("a", "q")(two_bodies)
    with pytest.raises(TypeError, match="must be a Record"):
        Runner().handler("a", "q")(settles_on_a_thread)


async def test_invalid_bodies_are_dead_lettered_and_failed_handlers_are_retried(client):
    runner, seen, reported = Runner(), [], []

    def note(item):
        seen.append(item)
        if len(seen) == 2:
            runner.stop()

    @runner.handler("a", "q")
    async def flaky(order: Order, record: ConsumedRecord):
        if not record.failed_attempts:
            raise InvalidBody("raised by the handler, and so an ordinary failure")
        note(order)

    @runner.handler("b", "q")
    def plain(record: Record, text: str):
        note((text, record.offset, threading.current_thread() is threading.main_thread()))

    await client.send("a", {"id": "secret"})
    await client.send("a", Order(7))
    await client.send("b", "hello")
    await runner.run(client, on_error=lambda record, error: reported.append(str(error)))
    assert sorted(seen, key=str) == [("hello", 0, False), Order(7)]
    assert len(reported) == 2
    assert reported[0].startswith("body.id: ")
    assert "secret" not in reported[0]
    letters = [record.value async for record in client.reader("dead", follow=False)]
    assert letters == [b'{"id":"secret"}']
    assert await client.pull("a", "q") == await client.pull("b", "q") == []


async def test_sigterm_finishes_jobs_or_releases_them_at_the_deadline(client):
    runner, running, terminated = Runner(), asyncio.Barrier(2), asyncio.Event()

    @runner.handler("a", "q")
    async def quick(body):
        await running.wait()
        signal.raise_signal(signal.SIGTERM)
        await terminated.wait()

    @runner.handler("b", "q")
    async def endless(body):
        await running.wait()
        await asyncio.Event().wait()

    def earlier_handler(*_):
        terminated.set()

    await client.send("a", b"finished")
    await client.send("b", b"released")
    original = signal.signal(signal.SIGTERM, earlier_handler)
    try:
        await runner.run(client, shutdown_timeout_ms=100)
        assert signal.getsignal(signal.SIGTERM) is earlier_handler
    finally:
        signal.signal(signal.SIGTERM, original)
    assert await client.pull("a", "q") == []
    (released,) = await client.pull("b", "q")
    assert (released.record.value, released.failed_attempts) == (b"released", 0)


async def test_a_missing_subscription_ends_the_run(client):
    runner = Runner()
    for subscription in ("q", "missing"):
        runner.handler("a", subscription)(lambda body: None)
    with pytest.raises(errors.NotFound):
        await runner.run(client)


async def test_a_declaration_keeps_a_queue_but_not_a_stream(client):
    await client.admin.create_subscription("b", "log", kind="stream")
    await client.send("a", b"job")
    runner = Runner()
    runner.handler("a", "q", declare=True)(lambda body: runner.stop())
    await runner.run(client)
    assert (await client.admin.list_subscriptions("a"))[0].config.dead_letter_topic == "dead"

    runner.handler("b", "log", declare=True)(lambda body: None)
    with pytest.raises(errors.AlreadyExists):
        await runner.run(client)
    assert (await client.status()).consumers == ()


async def test_a_runner_is_not_ready_while_it_declares_and_stops_at_once(client, monkeypatch):
    runner, declaring = Runner(), asyncio.Event()
    runner.handler("a", "q", declare=True)(lambda body: None)

    async def unanswered(_topic):
        declaring.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(client.admin, "declare_topic", unanswered)
    async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
        tasks.create_task(runner.run(client))
        await declaring.wait()
        assert not (await client.status()).ready
        runner.stop()


async def test_a_type_that_cannot_be_decoded_ends_the_run_before_any_record(client):
    def handle(body: int | str): ...

    runner = Runner()
    runner.handler("a", "q")(handle)
    with pytest.raises(TypeError, match="cannot decode"):
        await runner.run(client)


def plain_generator(body):
    yield


async def async_generator(body):
    yield


def behind_plain(function):
    return wraps(function)(lambda body: function(body))


def behind_async(function):
    @wraps(function)
    async def wrapper(body):
        return function(body)

    return wrapper


class Yielding:
    async def __call__(self, body):
        yield


@pytest.mark.parametrize("handler", [plain_generator, partial(async_generator)])
async def test_a_handler_with_yield_is_refused(client, handler):
    with pytest.raises(TypeError, match="yield"):
        Runner().handler("a", "q")(handler)
    async with client.consumer("a", "q") as consumer:
        with pytest.raises(TypeError, match="yield"):
            await consumer.run(handler)


HIDDEN_GENERATORS = [
    behind_plain(plain_generator),
    behind_async(async_generator),
    behind_async(behind_async(plain_generator)),
    Yielding(),
]


@pytest.mark.parametrize("handler", HIDDEN_GENERATORS)
async def test_a_hidden_generator_ends_the_run_and_its_record_stays(client, handler):
    runner = Runner()
    runner.handler("a", "q")(handler)
    for topic in ("a", "b"):
        await client.send(topic, b"job")
    with pytest.raises(TypeError, match="yield"):
        await runner.run(client)
    async with client.consumer("b", "q") as consumer:
        with pytest.raises(TypeError, match="handler must"):
            await consumer.run(handler)
    for topic in ("a", "b"):
        assert [kept.failed_attempts for kept in await client.pull(topic, "q")] == [0]


async def test_a_request_is_not_answered_with_a_generator(client):
    runner = Runner()
    runner.handler("a", "q", replies=True)(Yielding())
    await client.send("a", b"job", headers=[(REPLY_TO, "b"), (CORRELATION_ID, "1")])
    with pytest.raises(TypeError, match="yield"):
        await runner.run(client)
    assert (len(await client.pull("a", "q")), await client.pull("b", "q")) == (1, [])


async def test_a_coroutine_that_a_decorator_has_not_awaited_is_run(client):
    runner, consumer, ran = Runner(), client.consumer("b", "q"), []

    @runner.handler("a", "q")
    @behind_async
    async def handle(body):
        ran.append(body)
        (consumer if ran[1:] else runner).stop()

    for topic in ("a", "b"):
        await client.send(topic, b"job")
    async with asyncio.timeout(10):
        await runner.run(client)
        async with consumer:
            await consumer.run(handle)
    assert len(ran) == 2


ANNOTATED_HANDLERS = """
import functools, quorumq
type Job = quorumq.Record

async def function(ids: list["int"], job: Job, tax: Absent | None = 0, **more: absent.X) -> Absent:
    return ids, job.offset

class Handler:
    def __call__(self, ids: list[int], job: Job, *, tax: Absent = None) -> Absent[int]:
        return ids, job.offset

handlers = [function, functools.partial(function), Handler(), Handler().__call__]

def needs_the_name(body: list[Absent] = ()): ...
"""


@pytest.mark.parametrize("first_line", ["", "from __future__ import annotations"])
async def test_only_the_annotations_that_are_used_must_exist(client, first_line):
    module = {}
    exec(first_line + ANNOTATED_HANDLERS, module)
    await client.send("a", [7])
    async with client.consumer("a", "q") as consumer:
        record = await anext(consumer)
    for handler in map(TypedHandler, module["handlers"]):
        handler.use_codec(JSON)
        assert await handler.call(handler.bind(record)) == ([7], 0)
    with pytest.raises(TypeError, match=r"annotation of body at run time.*Absent"):
        TypedHandler(module["needs_the_name"])


@pytest.mark.parametrize(("concurrency", "key"), [(1, None), (3, b"key")])
async def test_a_thread_that_timed_out_keeps_its_place_and_its_key(client, concurrency, key):
    runner, may_end, events = Runner(), threading.Event(), []

    @runner.handler("a", "q", concurrency=concurrency, max_processing_ms=50)
    def export(record: Record):
        events.append("start")
        may_end.wait(10)
        events.append("end")
        runner.stop()

    def end_later(_record, error):
        # Meanwhile, the retry arrives and must not start.
        events.append(type(error).__name__)
        asyncio.get_running_loop().call_later(0.1, may_end.set)

    await client.send("a", b"job", key=key)
    await runner.run(client, on_error=end_later)
    assert [event for event in events if event != "TimeoutError"][:2] == ["start", "end"]
    assert "TimeoutError" in events


STUCK_THREAD = """
import asyncio, os, signal, threading, quorumq
from quorumq.testing import MemoryBroker

runner = quorumq.Runner()

@runner.handler("a", "q")
def stuck(body):
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

async def main():
    async with MemoryBroker() as broker, await broker.connect() as client:
        await client.admin.create_topic("a")
        await client.admin.create_subscription("a", "q", kind="queue")
        await client.send("a", b"job")
        await runner.run(client, shutdown_timeout_ms=50)
        print(len(await client.pull("a", "q")))

asyncio.run(main())
"""


def test_a_stuck_thread_does_not_keep_the_process_alive():
    command = [sys.executable, "-c", STUCK_THREAD]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (0, "1\n"), result.stderr
