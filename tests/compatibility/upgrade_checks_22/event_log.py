"""The event log begins once all nodes can apply its command, and covers the older queues."""

from __future__ import annotations

from collections.abc import AsyncIterator

import grpc
import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, QuorumqError
from quorumq.v1.admin_pb2_grpc import AdminServiceStub
from quorumq.v1.events_pb2 import ListEventsRequest
from quorumq.v1.queues_pb2 import PurgeQueueRequest
from quorumq.v1.routing_pb2_grpc import RoutingServiceStub

QUEUE = "logged"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async def fill(count: int) -> None:
        for _ in range(count):
            await client.routing.publish("", b"job", routing_key=QUEUE)

    await client.routing.declare_queue(QUEUE)
    await fill(1)
    yield
    await fill(2)
    async with grpc.aio.insecure_channel(cluster.nodes[1].client_endpoint) as upgraded:
        purged = await RoutingServiceStub(upgraded).PurgeQueue(PurgeQueueRequest(name=QUEUE))
        assert purged.purged_messages == 3
        assert not (await AdminServiceStub(upgraded).ListEvents(ListEventsRequest())).events
    yield
    await fill(4)
    await client.routing.purge_queue(QUEUE)
    await client.routing.delete_queue(QUEUE)
    events = await client.admin.list_events(queue=QUEUE)
    found = [(one.operation, one.messages) for one in events]
    assert found == [("DeleteQueue", 0), ("PurgeQueue", 4)]
    with pytest.raises(QuorumqError, match="anonymous deleted it at"):
        await client.routing.get_queue(QUEUE)
