"""Provides the cluster that the tests share, and paho clients that are closed after each test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.integration.forks import forked_nodes
from tests.mqtt.device import Device
from tests.real_nodes import client, cluster, cluster_fixture, in_one_event_loop, name

__all__ = ["client", "cluster", "forked_nodes", "name"]


pytest_collection_modifyitems = in_one_event_loop(__file__)


shared_cluster = cluster_fixture(mqtt=True, amqp=True, kafka=True, http=True, scope="session")


@pytest.fixture
def device() -> Iterator[Callable[..., Device]]:
    """Connects a `Device`, whose arguments it takes."""
    with ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(Device(*arguments, **options))
