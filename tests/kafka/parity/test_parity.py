"""Requires the same observations of both brokers, except for the listed differences."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import ExitStack

import pytest
import pytest_asyncio

from tests.kafka.parity import consumer_groups, group_admin, groups, records, shares, topics
from tests.kafka.parity.apache_kafka import apache_kafka
from tests.kafka.parity.differences import DIFFERENCES
from tests.kafka.parity.probe import BrokerProbe

SCENARIOS = {
    scenario.__name__: scenario
    for module in (records, topics, groups, consumer_groups, group_admin, shares)
    for scenario in module.SCENARIOS
}


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def reference(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    async with apache_kafka(tmp_path_factory.mktemp("kafka")) as address:
        yield address


def observe(scenario: str, address: str, name: str) -> dict[str, object]:
    with ExitStack() as stack:
        observed = list(SCENARIOS[scenario](BrokerProbe(address, name, stack)))
    assert len(dict(observed)) == len(observed), "labels must be unique"
    return dict(observed)


# The first test may have to download Kafka.
@pytest.mark.timeout(400)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_quorumq_answers_like_kafka(cluster, reference, name, scenario) -> None:
    theirs = observe(scenario, reference, name)
    ours = observe(scenario, cluster.nodes[1].kafka_endpoint, name)
    different = {
        label: (seen, ours[label]) for label, seen in theirs.items() if seen != ours[label]
    }
    assert different == DIFFERENCES.get(scenario, {})


def test_every_difference_belongs_to_a_scenario() -> None:
    assert DIFFERENCES.keys() <= SCENARIOS.keys()
