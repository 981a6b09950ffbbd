"""Runs an application's test suite with the fixtures of node.testing."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[2] / "docs/clients/testing.md"

ISOLATION = """
import pytest

@pytest.mark.parametrize("attempt", range(2))
def test_each_test_starts_empty(attempt, quorumq_cluster, quorumq_client):
    admin, routing = quorumq_client.admin, quorumq_client.routing
    assert quorumq_cluster.running == list(quorumq_cluster.nodes)
    assert not admin.list_topics()
    assert not routing.list_queues()
    assert all(exchange.predeclared for exchange in routing.list_exchanges())

    admin.create_topic("a-failed")
    admin.create_topic("team/jobs")
    admin.create_topic("jobs")
    admin.create_subscription("jobs", "workers", kind="queue", dead_letter_topic="a-failed")
    routing.declare_exchange("events", "fanout", namespace="team")
    routing.declare_queue("mail", namespace="team")
    routing.bind("events", queue="mail", namespace="team")
    routing.publish("events", b"left behind", namespace="team")
    quorumq_cluster.kill(1)
"""

SECURE = """
import pytest

pytest_plugins = ["node.testing"]

@pytest.fixture(scope="session")
def quorumq_options():
    return {"nodes": 3, "secure": True}
"""


def run_suite(folder, files):
    for name, source in files.items():
        (folder / name).write_text(source)
    command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload"]
    command += ["-p", "tests.integration.forks"]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.longer
async def test_the_documented_examples_pass_and_tests_are_isolated(tmp_path):
    files = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE.read_text(), re.DOTALL))
    assert "4 passed" in run_suite(tmp_path, {**files, "test_isolation.py": ISOLATION})


@pytest.mark.longer
async def test_the_options_select_a_secure_cluster_of_three_nodes(tmp_path):
    assert "2 passed" in run_suite(tmp_path, {"conftest.py": SECURE, "test_it.py": ISOLATION})
