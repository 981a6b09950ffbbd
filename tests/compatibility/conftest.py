"""All tests share one event loop, because grpc.aio's poller keeps a reference to closed loops."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from tests.compatibility.releases import Releases, build
from tests.integration.forks import forked_nodes

__all__ = ["forked_nodes"]

pytest.register_assert_rewrite(
    "tests.compatibility.stored_data", "tests.compatibility.upgrade_checks"
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)
            item.add_marker(pytest.mark.timeout(300))


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Releases:
    """Returns a function that builds the named release, once per test run."""
    return lambda name: build(name, tmp_path_factory)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster() -> AsyncIterator[LocalCluster]:
    """Three nodes of the current code, shared by the tests of one file."""
    async with LocalCluster() as running:
        yield running
