"""The alerts of records that nobody processes."""

import pytest

from node.local_cluster import LocalCluster
from node.server.observability.subscription_metrics import SUBSCRIPTIONS_SHOWN_MAX
from quorumq import connect
from tests.operations.alerts.harness import run, scenario, watched


@pytest.mark.exhaustive
@scenario(fires=["NobodyConsumes"], follows=["operations.md#managing-subscriptions"])
async def test_a_stuck_queue_among_many_is_named_and_purged():
    cluster = LocalCluster(1)
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        declare = client.routing.declare_queue
        for number in range(SUBSCRIPTIONS_SHOWN_MAX):
            await declare(f"empty-{number}")
        await declare("payments")
        await client.send("payments", b"payment")
        await alerts.until_firing("NobodyConsumes", topic="default/payments")
        await run(cluster, "queue purge payments --yes")
        await alerts.until_quiet()


@scenario(fires=["RetentionDropsRecords"])
async def test_retention_removes_an_unsettled_record():
    cluster = LocalCluster(1, settings={"retention_interval_ms": 500})
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        await client.admin.create_subscription("orders", "billing", kind="queue", start="earliest")
        await client.admin.alter_topic("orders", retention_ms=1_000, allow_data_loss=True)
        await alerts.until_firing("RetentionDropsRecords")


@pytest.mark.exhaustive
@scenario(fires=["RetentionDropsRecords", "RecordsLostToRetention"])
async def test_only_a_ticket_remains_once_retention_is_raised():
    cluster = LocalCluster(1, settings={"retention_interval_ms": 500})
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        await client.admin.create_subscription("orders", "billing", kind="queue", start="earliest")
        await client.admin.alter_topic("orders", retention_ms=1_000, allow_data_loss=True)
        await alerts.until_firing("RetentionDropsRecords")
        await run(cluster, "topic alter orders --retention 7d")
        await alerts.until_quiet(except_for="RecordsLostToRetention")
        await alerts.until_firing("RecordsLostToRetention")
