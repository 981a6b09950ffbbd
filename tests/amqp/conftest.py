"""Provides the clusters that the tests share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from node.local_cluster import LocalCluster
from tests.integration.forks import forked_nodes
from tests.real_nodes import client, cluster, cluster_fixture, in_one_event_loop, name

__all__ = ["client", "cluster", "forked_nodes", "name"]


pytest_collection_modifyitems = in_one_event_loop(__file__)


shared_cluster = cluster_fixture(amqp=True, sqs=True, http=True, scope="session")


@pytest.fixture
def urls(cluster: LocalCluster) -> list[str]:
    return [node.amqp_url for node in cluster.nodes.values()]


@pytest.fixture
def channels(urls: list[str]) -> Iterator[list[BlockingChannel]]:
    """A pika channel to each node."""
    with ExitStack() as stack:
        connections = [pika.BlockingConnection(pika.URLParameters(url)) for url in urls]
        yield [stack.enter_context(connection).channel() for connection in connections]
