"""Provides the fixtures that the suites of real nodes import into their conftest.py."""

import inspect
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import connect


def in_one_event_loop(conftest_file):
    """Returns a `pytest_collection_modifyitems` that runs the tests of that file's folder in one
    event loop, because the poller of grpc.aio keeps closed loops alive."""

    def mark(items):
        for item in items:
            is_async = inspect.iscoroutinefunction(getattr(item, "function", None))
            if is_async and item.path.is_relative_to(Path(conftest_file).parent):
                item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)

    return mark


def cluster_fixture(nodes=3, *, scope, **options):
    """Returns a fixture with a running LocalCluster, which the tests of `scope` share."""

    @pytest_asyncio.fixture(scope=scope, loop_scope="session")
    async def running():
        async with LocalCluster(nodes, **options) as started:
            yield started

    return running


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster):
    """Returns the suite's cluster, after starting any node that an earlier test has stopped."""
    await shared_cluster.start()
    return shared_cluster


@pytest_asyncio.fixture(loop_scope="session")
async def client(cluster):
    async with await connect(cluster.servers) as connected:
        yield connected


@pytest.fixture
def name():
    """Returns a name for topics, queues, groups and clients that no other test has."""
    return f"t{uuid4().hex[:12]}"
