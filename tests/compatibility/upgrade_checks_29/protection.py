"""Nothing can be protected until all nodes enforce it, and then older topics can be too."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from quorumq.errors import FailedPrecondition, FeatureNotEnabled

_TOPIC = "guarded"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.admin.create_topic(_TOPIC)
    await client.send(_TOPIC, b"order")
    yield
    async with await connect(cluster.nodes[1].client_endpoint) as upgraded:
        with pytest.raises(FeatureNotEnabled):
            await upgraded.admin.alter_topic(_TOPIC, protected=True)
        with pytest.raises(FeatureNotEnabled):
            await upgraded.admin.create_topic("guarded-new", protected=True)
        with pytest.raises(FeatureNotEnabled):
            await upgraded.policies.set_policy("guard", "^guarded$", protected=True)
    yield
    await client.admin.alter_topic(_TOPIC, protected=True)
    with pytest.raises(FailedPrecondition, match="is protected"):
        await client.admin.delete_topic(_TOPIC)
    await client.admin.alter_topic(_TOPIC, protected=False)
    await client.admin.delete_topic(_TOPIC)
