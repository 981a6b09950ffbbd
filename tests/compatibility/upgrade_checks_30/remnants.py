"""A waiting dead letter keeps an unused queue during the upgrade, and then outlasts it."""

from tests.compatibility.dead_letters import JOBS, reject
from tests.integration.backups import values
from tests.integration.watching import until_none


async def check(cluster, client):
    async def lacks_letters():
        return await values(client, "unused.failed") != JOBS[:5]

    async def remnants():
        return [
            one.name for one in await client.admin.list_topics() if "_deleted.unused" in one.name
        ]

    async def lacks_remnant():
        return not await remnants()

    route = {"dead_letter_exchange": "", "dead_letter_routing_key": "unused.failed"}
    await client.routing.declare_queue("unused", idle_expiry_ms=5_000, **route)
    await reject(client, "unused", JOBS[:5])
    yield
    assert not await remnants()
    assert (await client.routing.get_queue("unused")).name == "unused"
    yield
    await until_none(lacks_remnant)
    await client.routing.declare_queue("unused")
    await client.routing.declare_queue("unused.failed")
    await until_none(lacks_letters)
    await until_none(remnants)
