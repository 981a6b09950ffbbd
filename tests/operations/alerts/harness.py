"""Watches the alerts of real nodes while a test causes a failure and follows its runbook.

The rules are those of deploy/alerts.yml with shorter waits; test_alerts.py checks the real ones.
Tickets that count events keep their windows, so a loss or an error during a runbook fails the test.
"""

import asyncio
import re
import time
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import wraps
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from quorumq import connect
from tests.integration.command import quorumq
from tests.integration.metrics import get
from tests.integration.watching import until_none
from tests.operations.prometheus import INTERVAL_S, RULES, scraping

SOON_DEAD = {"dead_after_ms": 3_000}
WITHIN_S = 100
# These depend on the speed and the other users of the machine that runs the test.
_OF_THE_MACHINE = ("QuorumqSlowDisk", "QuorumqNodeStalls", "QuorumqDiskFilling")
_fired = ContextVar("fired")


def scenario(*, fires=(), follows=()):
    """Declares the alerts that a test must see firing, and the sections of docs/operate that it
    follows. Names of alerts omit `Quorumq`."""

    def decorate(test):
        @wraps(test)
        async def checked(**fixtures):
            _fired.set(set())
            await test(**fixtures)
            assert _fired.get() == set(fires)

        checked.fires = fires
        checked.follows = follows
        return pytest.mark.timeout(6 * WITHIN_S)(checked)

    return decorate


class Alerts:
    def __init__(self, prometheus):
        self._prometheus = prometheus
        self.scrape = prometheus.scrape

    async def until_firing(self, name, **labels):
        wanted = {"alertname": f"Quorumq{name}", "alertstate": "firing", **labels}
        async for active in self._polls(f"no {wanted}"):
            if any(wanted.items() <= alert.items() for alert in active):
                _fired.get().add(name)
                return

    async def until_quiet(self, *, except_for=None):
        """Waits until no alert has been pending or firing for two scrapes of every node."""
        if except_for:
            assert RULES[f"Quorumq{except_for}"]["labels"]["severity"] == "ticket"
        quiet_since = time.time()
        async for active in self._polls("alerts remain"):
            names = {alert["alertname"].removeprefix("Quorumq") for alert in active}
            scrapes = await self._prometheus.query("evaluated_scrape_time")
            times = {labels["instance"]: value for labels, value in scrapes}
            if names - {except_for} or times.keys() != self._prometheus.instances:
                quiet_since = time.time()
            elif min(times.values()) > quiet_since + INTERVAL_S:
                return

    async def _polls(self, failure):
        deadline = time.monotonic() + WITHIN_S
        while True:
            active = [labels for labels, _ in await self._prometheus.query("ALERTS")]
            yield active
            assert time.monotonic() < deadline, f"{failure}: {active}"
            await asyncio.sleep(INTERVAL_S / 4)


def _shortened(rule):
    expression = re.sub(r"(rate\([^[]+)\[\w+]", rf"\1[{3 * INTERVAL_S}s]", rule["expr"])
    if rule["labels"]["severity"] == "page":
        expression = re.sub(r"\b5m\b", f"{5 * INTERVAL_S}s", expression)
    return rule | {"expr": expression, "for": f"{INTERVAL_S if 'for' in rule else 0}s"}


@asynccontextmanager
async def watched(cluster):
    """Starts the cluster with a topic and a queue, and yields its Alerts once none is active."""
    rules = [_shortened(rule) for name, rule in RULES.items() if name not in _OF_THE_MACHINE]
    rules.append({"record": "evaluated_scrape_time", "expr": "timestamp(up)"})
    with TemporaryDirectory() as folder:
        async with scraping(cluster, Path(folder), rules) as prometheus, cluster:
            async with connect(cluster.servers, **cluster.client_options) as client:
                await client.admin.create_topic("orders")
                await client.send("orders", b"order")
                await client.routing.declare_queue("jobs")
            alerts = Alerts(prometheus)
            await alerts.until_quiet()
            yield alerts
            (group,) = (await prometheus.get("rules"))["groups"]
            assert {rule["health"] for rule in group["rules"]} == {"ok"}


async def run(cluster, command):
    """Returns the output of a `quorumq` command, which is repeated if it came too early."""
    deadline = time.monotonic() + WITHIN_S
    while (ended := await quorumq(cluster, *command.split())).code:
        assert time.monotonic() < deadline, ended
        assert "Usage:" not in ended.err, ended
        await asyncio.sleep(INTERVAL_S)
    return ended.out


async def restart(cluster, node_id, **settings):
    await cluster.stop_node(node_id)
    cluster.nodes[node_id].settings |= settings
    await cluster.restart(node_id, timeout_s=WITHIN_S)


async def restart_until_ready(cluster, node_id, **settings):
    async def unready():
        status, reason = await get(cluster.nodes[node_id], "/readyz")
        return None if status == 200 else (status, reason)

    await restart(cluster, node_id, **settings)
    await until_none(unready, within_s=WITHIN_S)


async def restart_and_check(cluster, node_id, **settings):
    """Takes one step of a rolling restart, as in operations.md."""
    await restart_until_ready(cluster, node_id, **settings)
    await run(cluster, "cluster health")
