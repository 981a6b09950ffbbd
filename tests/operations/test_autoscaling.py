"""Gives the manual's query for autoscalers to a real Prometheus."""

import re

import pytest
import yaml

from node.local_cluster import LocalCluster
from quorumq import RecordOptions, connect
from tests.integration.watching import until_none
from tests.operations.prometheus import scraping
from tests.tidy.source import ROOT

PAGE = (ROOT / "docs/clients/applications.md").read_text()


@pytest.mark.exhaustive
async def test_the_query_counts_the_records_that_workers_could_work_on(tmp_path):
    (resource,) = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
    (trigger,) = yaml.safe_load(resource)["spec"]["triggers"]

    async def differs_from(expected):
        found = [value for _, value in await prometheus.query(trigger["metadata"]["query"])]
        return found != [expected] and f"the query returns {found}"

    async with (
        LocalCluster(1) as cluster,
        connect(cluster.servers) as client,
        scraping(cluster, tmp_path) as prometheus,
    ):
        await client.admin.create_topic("orders", partitions=2)
        for name in ("billing", "shipping"):
            await client.admin.create_subscription("orders", name, kind="queue")
        await client.send("orders", b"later", options=RecordOptions(delay_ms=3_600_000))
        for number in range(6):
            await client.send("orders", b"order", partition=number % 2)
        (held,) = await client.pull("orders", "billing", wait_ms=30_000, lease_ms=600_000)
        await until_none(lambda: differs_from(6))

        await client.settle([held.receipt], "dead_letter")
        await until_none(lambda: differs_from(5))

        await client.admin.alter_subscription("orders", "billing", paused=True)
        await until_none(lambda: differs_from(0))
