"""Runs an application's test suite with quorumq's fixtures."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from quorumq.testing.fixtures import Cluster, ClusterError
from quorumq.testing.launcher import apply_definitions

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

pytest_plugins = ["quorumq.testing.fixtures"]

@pytest.fixture(scope="session")
def quorumq_options():
    return {"nodes": 3, "secure": True}
"""

OWN_MODULES = """
import sys

def test_the_application_keeps_its_modules(quorumq_client):
    assert not {"node", "cluster"} & set(sys.modules)
    import cluster, node
    assert cluster.OWNER == node.OWNER == "application"
"""

DEFINITIONS = """
topics:
  - {name: orders, partitions: 2, protected: true}
subscriptions:
  - {name: billing, topic: orders, kind: queue}
queues:
  - {name: own, storage: {protected: true}}
  - {name: guarded}
  - {name: limited}
  - {name: manual}
policies:
  - {name: guard, pattern: guarded, priority: 2, settings: {protected: true}}
  - {name: limit, pattern: limited, priority: 2, settings: {protected: true, length_max: 5}}
  - {name: rest, pattern: limited, priority: 1, settings: {length_max: 1}}
"""

DEFINED = """
import pytest

@pytest.fixture
def quorumq_definitions():
    return "broker.yaml"

@pytest.mark.parametrize("attempt", range(2))
def test_each_test_starts_with_the_definitions(attempt, quorumq_client):
    assert quorumq_client.send("orders", b"order", partition=1).offset == 0
    assert len(quorumq_client.pull("orders", "billing", wait_ms=30_000)) == 1

@pytest.mark.parametrize("attempt", range(2))
def test_protected_queues_start_empty_and_protected(attempt, quorumq_client):
    if attempt == 0:  # This policy is not in the file, and must remain as well.
        quorumq_client.policies.set_policy("manual", "manual", is_operator=True, protected=True)
    for name in "own", "guarded", "limited", "manual":
        assert quorumq_client.routing.get_queue(name).protected_by
        assert [quorumq_client.send(name, b"job").offset for _ in range(2)] == [0, 1]
"""


def run_suite(folder, files, *options):
    for name, source in files.items():
        (folder / name).write_text(source)
    command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload", *options]
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.longer
async def test_the_documented_examples_pass_and_tests_are_isolated(tmp_path, monkeypatch):
    monkeypatch.setenv("QUORUMQ_TLS", "true")  # meant for another cluster
    files = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE.read_text(), re.DOTALL))
    files |= dict.fromkeys(["node.py", "cluster.py"], "OWNER = 'application'")
    files |= {"test_not_shared.py": ISOLATION, "test_modules.py": OWN_MODULES}
    assert "5 passed" in run_suite(tmp_path, files)


@pytest.mark.exhaustive
async def test_the_plugin_runs_a_secure_cluster_of_three_nodes(tmp_path):
    files = {"conftest.py": SECURE, "test_it.py": ISOLATION}
    assert "2 passed" in run_suite(tmp_path, files)


@pytest.mark.longer
async def test_an_unknown_option_is_named():
    with pytest.raises(ClusterError, match="has 'ampq'; the options are nodes, "):
        Cluster({"ampq": True})


@pytest.mark.exhaustive
async def test_definitions_are_applied_before_each_test(tmp_path, monkeypatch):
    monkeypatch.setenv("QUORUMQ_TLS", "true")  # meant for another cluster
    files = {"broker.yaml": DEFINITIONS, "test_it.py": DEFINED}
    assert "4 passed" in run_suite(tmp_path, files, "-p", "quorumq.testing.fixtures")


@pytest.mark.longer
async def test_a_missing_definitions_file_is_named(tmp_path):
    with pytest.raises(ClusterError, match=r"(?s)missing\.yaml could not be applied.*No such file"):
        apply_definitions(tmp_path / "missing.yaml", "", {})


@pytest.mark.exhaustive
async def test_a_test_controls_the_nodes():
    cluster = Cluster({"nodes": 1, "secure": True, "encrypted": True})
    try:
        assert Path(cluster.client_options["ca_file"]).is_file()
        assert all(path.is_file() for path in cluster.issue_client_certificate("alice"))
        with pytest.raises(ClusterError, match="node 1 runs"):
            cluster.wipe(1)

        node = cluster.nodes[1]
        first_pid = node.pid
        assert await cluster.stop_node(1) == 0
        assert cluster.running == []
        await cluster.restart(1, wait=False)
        await cluster.wait_ready([1])
        assert node.pid != first_pid

        assert await cluster.add_node() == 2
        assert cluster.nodes[2].client_endpoint in cluster.servers
        cluster.remove(2)
        assert cluster.servers == node.client_endpoint
        cluster.pause(1)
        last_pid = node.pid
    finally:
        await cluster.close()
    assert not Path(f"/proc/{last_pid}").exists()
    assert not cluster.base_dir.exists()
