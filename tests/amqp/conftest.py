"""Provides the clusters that the tests share.

All tests share one event loop, because the poller of grpc.aio keeps closed loops alive.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pika
import pytest
import pytest_asyncio
from pika.adapters.blocking_connection import BlockingChannel

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.integration.forks import forked_nodes

__all__ = ["forked_nodes"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_async = inspect.iscoroutinefunction(getattr(item, "function", None))
        if is_async and item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(amqp=True, sqs=True, http=True) as cluster:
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


@pytest.fixture
def urls(cluster: LocalCluster) -> list[str]:
    return [node.amqp_url for node in cluster.nodes.values()]


@pytest.fixture
def channels(urls: list[str]) -> Iterator[list[BlockingChannel]]:
    """A pika channel to each node."""
    with ExitStack() as stack:
        connections = [pika.BlockingConnection(pika.URLParameters(url)) for url in urls]
        yield [stack.enter_context(connection).channel() for connection in connections]


@pytest.fixture
def name() -> str:
    """A name for queues and exchanges that no other test has."""
    return f"t{uuid4().hex[:12]}"
