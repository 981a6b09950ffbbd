"""Checks that the harness runs what it is given, and keeps it away from real sockets."""

import asyncio

import pytest

from node.server.services import ServiceOptions, Services
from tests.simulation.disk_copies import copy_of, started
from tests.simulation.harness import simulated
from tests.simulation.loop import SimulationError


def test_a_decorated_test_gets_its_options_and_can_fail():
    @simulated.extend
    async def with_label(cluster, *, label):
        yield cluster, label

    @with_label(label="a")
    async def test_failing(cluster, label, *, nodes, size):
        raise LookupError(f"{len(cluster.nodes)} {label} {size}")

    with pytest.raises(LookupError, match="1 a 7"):
        test_failing(nodes=1, size=7)


def test_a_scenario_that_would_never_run_is_refused():
    with pytest.raises(TypeError, match="would never call"):
        simulated(lambda cluster: asyncio.sleep(0))


@simulated(nodes=1)
async def test_a_copied_cluster_lacks_the_real_mirror_connector(cluster, *, monkeypatch):
    connectors = []

    def recording(*arguments, options, **named):
        connectors.append(options.connect_source)
        return Services(*arguments, options=options, **named)

    monkeypatch.setattr("tests.simulation.cluster.Services", recording)
    async with started(await copy_of(cluster, "snapshot")):
        assert connectors
        assert ServiceOptions().connect_source not in connectors


@simulated(nodes=1)
async def test_the_loop_opens_no_socket(_cluster):
    loop = asyncio.get_running_loop()
    for create in (loop.create_connection, loop.create_server):
        with pytest.raises(SimulationError, match="no real sockets"):
            await create(asyncio.Protocol)
