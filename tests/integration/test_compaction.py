"""Backs up and restores a compacted topic on real nodes."""

import os

import pytest

from node.cli.backup import partition_copy
from node.local_cluster import LocalCluster
from node.v1 import backup_pb2 as pb
from quorumq import connect
from tests.integration.backups import contents, create, has_records, pull, restore

SETTINGS = {"retention_interval_ms": 50, "checkpoint_entries_max": 5, "tail_bytes_max": 1}


async def write_round(client, number):
    """Writes batches that will lose all, some and none of their records."""
    async with client.producer("t") as producer:
        for keys in ([b"hot"], [b"hot", b"cold%d" % number, b"hot"], [b"hot"], [b"hot"]):
            for key in keys:
                producer.send(os.urandom(1_000), key=key)
            await producer.flush()


@pytest.mark.longer
async def test_a_compacted_topic_survives_a_backup_round_trip(tmp_path, monkeypatch):
    monkeypatch.setattr(partition_copy, "PINNED_S", -1.0)
    async with (
        LocalCluster(1, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("t", compaction=True)
        for number in range(10):
            await write_round(client, number)
        await has_records(client, "t", 11)
        first_contents = await contents(client, "t")
        first, _ = await create(client, tmp_path)
        interruptions = [10]

        async def compact_meanwhile(request):
            if isinstance(request, pb.ExportRecordsRequest) and interruptions:
                await write_round(client, interruptions.pop())
                await has_records(client, "t", 12)

        second, _ = await create(client, tmp_path, compact_meanwhile)
        await restore(client, tmp_path, {"t": "one"}, backup_id=first.backup_id)
        await restore(client, tmp_path, {"t": "two"}, backup_id=second.backup_id)
        cluster.kill(1)
        await cluster.restart(1)

        assert await contents(client, "one") == first_contents
        assert await contents(client, "two") == await contents(client, "t")
        (partition,) = (await client.admin.describe_topic("two")).partitions
        assert partition.record_count == 12
        assert 12_000 < partition.stored_bytes < 14_000
        await client.admin.create_subscription("two", "q", kind="queue", start="earliest")
        pulled = await pull(client, "two", "q", 12)
        stored = [(record[1], record[2]) for record in await contents(client, "two")]
        assert sorted((one.record.offset, one.record.value) for one in pulled) == stored
        async with client.producer("one") as producer:
            await producer.send_and_wait(b"new", key=b"cold0")
        await has_records(client, "one", 11)
