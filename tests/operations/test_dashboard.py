"""Runs the Grafana dashboard's queries on a real Prometheus that scrapes a working cluster."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from string import Template

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.errors import TopicNotFound
from tests.operations.prometheus import scraping
from tests.tidy.source import ROOT

DASHBOARD = json.loads((ROOT / "deploy/grafana-dashboard.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
TARGETS = [(panel["title"], target) for panel in PANELS for target in panel["targets"]]
VARIABLES = {variable["name"]: variable for variable in DASHBOARD["templating"]["list"]}
# What Grafana substitutes when the dashboard is opened.
SELECTED = {"job": "quorumq", "__rate_interval": "10s", "__range": "1h"}
SELECTED |= {name: VARIABLES[name]["allValue"] for name in ("instance", "topic")}


async def query_panel(prometheus, expression):
    return await prometheus.query(Template(expression).substitute(SELECTED))


async def wait_for(prometheus, title, condition):
    expression = next(target["expr"] for name, target in TARGETS if name == title)
    await wait_for_series(prometheus, expression, condition)


async def wait_for_series(prometheus, expression, condition):
    async with asyncio.timeout(60):
        while not any(condition(value) for _, value in await query_panel(prometheus, expression)):  # noqa: ASYNC110
            await asyncio.sleep(0.3)


async def cause_traffic(client):
    await client.admin.create_topic("orders", partitions=3)
    await client.admin.create_topic("failed")
    await client.admin.create_subscription(
        "orders", "billing", kind="queue", dead_letter_topic="failed", retry_delay_ms=60_000
    )
    async with client.consumer("orders", "billing") as consumer:
        while True:
            for _ in range(3):
                await client.send("orders", b"order")
            (await anext(consumer)).ack()
            (await anext(consumer)).retry()
            (await anext(consumer)).dead_letter()
            async with client.reader("orders", max_records=1) as reader:
                await reader.getmany()
            with pytest.raises(TopicNotFound):
                await client.admin.describe_topic("missing")
            await asyncio.sleep(0.2)


async def wait_for_all_queries(prometheus):
    waiting = list(TARGETS)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(60):
            while waiting:
                for title, target in list(waiting):
                    if series := await query_panel(prometheus, target["expr"]):
                        waiting.remove((title, target))
                        legend = re.findall(r"{{(\w+)}}", target["legendFormat"])
                        assert all(labels.keys() >= {*legend} for labels, _ in series), title
                await asyncio.sleep(0.3)
    assert waiting == []


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_every_query_returns_data_and_the_health_row_tells_the_truth(tmp_path):
    async with LocalCluster(secure=True) as cluster, scraping(cluster, tmp_path) as prometheus:
        # A cluster without topics shows zeros, not "No data".
        for panel in PANELS:
            if panel["type"] == "stat" and panel["title"] != "Least free disk":
                await wait_for(prometheus, panel["title"], lambda value: value == 0)

        client = await connect(cluster.servers, **cluster.client_options)
        async with client, asyncio.TaskGroup() as tasks:
            traffic = tasks.create_task(cause_traffic(client))
            await wait_for_all_queries(prometheus)
            for title in ("Backlog", "Oldest unsettled", "Dead letters", "Records per second"):
                await wait_for(prometheus, title, lambda value: value > 0)
            traffic.cancel()

        for name, count in {"job": 1, "instance": 3, "topic": 2}.items():
            query = Template(VARIABLES[name]["query"]).substitute(SELECTED)
            ((selector, label),) = re.findall(r"^label_values\((.+), (\w+)\)$", query)
            values = await prometheus.get(f"label/{label}/values", **{"match[]": selector})
            assert len(values) == count, name

        cluster.kill(3)
        await wait_for(prometheus, "Nodes down", lambda value: value == 1)
        await wait_for(prometheus, "Under-replicated", lambda value: value == 4)
        for alert in ("QuorumqNodeDown", "QuorumqNodeUnreachable", "QuorumqDeadLetters"):
            await wait_for_series(prometheus, f'ALERTS{{alertname="{alert}"}}', bool)
        (group,) = (await prometheus.get("rules"))["groups"]
        assert {rule["health"] for rule in group["rules"]} == {"ok"}


async def test_every_panel_uses_the_data_source_variable():
    assert VARIABLES["datasource"]["type"] == "datasource"
    users = [*PANELS, *(target for _, target in TARGETS)]
    assert {user["datasource"]["uid"] for user in users} == {"${datasource}"}
    assert len({panel["id"] for panel in DASHBOARD["panels"]}) == len(DASHBOARD["panels"])
