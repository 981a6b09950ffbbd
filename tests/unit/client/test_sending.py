"""Records to any topic, and producers whose program went another way."""

from __future__ import annotations

import asyncio
import re
from enum import EnumType

import pytest

import quorumq
from quorumq import errors, senders
from quorumq.testing import MemoryBroker
from quorumq.v1 import admin_pb2, messaging_pb2, records_pb2
from tests.simulation.loop import run_simulation


def test_a_client_sends_to_any_topic() -> None:
    """Many at a time, also the first ones: they share one producer for each topic."""

    async def scenario() -> None:
        async with MemoryBroker() as broker, await broker.connect() as client:
            for topic in ("orders", "payments"):
                await client.admin.create_topic(topic)
            topics = ["orders", "payments"] * 50
            sent = [client.send(topic, b"%d" % n, key=b"k") for n, topic in enumerate(topics)]
            stored = await asyncio.gather(*sent)
            assert [metadata.topic for metadata in stored] == topics
            async with client.reader("orders", follow=False) as reader:
                values = [record.value async for record in reader]
            assert values == [b"%d" % n for n in range(0, 100, 2)]
            with pytest.raises(errors.TopicNotFound):
                await client.send("nothing", b"")

    run_simulation(lambda _: scenario(), seed=1)


def test_a_client_keeps_few_producers_and_closes_no_busy_one(monkeypatch) -> None:
    monkeypatch.setattr(senders, "SENDERS_MAX", 3)

    async def scenario() -> None:
        async with MemoryBroker() as broker, await broker.connect() as client:
            topics = [f"t{number}" for number in range(10)]
            for topic in topics:
                await client.admin.create_topic(topic)
            await asyncio.gather(*(client.send(topic, b"first") for topic in topics))
            for topic in topics:
                with pytest.raises(errors.TopicNotFound):
                    await client.send(f"missing-{topic}", b"never")
                assert (await client.send(topic, b"second")).offset == 1
            assert len(client._producers) == 3

    run_simulation(lambda _: scenario(), seed=1)


def test_an_error_that_was_handled_does_not_come_again() -> None:
    """The producer was aborted by it: closing the client has nothing to add."""

    async def scenario() -> None:
        async with MemoryBroker() as broker, await broker.connect() as client:
            await client.admin.create_topic("orders")

            async def fail() -> None:
                async with client.producer("orders") as producer:
                    producer.send(b"")
                    raise ZeroDivisionError

            with pytest.raises(ZeroDivisionError):
                await fail()

    run_simulation(lambda _: scenario(), seed=1)


def test_what_can_never_be_right_is_refused_at_once() -> None:
    async def scenario() -> None:
        async with MemoryBroker() as broker, await broker.connect() as client:
            with pytest.raises(ValueError, match="'stream' or 'queue', not 'qeue'"):
                await client.admin.create_subscription("t", "s", kind="qeue")  # type: ignore[arg-type]
            with pytest.raises(ValueError, match="an outcome is one of"):
                await client.settle(["receipt"], "nack")  # type: ignore[arg-type]
            with pytest.raises(ValueError, match="at least 1"):
                await client.reader("t").getmany(0)
            with pytest.raises(ValueError, match="at least 1"):
                await client.consumer("t", "s").getmany(0)

    run_simulation(lambda _: scenario(), seed=1)


def test_numbers_have_the_names_of_the_contract() -> None:
    compared = 0
    for module in (admin_pb2, messaging_pb2, records_pb2):
        for name, described in module.DESCRIPTOR.enum_types_by_name.items():
            if isinstance(known := getattr(quorumq, name, None), EnumType):
                prefix = re.sub(r"(?<!^)([A-Z])", r"_\1", name).upper()
                numbers = {f"{prefix}_{one.name}": one.value for one in known}
                assert numbers == {value.name: value.number for value in described.values}
                compared += 1
    assert compared == 13
