"""Connecting without an address, on a simulated network."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

import quorumq
from quorumq.servers import bootstrap_endpoints
from quorumq.testing.in_process import InProcessNetwork
from tests.client_harness.backends import status_of
from tests.client_harness.cluster import ModelCluster, ModelNode
from tests.simulation.loop import run_simulation


def test_an_argument_overrides_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORUMQ_SERVERS", "a:1, b:2")
    assert bootstrap_endpoints(None) == ["a:1", "b:2"]
    assert bootstrap_endpoints("c:3") == ["c:3"]
    with pytest.raises(ValueError, match="at least one"):
        bootstrap_endpoints("")
    monkeypatch.setenv("QUORUMQ_SERVERS", "a")
    with pytest.raises(ValueError, match="QUORUMQ_SERVERS: 'a'"):
        bootstrap_endpoints(None)


@pytest.mark.parametrize("endpoint", quorumq.DEFAULT_SERVERS)
def test_one_default_address_is_enough(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORUMQ_SERVERS", "")

    async def main(rng: Random) -> None:
        network = InProcessNetwork()
        with pytest.raises(quorumq.errors.Unavailable, match="`quorumq dev`"):
            await quorumq.connect(channels=network.channel, rng=rng)
        node = ModelNode(ModelCluster([endpoint]), endpoint)
        server = network.serve(endpoint, node.handlers(), status_of=status_of)
        # Simulated time: the limit is below the shortest backoff.
        async with asyncio.timeout(0.02), quorumq.connect(channels=network.channel, rng=rng) as c:
            assert (await c.admin.metadata()).cluster_id == "model"
        await server.stop()

    run_simulation(main, seed=1)
