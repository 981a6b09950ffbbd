"""A session and a shared subscription lose the length limit that the old release has stored."""

from jepsen.clients import mqtt_packets as p
from tests.compatibility.upgrade_checks.mqtt_sessions import connected
from tests.integration.backups import produce
from tests.integration.watching import until_none

FORMER_LENGTH, FORMER_BYTES = 100_000, 1 << 30
_FILTERS = {"mqtt-session-sleeper": "limits", "mqtt-share-group/limits": "$share/group/limits"}
_PATIENCE_S = 60.0


async def check(cluster, client):
    async def add_and_expect(count, waiting):
        async def has_other_length():
            found = [(await client.routing.get_queue(name)).account.waiting for name in _FILTERS]
            return found if found != [waiting] * len(found) else None

        for topic in topics:
            await produce(client, topic, [b""] * count)
        await until_none(has_other_length)

    async def size_limits():
        return {
            (await client.admin.describe_topic(one)).topic.config.retention_bytes for one in topics
        }

    async with connected(cluster.nodes[1], "sleeper") as device:
        for number, topic_filter in enumerate(_FILTERS.values(), 1):
            device.send(p.Packet(p.SUBSCRIBE, number, topic=topic_filter, payload=b"\x01"))
            await device.expect(p.SUBACK, _PATIENCE_S)
    topics = [(await client.routing.get_queue(name)).topic for name in _FILTERS]
    assert await size_limits() == {FORMER_BYTES}
    await add_and_expect(FORMER_LENGTH + 5, waiting=FORMER_LENGTH)
    yield
    assert await size_limits() == {0}
    await add_and_expect(5, waiting=FORMER_LENGTH + 5)
