"""Topics record their denied sources, also for routes from before the upgrade."""

from tests.integration.watching import until_none


async def check(cluster, client):
    async def sources():
        return (await client.admin.describe_topic("denied-tap")).topic.denied_sources

    async def missing():
        return None if await sources() == ["default/denied-source"] else "the denied source"

    await client.routing.declare_exchange("denied-source", "fanout", durable=True)
    await client.routing.declare_queue("denied-tap")
    await client.routing.bind("denied-source", queue="denied-tap")
    await client.security.grant("group:tap", "consume", topic="default/denied-source", deny=True)
    yield
    await until_none(missing)
