"""Provides the cluster that the tests share, and a real ActiveMQ for those in `parity/`."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from bench.compare.activemq_server import ActivemqServer, activemq_server
from node.local_node import free_ports
from tests.integration.forks import forked_nodes
from tests.kafka.java_tools import JAVA
from tests.operations.programs import CACHE
from tests.real_nodes import client, cluster, cluster_fixture, in_one_event_loop, name

__all__ = ["client", "cluster", "forked_nodes", "name"]


pytest_collection_modifyitems = in_one_event_loop(__file__)


shared_cluster = cluster_fixture(activemq=True, amqp=True, scope="session")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def activemq(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ActivemqServer]:
    """One ActiveMQ broker on loopback. The first use installs it with Maven."""
    folder = tmp_path_factory.mktemp("activemq")
    async with activemq_server(CACHE, folder, free_ports(2), JAVA) as server:
        yield server
