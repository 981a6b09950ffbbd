"""Real nodes offload to SeaweedFS, a real S3-compatible store, which listens on loopback only."""

import asyncio
import os

import pytest

from bench.object_store import BUCKET
from node.local_cluster import LocalCluster
from node.store.objects.locations import open_remote_store
from quorumq import connect
from tests.integration.backups import produce, values
from tests.integration.watching import until_none

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize("deletes", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
async def test_records_are_offloaded_read_and_deleted(s3, deletes):
    """The deletion waits for its grace period."""
    objects, sent = s3.client(), [os.urandom(500_000) for _ in range(24)]
    settings = {**s3.node_settings, "retention_interval_ms": 200, "remote_grace_ms": 1_000}

    async def segments():
        listed = await asyncio.to_thread(objects.list_objects_v2, Bucket=BUCKET)
        return [item["Key"] for item in listed["Contents"] if item["Key"].count("/") == 2]

    async def excess():
        (partition,) = (await client.admin.describe_topic("history")).partitions
        return max(0, 20 - partition.local_offset)

    async with LocalCluster(settings=settings) as cluster, await connect(cluster.servers) as client:
        await client.admin.create_topic("history", local_retention_bytes=2 << 20)
        await produce(client, "history", sent)
        await until_none(excess)
        assert await values(client, "history") == sent
        assert not any(
            node.remote_store_problem for node in (await client.admin.get_cluster()).nodes
        )

        store = open_remote_store(f"s3://{BUCKET}", s3.endpoint, None)
        whole = store.get(name := (await segments())[0])
        assert store.get(name, 10, 20) == whole[10:30]
        assert (store.get(name, len(whole) - 1, 5), store.get(name, len(whole), 5)) == (
            whole[-1:],
            b"",
        )
        assert store.get(f"{name}-absent", 0, 1) is None

        if deletes:
            await client.admin.delete_topic("history")
            await until_none(segments, within_s=90)
