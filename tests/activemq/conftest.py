"""Provides the cluster that the tests share, and a real ActiveMQ for those in `parity/`.

All tests share one event loop, because the poller of grpc.aio keeps closed loops alive.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from bench.compare.activemq_server import ActivemqServer, activemq_server
from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import Client, connect
from tests.integration.forks import forked_nodes
from tests.kafka.java_tools import JAVA
from tests.operations.programs import CACHE

__all__ = ["forked_nodes"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_async = inspect.iscoroutinefunction(getattr(item, "function", None))
        if is_async and item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(activemq=True, amqp=True) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """Three running nodes with default settings."""
    await shared_cluster.start()
    return shared_cluster


@pytest_asyncio.fixture(loop_scope="session")
async def client(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with await connect(cluster.servers) as client:
        yield client


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def activemq(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ActivemqServer]:
    """One ActiveMQ broker on loopback. The first use installs it with Maven."""
    folder = tmp_path_factory.mktemp("activemq")
    async with activemq_server(CACHE, folder, free_ports(2), JAVA) as server:
        yield server


@pytest.fixture
def name() -> str:
    """A name for destinations that no other test has."""
    return f"t{uuid4().hex[:12]}"
