"""The fixtures are those of tests/integration, and so is the single event loop."""

import pytest_asyncio

from bench.object_store import SEAWEED_PORTS, seaweed
from node.local_node import free_ports
from tests.integration.conftest import client, cluster, shared_cluster, topic
from tests.integration.forks import forked_nodes
from tests.operations.programs import CACHE
from tests.real_nodes import in_one_event_loop

__all__ = ["client", "cluster", "forked_nodes", "shared_cluster", "topic"]


@pytest_asyncio.fixture(loop_scope="session")
async def s3(tmp_path_factory):
    """Yields the RunningStore of a SeaweedFS server, whose credentials are in the environment."""
    async with seaweed(CACHE, tmp_path_factory.mktemp("s3"), free_ports(SEAWEED_PORTS)) as store:
        yield store


pytest_collection_modifyitems = in_one_event_loop(__file__)
