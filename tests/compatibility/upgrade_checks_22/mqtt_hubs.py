"""A session outgrows the old size of a catalog object, and a mapping takes Kafka's hash. An
unacknowledged message keeps its packet id."""

from __future__ import annotations

from collections.abc import AsyncIterator

from jepsen.clients import mqtt_packets as p
from jepsen.clients.mqtt import MqttLink
from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.compatibility.upgrade_checks.mqtt_sessions import connected

_PATIENCE_S = 60.0
_TOPICS = [f"hub/{number}/{'x' * 900}" for number in range(100)]


async def _subscribe(hub: MqttLink, topics: list[str]) -> set[int]:
    hub.socket.write(p.encode_filters(p.SUBSCRIBE, 1, topics, 5))
    return set((await hub.expect(p.SUBACK, _PATIENCE_S)).payload)


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    first, _, third = cluster.nodes.values()
    await client.admin.create_topic("hub-mapped")
    await client.mqtt.set_mapping("hub/#", topic="hub-mapped")
    async with connected(first, "hub") as hub:
        assert await _subscribe(hub, _TOPICS[:10]) == {1}
        await client.send("hub-mapped", b"held", key=_TOPICS[0].encode())
        packet_id = (await hub.expect(p.PUBLISH, _PATIENCE_S)).packet_id
    yield
    async with await connect(third.client_endpoint) as direct:
        mapping = await direct.mqtt.set_mapping("hub/#", topic="hub-mapped", kafka_key_hash=True)
    assert mapping.kafka_key_hash
    async with connected(third, "hub") as hub:
        assert (await hub.expect(p.PUBLISH, _PATIENCE_S)).packet_id == packet_id
        assert await _subscribe(hub, _TOPICS) == {1}
        for topic in (_TOPICS[1], _TOPICS[20], _TOPICS[-1]):
            await client.send("hub-mapped", b"new", key=topic.encode())
            assert (await hub.expect(p.PUBLISH, _PATIENCE_S)).topic == topic
