"""Tests a limited move between real nodes, through the command, HTTP and the metrics."""

import asyncio
import os
import re

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import begun, quorumq
from tests.integration.http_client import HttpCaller
from tests.integration.metrics import metrics

SIZE = 6_000_000


@pytest.mark.exhaustive
async def test_a_move_shows_its_progress_and_ends_when_the_limit_is_lifted():
    settings = {"checkpoint_entries_max": 10}
    async with (
        LocalCluster(2, http=True, settings=settings) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("t", replication_factor=1)
        async with client.producer("t") as producer:
            for _ in range(60):
                await producer.send(os.urandom(SIZE // 60))
        (source,) = (await client.admin.metadata("t")).topics[0].partitions[0].replica_node_ids
        target = 3 - source
        refused = await quorumq(cluster, "cluster", "throttle", "1000")
        assert refused.code
        assert "bytes_per_s: 1000 is neither 0 nor within 64 KiB" in refused.err
        shown = "limit: 100 KiB/s\n"
        assert (await quorumq(cluster, "cluster", "throttle", "100KiB/s")).out == shown

        nodes = f"--from={source}", f"--to={target}"
        moving = await begun(cluster, "cluster", "move-replica", "t", "0", *nodes)
        try:
            async with asyncio.timeout(60):
                # The first reports may have no rate yet.
                report = re.compile(rb"copied .* of 5\.\d MiB at .* KiB/s, .* remaining")
                await anext(line async for line in moving.stderr if report.match(line))
                shown = (await quorumq(cluster, "cluster", "throttle")).out
                assert re.search(rf"{target} +catch-up +\S*t 0 .* 5\.\d MiB", shown)
                assert "1 running" in (await quorumq(cluster, "cluster", "status")).out
                values = await metrics(cluster.nodes[target])
                assert 0 < values["quorumq_transfer_remaining_bytes"] < SIZE
                await HttpCaller(cluster.nodes[1]).call("admin/SetTransferLimit", bytes_per_s=0)
                await moving.communicate()
        finally:
            if moving.returncode is None:
                moving.kill()
                await moving.wait()
        assert moving.returncode == 0
        reset = await quorumq(cluster, "--output=json", "cluster", "throttle", "--reset")
        assert reset.json["bytes_per_s"] is None
        assert "settings: unlimited\n" in (await quorumq(cluster, "cluster", "throttle")).out
