"""Tests that a request expires with its timeout, and that a handler's error reaches its caller."""

import asyncio

import pytest

from cluster.tasks import TaskGroup
from quorumq import Runner, errors
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated


async def create_topics(client):
    await client.admin.create_topic("questions")
    await client.admin.create_topic("answers", record_bytes_max=2_000)
    await client.admin.create_subscription("questions", "q", kind="queue", retry_delay_ms=1)


def ask(client, value, **options):
    return client.request("questions", value, reply_topic="answers", **options)


@simulated(nodes=1)
async def test_results_and_errors_reach_the_caller(cluster):
    runner, calls = Runner(), []

    @runner.handler("questions", "q", replies=True)
    async def divide(divisor: int):
        calls.append(divisor)
        return {1: object(), 2: bytes(3_000)}.get(divisor) or {"result": 12 // divisor}

    async with await ClusterBackend(cluster).connect() as client, TaskGroup("test") as tasks:
        await create_topics(client)
        with pytest.raises(errors.RequestTimeout):
            await ask(client, 6, timeout_ms=1_000)
        await asyncio.sleep(1)  # This is virtual time.
        await client.send("questions", 3)  # It is no request, and needs no reply.
        running = tasks.start(runner.run(client, on_error=lambda *_: None), name="runner")
        assert (await ask(client, 4)).value == b'{"result":3}'
        for value, message in [
            (0, "ZeroDivisionError: "),
            (1, "convertible to JSON"),
            (2, "RecordTooLarge: "),
            ("four", "InvalidBody: "),
        ]:
            with pytest.raises(errors.HandlerFailed, match=message):
                await ask(client, value)
        await asyncio.sleep(5)
        runner.stop()
        await running
        assert calls == [3, 4, 0, 1, 2]


@simulated(nodes=1)
async def test_a_topic_without_expiry_still_takes_requests(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("questions", feature_level=1)
        await client.admin.create_topic("answers")

        async def refuse():
            await client.reply_error(await anext(client.reader("questions")), KeyError("sku"))

        failure, _ = await asyncio.gather(ask(client, b"?"), refuse(), return_exceptions=True)
        assert str(failure) == "HANDLER_FAILED: KeyError: 'sku'"


@simulated(nodes=1)
async def test_requests_follow_recreated_topics(cluster):
    backend = ClusterBackend(cluster)
    async with await backend.connect() as client, await backend.connect() as responder:

        async def echo():
            request = await anext(responder.reader("questions"))
            await responder.reply(request, request.value)

        for body in (b"first", b"second"):
            await create_topics(responder)
            reply, _ = await asyncio.gather(ask(client, body), echo())
            assert reply.value == body
            for topic in ("questions", "answers"):
                await responder.admin.delete_topic(topic)

        await create_topics(responder)

        async def delete_reply_topic():
            await anext(responder.reader("questions"))
            await responder.admin.delete_topic("answers")

        failure, _ = await asyncio.gather(
            ask(client, b"third"), delete_reply_topic(), return_exceptions=True
        )
        assert isinstance(failure, errors.TopicNotFound)
