"""The old release's topic can be protected."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client
from quorumq.errors import FailedPrecondition

_TOPIC = "guarded"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.admin.create_topic(_TOPIC)
    await client.send(_TOPIC, b"order")
    yield
    await client.admin.alter_topic(_TOPIC, protected=True)
    with pytest.raises(FailedPrecondition, match="is protected"):
        await client.admin.delete_topic(_TOPIC)
    await client.admin.alter_topic(_TOPIC, protected=False)
    await client.admin.delete_topic(_TOPIC)
