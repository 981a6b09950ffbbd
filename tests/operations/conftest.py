"""The fixtures are those of tests/integration, and so is the single event loop."""

from pathlib import Path

import pytest

from tests.integration.conftest import client, cluster, shared_cluster, topic
from tests.integration.forks import forked_nodes

__all__ = ["client", "cluster", "forked_nodes", "shared_cluster", "topic"]


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)
