"""Provides the fixtures of `quorumq.testing.fixtures` under their former plugin name.

Here `quorumq_cluster` is a `LocalCluster` in the test process, on which existing suites may rely.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import pytest

from node.local_cluster import LocalCluster
from quorumq.loop_thread import LoopThread
from quorumq.testing.fixtures import quorumq_client as quorumq_client
from quorumq.testing.fixtures import quorumq_cluster as quorumq_cluster
from quorumq.testing.fixtures import quorumq_definitions as quorumq_definitions
from quorumq.testing.fixtures import quorumq_options as quorumq_options
from quorumq.testing.fixtures import session_cluster


@pytest.fixture(scope="session")
def _quorumq_nodes(quorumq_options: Mapping[str, Any]) -> Iterator[tuple[LocalCluster, LoopThread]]:
    yield from session_cluster(LocalCluster.from_options, quorumq_options)
