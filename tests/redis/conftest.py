"""Provides the cluster that the tests share.

All tests share one event loop, because the poller of grpc.aio keeps closed loops alive.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio
from redis import Redis

from node.local_cluster import LocalCluster
from tests.integration.forks import forked_nodes

__all__ = ["forked_nodes"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_async = inspect.iscoroutinefunction(getattr(item, "function", None))
        if is_async and item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(redis=True) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """Three running nodes with default settings."""
    await shared_cluster.start()
    return shared_cluster


@pytest.fixture
def addresses(cluster: LocalCluster) -> list[str]:
    return [node.redis_endpoint for node in cluster.nodes.values()]


@pytest.fixture
def clients(addresses: list[str]) -> Iterator[list[Redis]]:
    """A redis-py client of each node, with default settings."""
    with ExitStack() as stack:
        yield [stack.enter_context(Redis.from_url(f"redis://{address}")) for address in addresses]


@pytest.fixture
def key() -> str:
    """A key that no other test has."""
    return f"test:{uuid4().hex[:12]}"
