"""Earlier policies keep applying, and the Redis groups and MQTT sessions under them recover."""

from __future__ import annotations

from collections.abc import AsyncIterator

from redis.asyncio import Redis

from jepsen.clients import mqtt_packets as p
from node.local_cluster import LocalCluster
from quorumq import Client
from tests.compatibility.upgrade_checks.mqtt_sessions import connected
from tests.integration.watching import until_none

_PATIENCE_S = 60.0
_SESSION = "mqtt-session-ruled-device"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    node = cluster.nodes[1]

    async def await_letters(count: int) -> None:
        async def missing() -> int:
            return count - (await client.routing.get_queue("policy-letters")).ready_messages

        await until_none(missing)

    async def publish(payload: bytes) -> None:
        async with connected(node, "policy-sender") as sender:
            sender.send(p.Packet(p.PUBLISH, 1, topic="ruled/a", payload=payload, qos=1))
            assert (await sender.expect(p.PUBACK, _PATIENCE_S)).reason == 0

    async def read_entry(expected: bytes) -> None:
        async with Redis.from_url(node.redis_url, protocol=2) as redis:
            ((_, entries),) = await redis.xreadgroup("g", "c", {"ruled-stream": ">"}, count=1)
            assert entries[0][0] == expected

    await client.routing.declare_queue("policy-letters")
    await client.policies.set_policy("dated", "^ruled-stream$", message_ttl_ms=86_400_000)
    await client.policies.set_policy(
        "short",
        _SESSION,
        length_max=1,
        dead_letter_exchange="",
        dead_letter_routing_key="policy-letters",
    )
    async with Redis.from_url(node.redis_url, protocol=2) as redis:
        await redis.xgroup_create("ruled-stream", "g", "0", mkstream=True)
        for number in range(1, 6):
            await redis.xadd("ruled-stream", {"n": number}, id=f"{number}-0")
    async with connected(node, "ruled-device") as device:
        device.send(p.Packet(p.SUBSCRIBE, 1, topic="ruled/#", payload=b"\x01"))
        await device.expect(p.SUBACK, _PATIENCE_S)
    await publish(b"0")
    for stage in (1, 2, 3):
        await publish(b"%d" % stage)
        await await_letters(stage)
        await read_entry(b"%d-0" % stage)
        if stage == 2:
            yield

    async with Redis.from_url(node.redis_url, protocol=2) as redis:
        (group,) = await redis.xinfo_groups("ruled-stream")
    assert (group["last-delivered-id"], group["lag"], group["pending"]) == (b"3-0", 2, 3)
    await client.policies.delete_policy("short", allow_data_loss=True)
    await client.admin.redrive("policy-letters")
    async with connected(node, "ruled-device") as device:
        for payload in (b"3", b"0", b"1", b"2"):
            assert (await device.expect(p.PUBLISH, _PATIENCE_S)).payload == payload
