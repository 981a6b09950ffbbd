"""Clusters, adapters and the choice of languages.

All tests share one event loop, because the poller of grpc.aio keeps closed loops alive.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import count

import pytest
import pytest_asyncio

from clients.conformance.driver import LANGUAGES, running_adapter
from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import connect
from tests.integration.forks import forked_nodes
from tests.languages.interceptor import Interceptor
from tests.languages.steps import Library
from tests.real_nodes import cluster_fixture, in_one_event_loop

__all__ = ["forked_nodes"]

_topic_numbers = count()


def pytest_addoption(parser):
    parser.addoption("--languages", default=",".join(LANGUAGES), help="libraries to test")


def chosen_languages(config) -> list[str]:
    return config.getoption("--languages", ",".join(LANGUAGES)).split(",")


def pytest_generate_tests(metafunc):
    if "language" in metafunc.fixturenames:
        metafunc.parametrize("language", chosen_languages(metafunc.config))


pytest_collection_modifyitems = in_one_event_loop(__file__)


def pytest_runtest_setup(item):
    for marker in item.iter_markers("language"):
        if marker.args[0] not in chosen_languages(item.config):
            pytest.skip("not in --languages")


shared_cluster = cluster_fixture(scope="session")


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(shared_cluster):
    """Three running nodes without topics."""
    for node_id in shared_cluster.running:
        shared_cluster.resume(node_id)
    await shared_cluster.start()
    async with connect(shared_cluster.servers) as client:
        for topic in await client.admin.list_topics():
            await client.admin.delete_topic(topic.name)
    return shared_cluster


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_interceptor() -> AsyncIterator[Interceptor]:
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    async with (
        LocalCluster(1, settings={"advertise": endpoint}) as cluster,
        Interceptor(endpoint, cluster.servers) as interceptor,
    ):
        yield interceptor


@pytest.fixture
def interceptor(shared_interceptor):
    """The only address of a real node. It injects no faults until a test sets them."""
    yield shared_interceptor
    shared_interceptor.reset()


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def adapter_of():
    """Returns the shared adapter of a language, and restarts one that has ended."""
    running = {}
    async with AsyncExitStack() as stack:

        async def adapter_of(language):
            if language not in running or running[language].process.returncode is not None:
                running[language] = await stack.enter_async_context(running_adapter(language))
            running[language].log.clear()
            return running[language]

        yield adapter_of


@pytest_asyncio.fixture(loop_scope="session")
async def library_of(adapter_of):
    """Returns a Library for a language and the given servers. Its clients end with the test."""
    opened = []

    async def library_of(language, servers):
        topic = f"{language}-{next(_topic_numbers)}"
        opened.append(Library(await adapter_of(language), servers, topic))
        return opened[-1]

    yield library_of
    for library in opened:
        if library.adapter.log:
            print(f"--- log of {library.language}", *library.adapter.log[-30:], sep="\n")
        await library.close()


@pytest_asyncio.fixture(loop_scope="session")
async def library(library_of, language, cluster):
    """Runs a test once for each language."""
    return await library_of(language, cluster.servers)


@pytest_asyncio.fixture(loop_scope="session")
async def intercepted(library_of, language, interceptor):
    """As `library`, but connected through the interceptor."""
    return await library_of(language, interceptor.endpoint)


@pytest.fixture
def languages(request):
    return chosen_languages(request.config)


@pytest.fixture
def transports(languages):
    """The languages, and Python's second transport, which forked children use."""
    return [*languages, "python_h2"] if "python" in languages else languages


@pytest_asyncio.fixture(loop_scope="session")
async def libraries(library_of, languages, cluster):
    """All languages in one test, so that they share its faults and timeouts."""
    return [await library_of(language, cluster.servers) for language in languages]


@pytest_asyncio.fixture(loop_scope="session")
async def observer(cluster):
    """A Python client that checks what a library did, and acts as the operator."""
    async with connect(cluster.servers) as client:
        yield client
