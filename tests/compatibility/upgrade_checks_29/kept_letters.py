"""Queues from before the upgrade keep their dead letters, and pass them on to a later route."""

from tests.compatibility.dead_letters import JOBS, reject, until_settled
from tests.integration.backups import values
from tests.integration.watching import until_none


async def check(cluster, client):
    routing = client.routing
    await routing.declare_exchange("kept", "fanout")
    await routing.declare_queue("kept.plain")
    await routing.declare_queue("kept.routed", dead_letter_exchange="kept")
    yield

    async def until_kept(name, count):
        async def has_other_count():
            return (await routing.get_queue(name)).account.kept_dead_letters != count

        await until_none(has_other_count)

    for name in "kept.plain", "kept.routed":
        await reject(client, name, JOBS[:10])
        await until_kept(name, 10)
    await client.admin.redrive("kept.plain", kept_by="queue")
    await until_kept("kept.plain", 0)
    assert (await routing.get_queue("kept.plain")).ready_messages == 10
    await routing.declare_queue("kept.failed")
    await routing.bind("kept", queue="kept.failed")
    await until_settled(client, "kept.routed")
    assert await values(client, "kept.failed") == JOBS[:10]
