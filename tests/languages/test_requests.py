"""Requests and replies, between any two libraries."""

import asyncio
import json

from tests.languages.runners import (
    client_of,
    create_queue,
    end_job,
    handler,
    next_job,
    order,
    send_value,
    serving,
    stored,
)
from tests.languages.steps import SUBSCRIPTION, background, fails, in_parallel, until_drained

REPLIES = "replies"


async def request(library, value, **arguments):
    arguments = {"topic": library.topic, "reply_topic": REPLIES, "reply_type": "order", **arguments}
    client = await client_of(library)
    return (await client.call("request", value=value, **arguments))["value"]


async def prepare(library, observer, **settings):
    await observer.admin.create_topic(REPLIES, partitions=2)
    await create_queue(observer, library.topic, **settings)
    await client_of(library)


async def test_every_library_answers_every_other(libraries, observer):
    async def scenario(responder):
        async with serving(responder, handler(responder.topic, replies=True)) as runner:
            for requester in libraries:
                name = f"{requester.language} asks {responder.language}"
                asked = order(1, name=name)
                async with background(request(requester, asked, topic=responder.topic)) as reply:
                    job = await next_job(runner)
                    await end_job(runner, job, reply=order(2, name=name))
                    assert (job["value"], await reply) == (asked, order(2, name=name))

                async with background(request(requester, asked, topic=responder.topic)) as reply:
                    await end_job(runner, await next_job(runner), failure="no such item: 語")
                    with fails("HandlerFailed", "HANDLER_FAILED", retriable=False) as caught:
                        await reply
                assert "no such item: 語" in caught.value.fields["message"]
        await until_drained(observer, responder.topic)
        assert runner.events.empty()

    for library in libraries:
        await prepare(library, observer, retry_delay_ms=1)
    await in_parallel(libraries, scenario)


async def test_a_request_has_the_documented_headers_and_ignores_other_replies(library, observer):
    await prepare(library, observer)
    async with background(request(library, order(), timeout_ms=20_000)) as reply:
        (asked,) = await stored(observer, library.topic, 1)
        headers = asked.header_map
        assert headers.keys() == {"reply-to", "correlation-id"}
        assert headers["reply-to"] == REPLIES
        assert 0 < asked.expires_at_ms - asked.append_time_ms <= 20_000
        own = headers["correlation-id"]
        for cents, correlation_id in ((1, "other"), (2, own), (3, own)):
            told = {"correlation-id": correlation_id}
            await observer.send(REPLIES, {"id": "r", "cents": cents}, partition=1, headers=told)
        assert await reply == order(2, name="r")


async def test_a_reply_has_the_documented_headers(library, observer):
    await prepare(library, observer)
    async with serving(library, handler(library.topic, replies=True)) as runner:
        for correlation_id, end in (("a", {"reply": order(2)}), (b"\xff", {"failure": "語" * 500})):
            headers = {"reply-to": REPLIES, "correlation-id": correlation_id}
            await observer.send(library.topic, {"id": "q", "cents": 1}, headers=headers)
            await end_job(runner, await next_job(runner), **end)
        await send_value(library, order())  # This is no request, so its result is dropped.
        await end_job(runner, await next_job(runner), reply=order(3))
        await until_drained(observer, library.topic)
    replies = {one.header_map["correlation-id"]: one for one in await stored(observer, REPLIES)}
    assert replies.keys() == {"a", b"\xff"}
    assert json.loads(replies["a"].value) == {"id": "o-1", "cents": 2}
    assert "reply-error" not in replies["a"].header_map
    error = replies[b"\xff"].header_map["reply-error"]
    assert replies[b"\xff"].value is None
    assert "語" in error
    assert len(error.encode()) <= 1000


async def test_an_invalid_request_or_reply_is_reported(library, observer):
    letters = f"{library.topic}-dead"
    await observer.admin.create_topic(letters)
    await prepare(library, observer, dead_letter_topic=letters)
    async with serving(library, handler(library.topic, replies=True)):
        with fails("HandlerFailed", "HANDLER_FAILED") as caught:
            await request(library, {"text": "no order"})
    assert "InvalidBody: " in caught.value.fields["message"]
    assert [letter.value for letter in await stored(observer, letters, 1)] == [b"no order"]

    async with background(request(library, order())) as reply:
        (pulled,) = await observer.pull(library.topic, SUBSCRIPTION, wait_ms=10_000)
        await observer.reply(pulled.record, "no order")
        with fails("InvalidBody", "INVALID_BODY"):
            await reply


async def test_a_request_is_retried_until_its_reply_is_stored(library, observer):
    await create_queue(observer, library.topic, retry_delay_ms=1)
    headers = {"reply-to": REPLIES, "correlation-id": "a"}
    await observer.send(library.topic, {"id": "q", "cents": 1}, headers=headers)
    async with serving(library, handler(library.topic, replies=True)) as runner:
        await end_job(runner, await next_job(runner), reply=order(1))
        again = await next_job(runner)
        await observer.admin.create_topic(REPLIES)
        await end_job(runner, again, reply=order(2))
        await until_drained(observer, library.topic)
    assert [json.loads(one.value)["cents"] for one in await stored(observer, REPLIES)] == [2]


async def test_a_request_without_a_reply_ends(libraries, observer):
    async def scenario(library):
        with fails("NotFound", "TOPIC_NOT_FOUND"):
            await request(library, order(), reply_topic="missing")
        assert not await stored(observer, library.topic)

        async with asyncio.timeout(15):
            with fails("OutcomeUnknown", "TIMEOUT", outcome_known=False):
                await request(library, order(), timeout_ms=2_500)

        async with background(request(library, order())) as reply:
            await stored(observer, library.topic, 2)
            await library.client.call("close")
            with fails("Closed"):
                await reply

    for library in libraries:
        await prepare(library, observer)
    await in_parallel(libraries, scenario)
