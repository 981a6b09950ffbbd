"""Runners: several handlers, declarations, failures and one graceful shutdown."""

import asyncio
import json

from tests.integration.watching import until_none
from tests.languages.runners import (
    create_queue,
    end_job,
    handler,
    next_job,
    order,
    send_value,
    serving,
    stored,
)
from tests.languages.steps import SUBSCRIPTION, fails, until_drained, until_queue_has


async def test_a_failed_job_is_retried(library, observer):
    await create_queue(observer, library.topic, retry_delay_ms=1)
    await send_value(library, order())
    async with serving(library, handler(library.topic)) as runner:
        await end_job(runner, await next_job(runner), failure="the bank is down")
        job = await next_job(runner)
        await end_job(runner, job)
    assert (job["value"], job["record"]["failed_attempts"]) == (order(), 1)
    await until_drained(observer, library.topic)
    await library.until_logged("the bank is down")


async def test_a_handler_declares_its_queue_from_the_earliest_record(library, observer):
    existing, missing = library.topic, f"{library.topic}-new"
    await observer.admin.create_topic(existing, partitions=3)
    await send_value(library, order())
    handlers = handler(existing, declare=True), handler(missing, declare=True)
    async with serving(library, *handlers) as runner:
        await end_job(runner, await next_job(runner))

        async def undeclared():
            names = {one.topic for one in await observer.admin.list_subscriptions()}
            return {f"default/{missing}"} - names

        await until_none(undeclared)
    assert len((await observer.admin.describe_topic(existing)).partitions) == 3


async def test_records_of_one_key_wait_for_each_other(library, observer):
    await create_queue(observer, library.topic)
    for cents, key in enumerate((b"a", b"a", b"b")):
        await send_value(library, order(cents), key=key)
    async with serving(library, handler(library.topic, concurrency=3)) as runner:
        running = [await next_job(runner), await next_job(runner)]
        assert {job["record"]["offset"] for job in running} == {0, 2}
        for job in running:
            await end_job(runner, job)
        await end_job(runner, await next_job(runner))
    await until_drained(observer, library.topic)


async def test_a_handler_settles_its_record_in_a_transaction(library, observer):
    paid = f"{library.topic}-paid"
    await observer.admin.create_topic(paid)
    await create_queue(observer, library.topic)
    await send_value(library, order())
    async with serving(library, handler(library.topic)) as runner:
        forward = {"topic": paid, "value": order(9), "transactional": True}
        await end_job(runner, await next_job(runner), forward=forward)
    await until_drained(observer, library.topic)
    (payment,) = await stored(observer, paid, 1)
    assert json.loads(payment.value) == {"id": "o-1", "cents": 9}


async def test_a_stop_waits_for_the_handlers_of_all_subscriptions(library, observer):
    topics = library.topic, f"{library.topic}-2"
    for topic in topics:
        await create_queue(observer, topic)
        for cents in range(3):
            await send_value(library, order(cents), topic=topic)
    async with serving(library, *map(handler, topics)) as runner:
        jobs = [await next_job(runner), await next_job(runner)]
        await runner.call("stop")
        for topic in topics:
            await until_queue_has(observer, topic, leased_records=1, backlog_records=2)
        for job in jobs:
            assert not runner.run.done()
            await end_job(runner, job)
        await runner.run
    assert runner.events.empty()
    for topic in topics:
        await until_queue_has(observer, topic, ack_floor=1, leased_records=0, backlog_records=2)


async def test_a_handler_that_outlasts_the_shutdown_uses_no_attempt(library, observer):
    await create_queue(observer, library.topic, retry_delay_ms=60_000)
    await send_value(library, order())
    async with serving(library, handler(library.topic), shutdown_timeout_ms=100) as runner:
        await next_job(runner)
        await runner.call("stop")
        await asyncio.wait_for(runner.run, 10)
    (pulled,) = await observer.pull(library.topic, SUBSCRIPTION, wait_ms=10_000)
    assert pulled.failed_attempts == 0


async def test_a_consumer_that_fails_for_good_ends_the_runner(library, observer):
    doomed = f"{library.topic}-doomed"
    for topic in (library.topic, doomed):
        await create_queue(observer, topic)
        await send_value(library, order(), topic=topic)
    async with serving(library, handler(library.topic), handler(doomed)) as runner:
        jobs = {job["record"]["topic"]: job for job in [await next_job(runner) for _ in range(2)]}
        await end_job(runner, jobs[doomed])
        await until_drained(observer, doomed)
        await observer.admin.delete_subscription(doomed, SUBSCRIPTION)

        async def sessions_of_doomed():
            status = await library.client.call("status")
            return [one for one in status["consumers"] if one["topic"] == doomed and one["ready"]]

        await until_none(sessions_of_doomed)
        assert not runner.run.done()
        await end_job(runner, jobs[library.topic])
        with fails("NotFound", "SUBSCRIPTION_NOT_FOUND"):
            await runner.run
    await until_drained(observer, library.topic)


async def test_a_missing_subscription_is_not_created_unasked(library, observer):
    await library.create_topic()
    async with serving(library, handler(library.topic)) as runner:
        with fails("NotFound", "SUBSCRIPTION_NOT_FOUND"):
            await runner.run
    assert not await observer.admin.list_subscriptions(library.topic)
