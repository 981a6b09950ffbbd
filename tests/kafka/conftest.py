"""Provides the clusters that the tests share.

All tests share one event loop, because the poller of grpc.aio keeps closed loops alive.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.integration.forks import forked_nodes
from tests.kafka.confluent import ConfluentClients
from tests.kafka.java_tools import JavaTools, java_tools
from tests.kafka.waiting import until
from tests.kafka.wire import WireConnection

__all__ = ["forked_nodes"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_async = inspect.iscoroutinefunction(getattr(item, "function", None))
        if is_async and item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


def wait_for_brokers(cluster: LocalCluster) -> None:
    """The other nodes list a node's Kafka port shortly after it has started."""
    for node in cluster.nodes.values():
        with WireConnection(node.kafka_endpoint) as connection:
            until(lambda: len(connection.call("Metadata", 12, topics=[]).brokers) == 3)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(kafka=True, sqs=True) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """Three running nodes with default settings."""
    await shared_cluster.start()
    wait_for_brokers(shared_cluster)
    return shared_cluster


@pytest_asyncio.fixture(loop_scope="session")
async def client(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with await connect(cluster.servers) as client:
        yield client


@pytest.fixture
def kafka(cluster: LocalCluster) -> Iterator[ConfluentClients]:
    with ConfluentClients(cluster.kafka_bootstrap) as clients:
        yield clients


@pytest.fixture(scope="module")
def java() -> Iterator[JavaTools]:
    with java_tools() as tools:
        yield tools


@pytest.fixture
def name() -> str:
    """A name for a topic and a group that no other test has."""
    return f"t{uuid4().hex[:12]}"
