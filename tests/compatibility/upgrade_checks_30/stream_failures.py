"""A stream's failing record is retried through nodes of both releases, and can be moved later."""

import pytest

from quorumq import connect, errors
from tests.conformance.failing_streams import BAD
from tests.integration.backups import values
from tests.integration.watching import in_sync, until_none

TOPIC = "failing"
LETTERS = "failing.letters"
STREAM = "audit"


async def _check_retries(endpoint):
    async with await connect(endpoint) as client, client.consumer(TOPIC, STREAM) as consumer:
        (await anext(consumer)).retry(delay_ms=10)
        (await anext(consumer)).dead_letter()
        assert (await anext(consumer)).failed_attempts == 2


async def check(cluster, client):
    async def lacks_letter():
        return await values(client, LETTERS) != [BAD]

    await client.admin.create_topic(TOPIC, partitions=1)
    await client.admin.create_topic(LETTERS, partitions=1)
    await client.admin.create_subscription(TOPIC, STREAM, kind="stream")
    await client.send(TOPIC, BAD)
    yield
    await in_sync(client, TOPIC)
    for node_id in (1, 2):
        await client.admin.transfer_leader(TOPIC, 0, to_node_id=node_id)
        await _check_retries(cluster.nodes[node_id].client_endpoint)
    for settings in ({"paused": True}, {"dead_letter_topic": LETTERS}):
        async with await connect(cluster.nodes[1].client_endpoint) as upgraded:
            with pytest.raises(errors.FeatureNotEnabled):
                await upgraded.admin.alter_subscription(TOPIC, STREAM, **settings)
    yield
    await client.admin.alter_subscription(TOPIC, STREAM, dead_letter_topic=LETTERS)
    async with client.consumer(TOPIC, STREAM) as consumer:
        (await anext(consumer)).dead_letter()
    await until_none(lacks_letter)
    assert (await client.admin.positions(TOPIC, STREAM))[0].position == 1
