"""The release has transcoded its Kafka batches, and every reader gets those and unchanged ones."""

from tests.compatibility.upgrade_checks_30 import kafka_batches


async def check(cluster, client):
    stages = kafka_batches.check(cluster, client)
    await anext(stages)
    yield
    async for _ in stages:
        pass
