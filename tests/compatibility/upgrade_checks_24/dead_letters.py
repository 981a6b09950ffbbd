"""Dead letters stay in transit throughout the upgrade, and then reach each destination once."""

from tests.compatibility.dead_letters import JOBS, publishing, reject, until_settled
from tests.integration.backups import pull, values
from tests.integration.watching import until_none


async def check(cluster, client):
    routing = client.routing
    await client.admin.create_topic("letters.held")
    await client.admin.create_subscription(
        "letters.held", "queue", kind="queue", dead_letter_topic="letters.late"
    )
    await reject(client, "letters.held", JOBS)
    await routing.declare_exchange("letters", "fanout")
    await routing.declare_queue("letters.jobs", dead_letter_exchange="letters", prefers_shared=True)
    await routing.declare_queue("letters.all")
    await routing.bind("letters", queue="letters.all")
    await reject(client, "letters.jobs", JOBS[:10])
    await routing.declare_queue("letters.due")
    await routing.declare_queue(
        "letters.delay",
        message_ttl_ms=100,
        dead_letter_exchange="",
        dead_letter_routing_key="letters.due",
        prefers_shared=True,
    )
    async with publishing(client, "letters.delay") as sent:
        await reject(client, "letters.jobs", JOBS[10:20])
        yield
    await until_settled(client, "letters.delay")
    assert sorted(await values(client, "letters.due"), key=int) == sent
    await client.admin.create_topic("letters.late")
    await until_settled(client, "letters.held")
    assert await values(client, "letters.late") == JOBS

    await until_settled(client, "letters.jobs")
    await check_at_least_once(client)


async def check_at_least_once(client):
    routing = client.routing
    await routing.declare_queue("letters.few", length_max=5, overflow="reject-publish")
    await routing.bind("letters", queue="letters.few")
    await client.policies.set_policy(
        "letters",
        pattern="^letters.jobs$",
        overflow="reject-publish",
        dead_letter_strategy="at-least-once",
    )
    await reject(client, "letters.jobs", JOBS[20:])

    async def is_moving():
        return (await routing.get_queue("letters.jobs")).account.waiting_dead_letters != 5

    await until_none(is_moving)
    pulled = await pull(client, "letters.few", "queue", 10)
    assert [one.record.value for one in pulled] == JOBS[20:]
    await until_settled(client, "letters.jobs")
    assert await values(client, "letters.all") == JOBS
    assert (await routing.get_queue("letters.jobs")).account.dead_lettered == len(JOBS)
