"""No node stores an entry on MQTT topics or Redis channels until all nodes know such entries."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect, errors

PRINCIPAL = "group:devices"
RESOURCES = ["mqtt-topic:default/lamp", "redis-channel:default/inbox*"]


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    yield
    for node_id, refusal in (1, errors.FeatureNotEnabled), (2, errors.InvalidRequest):
        async with await connect(cluster.nodes[node_id].client_endpoint) as direct:
            for resource in RESOURCES:
                with pytest.raises(refusal):
                    await direct.security.grant(PRINCIPAL, "consume", topic=resource)
    yield
    for resource in RESOURCES:
        assert await client.security.grant(PRINCIPAL, "consume", topic=resource) == 1
    assert sorted(one.topic for one in await client.security.list_acls(PRINCIPAL)) == RESOURCES
