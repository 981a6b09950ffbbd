"""Tests the Python library against a node that is shutting down."""

import asyncio

import pytest

from quorumq.consume_link import ConsumeLink
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated


@pytest.mark.parametrize("kind", ["queue", "stream"])
@simulated(nodes=1)
async def test_a_consumer_backs_off_while_its_only_node_shuts_down(cluster, *, kind, monkeypatch):
    talk, attempts = ConsumeLink._talk_to, []

    async def counted(link, node):
        attempts.append(node.endpoint)
        await talk(link, node)

    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("t")
        await client.admin.create_subscription("t", "s", kind=kind)
        async with client.consumer("t", "s"):
            monkeypatch.setattr(ConsumeLink, "_talk_to", counted)
            cluster.nodes[1].services.start_draining()
            await asyncio.sleep(2)  # This is virtual time.
            assert 1 <= len(attempts) <= 20
