"""Dead letters that waited before the upgrade reach a replaced queue, or can be discarded."""

from tests.compatibility.dead_letters import JOBS, reject, until_settled
from tests.integration.backups import values
from tests.integration.watching import until_none


async def check(cluster, client):
    routing = client.routing
    await routing.declare_exchange("owed", "fanout")
    await routing.declare_queue("owed.audit")
    await routing.declare_queue("owed.full", length_max=0, overflow="reject-publish")
    for name in "owed.audit", "owed.full":
        await routing.bind("owed", queue=name)
    for name, exchange in ("owed.jobs", "owed"), ("owed.strays", "owed.missing"):
        await routing.declare_queue(
            name,
            dead_letter_exchange=exchange,
            dead_letter_strategy="at-least-once",
            overflow="reject-publish",
        )
        await reject(client, name, JOBS[:10])
    await reject(client, "owed.jobs", JOBS[10:20])
    yield

    async def until_waiting(name, reason):
        async def has_other_reason():
            return reason not in (await routing.get_queue(name)).account.dead_letter_wait_reason

        await until_none(has_other_reason)

    await until_waiting("owed.strays", "does not exist")
    assert await client.admin.discard_waiting_dead_letters("owed.strays", "queue") == 10
    await routing.delete_exchange("owed")
    await until_waiting("owed.jobs", "does not exist")
    await routing.delete_queue("owed.full")
    await routing.declare_queue("owed.full")
    await routing.declare_exchange("owed", "fanout")
    for name in "owed.full", "owed.audit":
        await routing.bind("owed", queue=name)
    await until_settled(client, "owed.jobs")
    assert await values(client, "owed.full") == await values(client, "owed.audit") == JOBS[:20]
