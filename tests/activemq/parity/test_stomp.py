"""Runs the scenarios of tests/activemq/stomp/ against a real ActiveMQ."""

from __future__ import annotations

import pytest

from tests.activemq.stomp.peer import peers
from tests.activemq.stomp.scenarios import SCENARIOS
from tests.activemq.stomp.stompjs import SCENARIO_COUNT, passed_scenarios

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_stomp_py(scenario, activemq, name) -> None:
    with peers([activemq.stomp_endpoint]) as connect:
        scenario(connect, name)


def test_stompjs(activemq) -> None:
    assert passed_scenarios([f"stomp://{activemq.stomp_endpoint}"]) == SCENARIO_COUNT
