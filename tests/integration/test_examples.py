"""The programs of clients/python/examples, run as a user would."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.forks import run_python
from tests.tidy.source import ROOT

EXACTLY_ONCE = ROOT / "clients/python/examples/exactly_once.py"
PROGRAMS = [
    pytest.param(path, marks=[pytest.mark.exhaustive] * (path == EXACTLY_ONCE))
    for path in sorted(EXACTLY_ONCE.parent.glob("*.py"))
]
EXACT_REPORT = "50 invoices for 50 orders\n50 shipments for 50 orders\n"
PRINTED = {
    "exactly_once": f"the first worker was killed by signal 9\n{EXACT_REPORT}",
    "iot_buffer": "readings in each transaction: [5000, 5000, 5000, 5000]\n",
    "notifications": (
        "3 sent by email, 3 by push, and by sms [b'somebody signed in from a new place']\n"
    ),
    "orders": (
        "customer-7 was charged for [b'2 teapots', b'1 kettle', b'5 cups']\n"
        "given up: b'0 cups' because there is nothing to charge\n"
    ),
    "pipeline": (
        "all views: [(b'/teapots', 3), (b'/kettles', 2)]\n"
        "without robots: [(b'/teapots', 2), (b'/kettles', 1)]\n"
    ),
    "video_jobs": "b'news.mov' is ready, deliveries: 1\nb'archive.mov' is ready, deliveries: 1\n",
}
TIMEOUT_S = 50


@pytest.fixture
def cluster(single_node: LocalCluster) -> LocalCluster:
    return single_node


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.stem)
async def test_an_example_does_what_it_says(cluster: LocalCluster, program: Path) -> None:
    ran = await run_python([str(program), cluster.servers], os.environ, b"", timeout_s=TIMEOUT_S)
    assert (ran.stdout, ran.stderr, ran.returncode) == (PRINTED[program.stem], "", 0)


@pytest.mark.longer
async def test_orders_are_processed_once_through_a_killed_worker_and_a_killed_leader(
    three_nodes: LocalCluster,
) -> None:
    async def run(step: str) -> tuple[str, int]:
        arguments = [str(EXACTLY_ONCE), three_nodes.servers, step]
        ran = await run_python(arguments, os.environ, b"", timeout_s=3 * TIMEOUT_S)
        assert "Traceback" not in ran.stderr
        return ran.stdout, ran.returncode

    assert await run("place") == ("", 0)
    assert await run("crash") == ("", -signal.SIGKILL)
    async with connect(three_nodes.servers) as client:
        (partition,) = (await client.admin.describe_topic("example-invoices")).partitions
        async with client.reader("example-shipments", start="latest") as shipments:
            working = asyncio.ensure_future(run("work"))
            await asyncio.wait_for(anext(shipments), TIMEOUT_S)
            three_nodes.kill(partition.leader.node_id)
    assert await working == ("", 0)
    assert await run("report") == (EXACT_REPORT, 0)
