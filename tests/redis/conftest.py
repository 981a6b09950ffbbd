"""Provides the cluster that the tests share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from uuid import uuid4

import pytest
from redis import Redis

from node.local_cluster import LocalCluster
from tests.integration.forks import forked_nodes
from tests.real_nodes import cluster, cluster_fixture, in_one_event_loop

__all__ = ["cluster", "forked_nodes"]


pytest_collection_modifyitems = in_one_event_loop(__file__)


shared_cluster = cluster_fixture(redis=True, scope="session")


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
