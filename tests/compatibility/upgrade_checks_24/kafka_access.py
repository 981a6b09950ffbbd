"""A password of the release keeps its salt when it is changed."""

from __future__ import annotations

from collections.abc import AsyncIterator

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.kafka.wire import WireConnection

_USER = "rotated"


def _salt(endpoint: str) -> bytes:
    with WireConnection(endpoint) as connection:
        connection.call("SaslHandshake", 1, mechanism="SCRAM-SHA-256")
        answer = connection.call("SaslAuthenticate", 2, auth_bytes=f"n,,n={_USER},r=a".encode())
    return bytes(answer.auth_bytes).split(b",")[1]


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    node = cluster.nodes[1]
    await client.security.create_user(_USER, password="the first password")
    await client.security.alter_user(_USER, password="the second password")
    yield
    salt = _salt(node.kafka_endpoint)
    await client.security.alter_user(_USER, password="the third password")
    assert _salt(node.kafka_endpoint) == salt
