"""The sessions and wills that release 5d78f39d stored follow their users after an upgrade."""

from __future__ import annotations

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from jepsen.clients.mqtt import MqttIndeterminate, MqttLink
from node.local_cluster import LocalCluster
from node.local_node import LocalNode
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import SETTINGS, upgrade_all

PASSWORD = "only for this test"


async def visit(node: LocalNode, user: str, client_id: str) -> None:
    """Leaves a session, and a will that the next visit makes due."""
    host, _, port = node.mqtt_endpoint.rpartition(":")
    link = MqttLink(5)
    link.socket, _ = await asyncio.get_running_loop().create_connection(
        lambda: link, host, int(port)
    )
    will = p.message(client_id, b"gone", 1, retain=True, will_delay=600)
    login = {"user": user, "password": PASSWORD} if user else {}
    try:
        link.socket.write(p.encode_connect(client_id, session_expiry=600, will=will, **login))
        await link.expect(p.CONNACK, 60.0)
    finally:
        link.socket.abort()


@pytest.mark.exhaustive
async def test_older_sessions_and_wills_follow_their_users(release: Releases) -> None:
    old, settings = release("5d78f39d").environment, {**SETTINGS, "auth_mode": "permissive"}
    async with (
        LocalCluster(environment=old, settings=settings, mqtt=True) as cluster,
        await connect(cluster.servers) as client,
    ):
        security, node = client.security, cluster.nodes[1]
        for user in ("ann", "bob"):
            await security.create_user(user, password=PASSWORD)
            await security.grant(user, "produce", topic="mqtt-topic:default/#")
            await visit(node, user, f"{user}-old")
            await visit(node, user, f"{user}-other")
        await upgrade_all(cluster, client)

        assert await security.delete_user("ann") == 2
        await security.set_quota(principal="bob", mqtt_sessions_max=2)
        with pytest.raises(MqttIndeterminate, match="quota of 2 MQTT sessions"):
            await visit(node, "bob", "bob-new")
        await security.remove_quota(principal="bob")
        await visit(node, "bob", "bob-new")
        for client_id in ("ann-old", "ann-other", "bob-old", "bob-other"):
            await visit(node, "", client_id)
        assert [one.topic for one in await client.mqtt.list_retained()] == ["bob-old", "bob-other"]
