"""Requires the same observations of both brokers, except for the listed differences.

AMQP_PARITY_SEEDS=100..300 runs these seeds instead of the first few.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from tests.amqp.parity.acceptance import REFUSED_REDECLARATIONS, refused_only_by
from tests.amqp.parity.comparison import BrokerPair, broker_pair
from tests.amqp.parity.differences import DIFFERENCES
from tests.amqp.parity.probe import call
from tests.amqp.parity.rabbitmq import rabbitmq
from tests.amqp.parity.scenarios import SCENARIOS, consume, declare, publish
from tests.amqp.parity.sequences import StepSource
from tests.amqp.parity.stream_scenarios import STREAM_SCENARIOS
from tests.tidy.source import ROOT

SEEDS = range(*map(int, os.environ.get("AMQP_PARITY_SEEDS", "0..4").split("..")))
STEPS = 80
# The first test may have to download RabbitMQ.
pytestmark = pytest.mark.timeout(400)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def reference(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    async with rabbitmq(tmp_path_factory.mktemp("rabbitmq")) as address:
        yield address


@pytest.fixture
def brokers(cluster, reference) -> Iterator[BrokerPair]:
    with broker_pair(reference, [cluster.nodes[n].amqp_endpoint for n in (1, 2)]) as pair:
        yield pair


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_sequence_has_the_same_results(brokers, seed) -> None:
    source = StepSource(seed)
    for step in source.prologue():
        brokers.require(step)
    for _ in range(STEPS):
        source.follow(brokers.reference)
        brokers.require(source.draw())


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_scenario_has_the_same_results(brokers, scenario) -> None:
    for method in SCENARIOS[scenario]:
        brokers.require([method])


@pytest.mark.parametrize("scenario", STREAM_SCENARIOS)
def test_a_stream_scenario_has_the_same_results(brokers, scenario) -> None:
    for method in STREAM_SCENARIOS[scenario]:
        brokers.require([method])


@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_a_priority_chooses_the_same_active_consumer(brokers, queue_type) -> None:
    def counts(ready):
        """RabbitMQ counts only the active consumer of a quorum queue."""
        difference = {"queues": ({"@q0": (ready, 1)}, {"@q0": (ready, 2)})}
        return difference if queue_type == "quorum" else None

    brokers.require([declare(single_active_consumer=True, queue_type=queue_type)])
    brokers.require([consume(2)])
    brokers.require([publish("first")])
    brokers.require([consume(3, arguments={"x-priority": 5})], counts(ready=0))
    brokers.require([publish("second")], counts(ready=1))
    brokers.require([call(2, "Basic.Ack", delivery_tag=1)], counts(ready=0))


@pytest.mark.parametrize("kind", REFUSED_REDECLARATIONS)
def test_nothing_else_that_rabbitmq_accepts_is_refused(cluster, reference, kind) -> None:
    refused = refused_only_by(cluster.nodes[1].amqp_endpoint, reference, kind)
    redeclarations = {("redeclare", name) for name in REFUSED_REDECLARATIONS[kind]}
    assert refused == {("bind", "description"), *redeclarations}  # A binding is limited to 4 KiB.


@pytest.mark.parametrize("statement", DIFFERENCES)
def test_a_known_difference_exists_and_is_documented(brokers, statement) -> None:
    (*same, last), observed = DIFFERENCES[statement]
    for method in same:
        brokers.require([method])
    brokers.require([last], observed)
    assert statement in " ".join(
        (ROOT / "docs/protocols/amqp.md").read_text(encoding="utf-8").split()
    )
