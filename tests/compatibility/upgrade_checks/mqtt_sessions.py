"""MQTT maps to a topic of the earlier release, and a session moves between the nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from jepsen.clients import mqtt_packets as p
from jepsen.clients.mqtt import MqttLink
from node.local_cluster import LocalCluster
from node.local_node import LocalNode, free_ports
from quorumq import Client

_PATIENCE_S = 60.0


@asynccontextmanager
async def connected(node: LocalNode, client_id: str) -> AsyncIterator[MqttLink]:
    host, _, port = node.mqtt_endpoint.rpartition(":")
    link = MqttLink(5)
    link.socket, _ = await asyncio.get_running_loop().create_connection(
        lambda: link, host, int(port)
    )
    try:
        link.socket.write(p.encode_connect(client_id, clean_start=False, session_expiry=600))
        await link.expect(p.CONNACK, _PATIENCE_S)
        yield link
    finally:
        link.socket.abort()


def listen_after_restart(*nodes: LocalNode) -> None:
    """The earlier release would refuse the setting."""
    for node, port in zip(nodes, free_ports(len(nodes)), strict=True):
        node.settings.setdefault("mqtt_listen", f"127.0.0.1:{port}")


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    first, second, third = cluster.nodes.values()
    listen_after_restart(first, second, third)
    await client.admin.create_topic("mqtt-mapped")
    yield
    await client.mqtt.set_mapping("upgraded/#", topic="mqtt-mapped")
    async with connected(first, "upgraded-device") as device:
        device.send(p.Packet(p.SUBSCRIBE, 1, topic="upgraded/#", payload=b"\x02"))
        await device.expect(p.SUBACK, _PATIENCE_S)
    async with connected(second, "upgraded-publisher") as publisher:
        publisher.send(p.Packet(p.PUBLISH, 1, topic="upgraded/a", payload=b"kept", qos=2))
        await publisher.expect(p.PUBREC, _PATIENCE_S)
    assert (await client.routing.get_queue("mqtt-session-upgraded-device")).shared
    async with connected(third, "upgraded-device") as device:
        assert (await device.expect(p.PUBLISH, _PATIENCE_S)).payload == b"kept"
        await client.send("mqtt-mapped", b"out", key=b"upgraded/b")
        assert (await device.expect(p.PUBLISH, _PATIENCE_S)).payload == b"out"
    async with client.reader("mqtt-mapped", start="earliest", follow=False) as reader:
        assert [record.value async for record in reader] == [b"kept", b"out"]
