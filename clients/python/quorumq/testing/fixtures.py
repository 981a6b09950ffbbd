"""Provides pytest fixtures that run real nodes for the tests of an application.

Enable them in the top-level conftest.py with `pytest_plugins = ["quorumq.testing.fixtures"]`. They
need the server's command `quorumq`, in this environment or on the PATH. They are synchronous, so
they work with any asyncio plugin and with none.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from copy import deepcopy
from typing import Any

import pytest

from quorumq import blocking
from quorumq.errors import NotFound
from quorumq.loop_thread import LoopThread
from quorumq.testing.launcher import ClusterError as ClusterError
from quorumq.testing.real_cluster import Cluster as Cluster


@pytest.fixture(scope="session")
def quorumq_options() -> Mapping[str, Any]:
    """Returns the options of the cluster. Override it to return, say, `{"nodes": 3}`."""
    return {}


@pytest.fixture(scope="session")
def _quorumq_nodes(quorumq_options: Mapping[str, Any]) -> Iterator[tuple[Cluster, LoopThread]]:
    """Yields a cluster and the thread that runs its coroutines, and then closes both."""
    # A node ends with the thread that started it, so that thread lives for the whole session.
    with closing(LoopThread()) as thread:
        cluster = Cluster(quorumq_options)
        try:
            yield cluster, thread
        finally:
            thread.run(cluster.close())


@pytest.fixture
def quorumq_definitions() -> str | os.PathLike[str] | None:
    """Override it to return the path of a definitions file, which is applied before each test."""
    return None


@pytest.fixture
def quorumq_cluster(
    _quorumq_nodes: tuple[Cluster, LoopThread], quorumq_definitions: str | os.PathLike[str] | None
) -> Cluster:
    """Returns the session's cluster, with every node running.

    It has no topics, queues or exchanges except those of `quorumq_definitions`.
    """
    cluster, thread = _quorumq_nodes
    for node_id in cluster.running:
        cluster.resume(node_id)
    thread.run(cluster.start())
    with cluster.connect_blocking() as client, _without_protecting_policies(client):
        _delete_everything(client)
    if quorumq_definitions is not None:
        cluster.apply_definitions(quorumq_definitions)
    return cluster


@pytest.fixture
def quorumq_client(quorumq_cluster: Cluster) -> Iterator[blocking.BlockingClient]:
    """Returns a blocking client of `quorumq_cluster`, which is root on a secure cluster."""
    with quorumq_cluster.connect_blocking() as client:
        yield client


@contextmanager
def _without_protecting_policies(client: blocking.BlockingClient) -> Iterator[None]:
    """Lifts the protection of all policies, and then restores it, since policies outlast a test."""
    policies = client.policies
    protecting = [policy for policy in policies.list_policies() if policy.settings.protected]
    try:
        for policy in protecting:
            lifted = deepcopy(policy)
            lifted.settings.ClearField("protected")
            # Neither step changes another setting, so the broker sees no loss and allows it.
            if lifted.settings.ListFields():
                policies.put_policy(lifted)
            else:
                policies.delete_policy(
                    policy.name, namespace=policy.namespace, is_operator=policy.is_operator
                )
        yield
    finally:
        for policy in protecting:
            policies.put_policy(policy)


def _delete_everything(client: blocking.BlockingClient) -> None:
    for topic in client.admin.list_topics():
        if topic.config.protected:
            with suppress(NotFound):
                client.admin.alter_topic(topic.name, protected=False)
    routing = client.routing
    for queue in routing.list_queues():
        routing.delete_queue(queue.name, namespace=queue.namespace, force=True)
    for exchange in routing.list_exchanges():
        if not exchange.predeclared:
            routing.delete_exchange(exchange.name, namespace=exchange.namespace)
    for topic in client.admin.list_topics():
        # An auto-delete or idle queue may take its topic with it meanwhile.
        with suppress(NotFound):
            client.admin.delete_topic(topic.name)
