"""`quorumq cluster health --production` fails on settings that suit only development."""

import pytest

from node.cli.nodes.cluster import production_warnings
from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq.v1 import admin_pb2 as pb
from tests.integration.test_cli import quorumq

pytestmark = pytest.mark.longer


def exposed_address():
    """Returns a loopback address in a spelling that a node takes for any other host's name."""
    return f"127.1:{free_ports(1)[0]}"


async def test_an_open_node_without_a_memory_limit_fails_only_this_check():
    settings = {"amqp_listen": exposed_address(), "auth_mode": "disabled", "memory_limit": "0"}
    async with LocalCluster(1, settings=settings) as cluster:
        assert (await quorumq(cluster, "cluster", "health", "--strict")).code == 0
        result = await quorumq(cluster, "cluster", "health", "--production")
    assert result.code == 1
    count = result.err.count("warning: ")
    assert result.out == f"healthy, but --production fails because of {count} warnings\n"
    assert "(amqp_listen) accepts plaintext" in result.err
    assert "(amqp_listen) accepts clients without credentials" in result.err
    assert "node 1 has no memory limit" in result.err


async def test_a_protected_node_passes(monkeypatch):
    settings = {"amqp_listen": exposed_address(), "memory_limit": "1GiB"}
    async with LocalCluster(1, secure=True, settings=settings) as cluster:
        for name, value in cluster.client_environment.items():
            monkeypatch.setenv(name, str(value))
        result = await quorumq(cluster, "cluster", "health", "--production")
    assert (result.code, result.err) == (0, "")


async def test_a_node_that_does_not_report_its_ports_fails():
    older = pb.NodeInfo(node_id=2, memory_limit_bytes=1 << 30)
    (warning,) = production_warnings(pb.GetClusterResponse(nodes=[older]))
    assert warning.startswith("node 2 was not checked")
