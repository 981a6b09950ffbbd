"""Provides the cluster that the tests share, and paho clients that are closed after each test.

All tests share one event loop, because the poller of grpc.aio keeps closed loops alive.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.integration.forks import forked_nodes
from tests.mqtt.device import Device

__all__ = ["forked_nodes"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_async = inspect.iscoroutinefunction(getattr(item, "function", None))
        if is_async and item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(mqtt=True, amqp=True, kafka=True, http=True) as cluster:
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
def device() -> Iterator[Callable[..., Device]]:
    """Connects a `Device`, whose arguments it takes."""
    with ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(Device(*arguments, **options))


@pytest.fixture
def name() -> str:
    """A name for topics and clients that no other test has."""
    return f"t{uuid4().hex[:12]}"
