"""Tests the runner's decoding, its settlements and its shutdown."""

import asyncio
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass
from datetime import date
from enum import StrEnum
from typing import Annotated, Literal

import pytest
from pydantic import BaseModel, Field

from quorumq import ConsumedRecord, Record, Runner, errors
from quorumq.testing import MemoryBroker
from quorumq.values import InvalidBody, decoder_for, encode_value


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
