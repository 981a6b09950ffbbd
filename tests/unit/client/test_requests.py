"""Requests and their replies, which are records like any other."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from cluster.tasks import TaskGroup
from quorumq import Client, errors
from quorumq.testing import MemoryBroker
from tests.simulation.loop import run_simulation


@asynccontextmanager
async def asking(broker: MemoryBroker) -> AsyncIterator[tuple[Client, Client]]:
    """Two clients of a broker that has what they need."""
    async with await broker.connect() as one, await broker.connect() as other:
        for topic in ("prices", "price-replies"):
            await one.admin.create_topic(topic, partitions=2)
        await one.admin.create_subscription("prices", "pricing", kind="queue")
        yield one, other
    await broker.close()


async def answer(client: Client, count: int) -> None:
    async with client.consumer("prices", "pricing") as consumer:
        for _ in range(count):
            async with (await anext(consumer)).process() as record:
                for _ in range(2):  # the second time as if it had been delivered again
                    await client.reply(record, b"price of " + (record.value or b""))


def test_everybody_gets_the_replies_to_their_own_requests() -> None:
    async def scenario() -> None:
        async with asking(MemoryBroker()) as clients, TaskGroup("asking") as tasks:
            tasks.start(answer(clients[0], 20), name="answer")
            asked = [
                clients[n % 2].request("prices", b"%d" % n, reply_topic="price-replies")
                for n in range(20)
            ]
            replies = await asyncio.gather(*asked)
            assert [reply.value for reply in replies] == [b"price of %d" % n for n in range(20)]

    run_simulation(lambda _: scenario(), seed=1)


def test_a_request_that_nobody_answers_says_so() -> None:
    async def scenario() -> None:
        async with asking(MemoryBroker()) as (client, _):
            with pytest.raises(errors.RequestTimeout, match="no reply came in price-replies"):
                await client.request("prices", b"", reply_topic="price-replies", timeout_ms=100)
            with pytest.raises(errors.TopicNotFound):
                await client.request("prices", b"", reply_topic="nothing")
            async with client.producer("prices") as producer:
                await producer.send_and_wait(b"not asked")
            async with client.consumer("prices", "pricing") as consumer:
                record = await anext(consumer)
                assert record.value == b"not asked"  # The request has expired.
                with pytest.raises(errors.InvalidRequest, match="asks for no reply"):
                    await client.reply(record, b"")

    run_simulation(lambda _: scenario(), seed=1)


def test_a_request_is_not_its_own_reply() -> None:
    async def scenario() -> None:
        async with asking(MemoryBroker()) as (client, _):
            with pytest.raises(ValueError, match="a topic of their own"):
                await client.request("prices", b"how much?", reply_topic="prices")

    run_simulation(lambda _: scenario(), seed=1)


def test_a_request_waits_for_its_reply_through_an_outage() -> None:
    async def scenario() -> None:
        broker = MemoryBroker()
        async with asking(broker) as (client, other), TaskGroup("asking") as tasks:
            request = asyncio.ensure_future(
                client.request("prices", b"x", reply_topic="price-replies", timeout_ms=300_000)
            )
            await asyncio.sleep(1.0)
            broker._server.cut()
            await asyncio.sleep(60.0)
            broker._server.repair()
            tasks.start(answer(other, 1), name="answer")
            assert (await request).value == b"price of x"

    run_simulation(lambda _: scenario(), seed=1)


def test_a_request_whose_reply_could_not_be_read_is_not_sent() -> None:
    async def scenario() -> None:
        broker = MemoryBroker()
        async with asking(broker) as (client, _):
            broker._server.cut()
            with pytest.raises(errors.RequestTimeout, match="the request was not sent") as failed:
                await client.request("prices", b"", reply_topic="price-replies", timeout_ms=100)
            assert failed.value.outcome_known
            broker._server.repair()

    run_simulation(lambda _: scenario(), seed=1)


def test_who_waits_for_a_reply_hears_that_the_client_was_closed() -> None:
    async def scenario() -> None:
        async with asking(MemoryBroker()) as (client, _):
            request = asyncio.ensure_future(
                client.request("prices", b"", reply_topic="price-replies")
            )
            await asyncio.sleep(1.0)
            await client.close()
            with pytest.raises(errors.Closed, match="before the reply came"):
                await request

    run_simulation(lambda _: scenario(), seed=1)
