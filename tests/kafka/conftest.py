"""Provides the clusters that the tests share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from tests.integration.forks import forked_nodes
from tests.kafka.confluent import ConfluentClients
from tests.kafka.java_tools import JavaTools, java_tools
from tests.kafka.waiting import until
from tests.kafka.wire import WireConnection
from tests.real_nodes import client, cluster_fixture, in_one_event_loop, name

__all__ = ["client", "forked_nodes", "name"]


pytest_collection_modifyitems = in_one_event_loop(__file__)


def wait_for_brokers(cluster: LocalCluster) -> None:
    """The other nodes list a node's Kafka port shortly after it has started."""
    for node in cluster.nodes.values():
        with WireConnection(node.kafka_endpoint) as connection:
            until(lambda: len(connection.call("Metadata", 12, topics=[]).brokers) == 3)


shared_cluster = cluster_fixture(kafka=True, sqs=True, scope="session")


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """Three running nodes with default settings."""
    await shared_cluster.start()
    wait_for_brokers(shared_cluster)
    return shared_cluster


@pytest.fixture
def kafka(cluster: LocalCluster) -> Iterator[ConfluentClients]:
    with ConfluentClients(cluster.kafka_bootstrap) as clients:
        yield clients


@pytest.fixture(scope="module")
def java() -> Iterator[JavaTools]:
    with java_tools() as tools:
        yield tools
