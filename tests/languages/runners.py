"""Steps for the tests of typed values and runners."""

from contextlib import asynccontextmanager, suppress

from clients.conformance.driver import AdapterFailed, LibraryError
from tests.integration.watching import until_none
from tests.languages.steps import SUBSCRIPTION, background, next_event


def order(cents=1250, *, name="o-1"):
    """Returns an order as a TYPED value."""
    return {"order": {"id": name, "cents": str(cents)}}


def handler(topic, kind="order", **options):
    return {"topic": topic, "subscription": SUBSCRIPTION, "type": kind, **options}


async def create_queue(observer, topic, **settings):
    await observer.admin.create_topic(topic)
    await observer.admin.create_subscription(topic, SUBSCRIPTION, kind="queue", **settings)


async def client_of(library):
    return library.client or await library.connect()


async def send_value(library, value, **arguments):
    client = await client_of(library)
    return await client.call("send", **{"topic": library.topic, "value": value, **arguments})


@asynccontextmanager
async def serving(library, *handlers, **options):
    """Yields a running runner, whose `run` is the task of that command. Stops it afterwards."""
    runner = await (await client_of(library)).open("runner", handlers=handlers)
    async with background(runner.call("run", **options)) as runner.run:
        try:
            yield runner
        finally:
            with suppress(LibraryError, AdapterFailed):
                await runner.call("stop")
        if not runner.run.done():
            await runner.run


async def next_job(runner):
    """Returns the event of the next call of a handler."""
    return await next_event(runner, "handle")


async def end_job(runner, job, **arguments):
    await runner.adapter.call("handler.finish", token=job["record"]["token"], **arguments)


async def stored(observer, topic, count=0):
    """Returns all records of a topic, once it has at least `count`."""
    records = []

    async def lacking():
        records[:] = [record async for record in observer.reader(topic, follow=False)]
        return max(0, count - len(records))

    await until_none(lacking)
    return records
