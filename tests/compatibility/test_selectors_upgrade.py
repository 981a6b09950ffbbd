"""Tests selectors and message groups across a rolling upgrade from a release without them."""

from __future__ import annotations

from functools import partial

import grpc
import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.v1.admin_pb2 import SUBSCRIPTION_KIND_QUEUE as QUEUE
from quorumq.v1.admin_pb2 import BrowseRecordsRequest, CreateSubscriptionRequest
from quorumq.v1.admin_pb2_grpc import AdminServiceStub
from quorumq.v1.messaging_pb2 import ConsumeRequest, PullRequest
from quorumq.v1.messaging_pb2_grpc import MessagingServiceStub
from tests.compatibility.releases import Releases
from tests.compatibility.test_upgrade import SETTINGS, outdated, upgrade
from tests.integration.watching import until_none

RED = "color = 'red'"


async def consumed(client, subscription: str, **options) -> bytes:
    async with client.consumer("load", subscription, window_records=1, **options) as consumer:
        record = await anext(consumer)
        record.ack()
        await record.settled()
        return record.value


@pytest.mark.exhaustive
async def test_they_are_refused_until_all_nodes_are_upgraded(release: Releases) -> None:
    cluster = LocalCluster(environment=release("a23290fc").environment, settings=SETTINGS)
    async with cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("load")
        await client.admin.create_subscription("load", "q", kind="queue")
        async with client.producer("load") as producer:
            for number, color in enumerate(["blue", "red", "blue", "red"]):
                await producer.send_and_wait(b"%d" % number, key=b"a", headers={"color": color})

        await upgrade(cluster, client, 1)
        # The client would also turn to the old nodes, which do not know the fields.
        async with grpc.aio.insecure_channel(cluster.nodes[1].client_endpoint) as channel:
            messaging, admin = MessagingServiceStub(channel), AdminServiceStub(channel)
            names = {"topic": "load", "subscription": "q", "selector": RED}
            create = partial(CreateSubscriptionRequest, topic="load", name="new")
            for call in (
                messaging.Pull(PullRequest(request_id="1", **names)),
                messaging.Consume([ConsumeRequest(open=names)]).read(),
                admin.BrowseRecords(BrowseRecordsRequest(**names)),
                admin.CreateSubscription(create(config={"kind": QUEUE, "message_groups": True})),
                admin.CreateSubscription(create(config={"kind": QUEUE, "selector": RED})),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match="version"):
                    await call

        for node_id in (2, 3):
            await upgrade(cluster, client, node_id)
        await until_none(lambda: outdated(cluster, client))
        assert await consumed(client, "q", selector=RED) == b"1"
        assert [one.record.value for one in await client.pull("load", "q", 9, selector=RED)] == [
            b"3"
        ]
        assert await consumed(client, "q") == b"0"
        await client.admin.create_subscription(
            "load", "grouped", kind="queue", start="earliest", message_groups=True
        )
        (held,) = await client.pull("load", "grouped", lease_ms=120_000)
        for node_id in cluster.nodes:
            await upgrade(cluster, client, node_id)
        assert (held.record.value, await client.pull("load", "grouped", wait_ms=500)) == (b"0", [])
