"""Checks that the JMS scenarios describe the behaviour of a real ActiveMQ."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from bench.compare.activemq_server import activemq_server
from node.local_node import free_ports
from tests.activemq.jms.programs import APIS, PASSED, PORTABLE, run_scenarios, survive_failover
from tests.kafka.java_tools import JAVA
from tests.operations.programs import CACHE


@pytest.fixture(scope="module", params=APIS)
def outcomes(request, activemq) -> dict[str, str]:
    return run_scenarios(request.param, [activemq.openwire_url], PORTABLE)


@pytest.mark.parametrize("scenario", PORTABLE)
def test_a_scenario_passes_on_activemq(outcomes, scenario) -> None:
    assert outcomes[scenario] == PASSED, outcomes[scenario]


async def test_the_failover_application_survives_a_restart_of_activemq(tmp_path, name) -> None:
    arguments = (CACHE, tmp_path, free_ports(2), JAVA)
    async with AsyncExitStack() as running:
        server = await running.enter_async_context(activemq_server(*arguments))

        async def restart(_: str) -> None:
            await running.aclose()
            await running.enter_async_context(activemq_server(*arguments))

        await survive_failover("jakarta", f"failover:({server.openwire_url})", name, restart)
