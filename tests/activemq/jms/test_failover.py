"""Kills the node of a JMS application that has a `failover:` URL."""

from __future__ import annotations

import pytest

from tests.activemq.jms.programs import survive_failover


@pytest.mark.parametrize("api", ["jakarta", pytest.param("javax", marks=pytest.mark.exhaustive)])
async def test_an_application_loses_nothing_when_its_node_is_killed(cluster, name, api) -> None:
    async def kill(address: str) -> None:
        (node,) = (node for node in cluster.nodes.values() if node.openwire_endpoint == address)
        node.kill()

    await survive_failover(api, cluster.jms_url, name, kill)
    await cluster.start()
