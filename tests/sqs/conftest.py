"""Provides shared clusters, and keeps the SDKs away from AWS and from a developer's credentials.

All tests share one event loop, because the poller of grpc.aio keeps closed loops alive.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.integration.forks import forked_nodes
from tests.sqs.nodes import DUMMY_KEY, REGION, sqs_clients

__all__ = ["forked_nodes"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        is_async = inspect.iscoroutinefunction(getattr(item, "function", None))
        if is_async and item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@pytest.fixture(scope="package", autouse=True)
def aws_environment() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith("AWS_") or name.lower() in ("http_proxy", "https_proxy"):
                patch.delenv(name)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        patch.setenv("AWS_ACCESS_KEY_ID", DUMMY_KEY[0])
        patch.setenv("AWS_SECRET_ACCESS_KEY", DUMMY_KEY[1])
        patch.setenv("AWS_REGION", REGION)
        patch.setenv("AWS_DEFAULT_REGION", REGION)
        yield


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(sqs=True) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> LocalCluster:
    """Three running nodes. The first one is the endpoint of any client that names none."""
    await shared_cluster.start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", shared_cluster.nodes[1].sqs_url)
    return shared_cluster


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def secure_cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(sqs=True, secure=True) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def client(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with await connect(cluster.servers) as client:
        yield client


@pytest.fixture
def protocol() -> str:
    """A test that is parametrized by `protocol` overrides this."""
    return "json"


@pytest.fixture
def nodes(cluster: LocalCluster, protocol: str) -> list[Any]:
    """A boto3 client of each node."""
    return sqs_clients(cluster, protocol=protocol)


@pytest.fixture
def name() -> str:
    """A queue name that no other test has."""
    return f"q{uuid4().hex[:12]}"
