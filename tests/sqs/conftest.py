"""Provides shared clusters, and keeps the SDKs away from AWS and from a developer's credentials."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from tests.integration.forks import forked_nodes
from tests.real_nodes import client, cluster_fixture, in_one_event_loop, name
from tests.sqs.nodes import DUMMY_KEY, REGION, sqs_clients

__all__ = ["client", "forked_nodes", "name"]


pytest_collection_modifyitems = in_one_event_loop(__file__)


@pytest.fixture(scope="package", autouse=True)
def aws_environment() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for variable in list(os.environ):
            if variable.startswith("AWS_") or variable.lower() in ("http_proxy", "https_proxy"):
                patch.delenv(variable)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        patch.setenv("AWS_ACCESS_KEY_ID", DUMMY_KEY[0])
        patch.setenv("AWS_SECRET_ACCESS_KEY", DUMMY_KEY[1])
        patch.setenv("AWS_REGION", REGION)
        patch.setenv("AWS_DEFAULT_REGION", REGION)
        yield


shared_cluster = cluster_fixture(sqs=True, scope="session")


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> LocalCluster:
    """Three running nodes. The first one is the endpoint of any client that names none."""
    await shared_cluster.start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", shared_cluster.nodes[1].sqs_url)
    return shared_cluster


secure_cluster = cluster_fixture(sqs=True, secure=True, scope="session")


@pytest.fixture
def protocol() -> str:
    """A test that is parametrized by `protocol` overrides this."""
    return "json"


@pytest.fixture
def nodes(cluster: LocalCluster, protocol: str) -> list[Any]:
    """A boto3 client of each node."""
    return sqs_clients(cluster, protocol=protocol)
