"""A confirmed purge removes no more than was shown, and a move spares other subscriptions."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, methods
from quorumq.errors import FailedPrecondition
from quorumq.v1.admin_pb2 import PurgeRequest
from quorumq.v1.policies_pb2 import PreviewRemovalRequest

_TOPIC = "consented"
_DESTINATION = "consented-slow", "queue"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    await client.admin.create_topic(_TOPIC)
    for name in ("moved", "purged"):
        await client.admin.create_subscription(_TOPIC, name, kind="queue")
    await client.routing.declare_queue("consented-slow")
    for _ in range(4):
        await client.send(_TOPIC, b"job")
    await client.admin.seek(_TOPIC, "purged", 1, allow_data_loss=True)
    yield
    with pytest.raises(FailedPrecondition, match="would skip 1 message"):
        await client.admin.seek(_TOPIC, "purged", 2)
    operation = await client.admin.redrive(_TOPIC, unsettled_in="moved", destination=_DESTINATION)
    states = [state async for state in client.admin.watch_operation(operation.operation_id)]
    assert states[-1].steps_done == 4

    request = await _confirmed_purge(client)
    await client.send(_TOPIC, b"later")
    assert (await client.admin._call(methods.PURGE, request)).purged_records == 3


async def _confirmed_purge(client: Client) -> PurgeRequest:
    request = PurgeRequest(topic=_TOPIC, subscription="purged")
    preview = PreviewRemovalRequest(purge=request)
    request.consent = (await client.policies._call(methods.PREVIEW_REMOVAL, preview)).impact.consent
    return request
