"""The programs of clients/python/examples, run as a user would."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from node.local_cluster import LocalCluster
from tests.integration.forks import run_python
from tests.tidy.source import ROOT

PROGRAMS = sorted((ROOT / "clients/python/examples").glob("*.py"))
PRINTED = {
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
