"""The status that a readiness probe asks for, and its changes."""

import asyncio

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.watching import until_none
from tests.languages.runners import create_queue
from tests.languages.steps import SUBSCRIPTION, background, in_parallel, next_event


async def watched(client, reason=...):
    """Returns the next status that was reported, or else the next one with this error."""
    while True:
        status = (await next_event(client, "status"))["status"]
        if reason is ... or status.get("error", {}).get("reason") == reason:
            return status


async def until_status(client, condition):
    found = []

    async def unfit():
        found[:] = [await client.call("status")]
        return None if condition(found[0]) else found[0]

    await until_none(unfit)
    return found[0]


async def test_the_status_follows_a_consumers_life(library, observer):
    await create_queue(observer, library.topic)
    client = await library.connect()
    assert await client.call("status") == {"ready": True, "consumers": []}
    consumer = await library.consumer()
    described = {"topic": library.topic, "subscription": SUBSCRIPTION, "ready": True}
    assert await client.call("status") == {"ready": True, "consumers": [described]}

    async with background(client.call("watch_status")) as watching:
        assert (await watched(client))["ready"]
        await observer.admin.delete_subscription(library.topic, SUBSCRIPTION)
        status = await watched(client)
        (failed,) = status["consumers"]
        assert (status["ready"], status.get("error"), failed["ready"]) == (False, None, False)
        assert failed["error"]["reason"] == "SUBSCRIPTION_NOT_FOUND"

        await asyncio.gather(consumer.call("close"), return_exceptions=True)
        assert await watched(client) == {"ready": True, "consumers": []}
        await client.call("close")
        assert not (await watched(client, "CLOSED"))["ready"]
        await watching
    assert (await client.call("status"))["error"]["reason"] == "CLOSED"


async def test_only_the_loss_of_a_majority_changes_the_status(libraries, cluster, observer):
    for library in libraries:
        await create_queue(observer, library.topic)
        await library.connect()
    consumers = {library: await library.consumer() for library in libraries}
    watching = [asyncio.ensure_future(one.client.call("watch_status")) for one in libraries]

    async def is_ready(library):
        assert (await watched(library.client))["ready"]

    async def still_works(library):
        await library.produce([{"value": b"job"}])
        assert (await consumers[library].call("receive", timeout_ms=30_000))["record"]
        assert library.client.events.empty()

    async def has_no_leader(library):
        await watched(library.client, "NO_LEADER")
        status = await until_status(library.client, lambda now: not now["consumers"][0]["ready"])
        assert status["consumers"][0]["error"]["class"] == "Unavailable"

    async def recovers(library):
        while not (await watched(library.client))["ready"]:
            pass
        await library.client.call("close")

    await in_parallel(libraries, is_ready)
    cluster.kill(1)
    await in_parallel(libraries, still_works)
    cluster.kill(2)
    await in_parallel(libraries, has_no_leader)
    await cluster.start()
    await in_parallel(libraries, recovers)
    await asyncio.gather(*watching)


async def test_a_replaced_cluster_is_reported(library_of, languages, tmp_path):
    async with LocalCluster(1, base_dir=tmp_path) as cluster:
        libraries = [await library_of(language, cluster.servers) for language in languages]
        async with connect(cluster.servers) as observer:
            for library in libraries:
                await create_queue(observer, library.topic)
                await library.consumer()
        cluster.kill(1)

        async def is_unreachable(library):
            status = await library.client.call("status")  # The first request waits for a check.
            assert (status["ready"], status["error"]["reason"]) == (False, "UNREACHABLE")

        async def is_foreign(library):
            def both_know(now):
                errors = now.get("error", {}), now["consumers"][0].get("error", {})
                return all(error.get("reason") == "WRONG_CLUSTER" for error in errors)

            assert not (await until_status(library.client, both_know))["ready"]

        await in_parallel(libraries, is_unreachable)
        cluster.wipe(1)
        await cluster.start()
        await in_parallel(libraries, is_foreign)
        await asyncio.gather(*(library.close() for library in libraries))
