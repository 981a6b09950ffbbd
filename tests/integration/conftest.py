"""Clusters of real processes. A shared one is reset before each test that uses it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.forks import forked_nodes
from tests.real_nodes import client, cluster_fixture, in_one_event_loop, name

__all__ = ["client", "forked_nodes", "name"]


pytest_collection_modifyitems = in_one_event_loop(__file__)


shared_cluster = cluster_fixture(http=True, scope="session")
shared_node = cluster_fixture(1, scope="session")
shared_secure_node = cluster_fixture(1, secure=True, mqtt=True, scope="session")


async def _reset(cluster: LocalCluster) -> LocalCluster:
    """Brings all nodes up and deletes all topics, whatever the previous test left."""
    for node_id in cluster.running:
        cluster.resume(node_id)
    await cluster.start()
    async with await connect(cluster.servers, **cluster.client_options) as client:
        for topic in await client.admin.list_topics():
            await client.admin.delete_topic(topic.name)
    return cluster


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """Returns three running nodes without topics."""
    return await _reset(shared_cluster)


@pytest_asyncio.fixture(loop_scope="session")
async def single_node(shared_node: LocalCluster) -> LocalCluster:
    """Returns one node without topics. A module that needs no more makes this its `cluster`."""
    return await _reset(shared_node)


@pytest_asyncio.fixture(loop_scope="session")
async def three_nodes(shared_cluster: LocalCluster) -> LocalCluster:
    """Returns the usual `cluster` in a module that has replaced it."""
    return await _reset(shared_cluster)


@pytest_asyncio.fixture(loop_scope="session")
async def secure_node(shared_secure_node: LocalCluster) -> LocalCluster:
    """Returns one node without topics that requires TLS and a login. Users and their quotas remain,
    so a test creates its own. One that repeats failed logins needs its own node, which throttles
    them."""
    return await _reset(shared_secure_node)


@pytest.fixture
def topic(request: pytest.FixtureRequest) -> str:
    """A topic's name that no other test has."""
    return str(request.node.originalname).removeprefix("test_")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: Any) -> Iterator[None]:
    """What the nodes said last is part of a failure's report."""
    outcome: Any = yield
    report = outcome.get_result()
    if not report.failed or not isinstance(item, pytest.Function):
        return
    for fixture, value in item.funcargs.items():
        if isinstance(value, LocalCluster) and not fixture.startswith("shared_"):
            words = "\n".join(node.last_words() for node in value.nodes.values())
            report.sections.append((f"nodes of {fixture}", words))
