"""Requires the same observations of RabbitMQ and quorumq, except for the listed differences."""

import asyncio

import pytest
import pytest_asyncio

from tests.amqp.parity.test_parity import SEEDS, STEPS, reference
from tests.amqp10.parity.probe import Probe
from tests.amqp10.parity.scenarios import DIFFERENCES, EXCHANGES, QUEUES, SCENARIOS, random_steps
from tests.tidy.source import ROOT

__all__ = ["reference"]

# The first test may have to download RabbitMQ.
pytestmark = pytest.mark.timeout(400)
_POLLS_MAX = 200


@pytest_asyncio.fixture(loop_scope="session")
async def probes(cluster, reference):
    """Yields RabbitMQ's probe and quorumq's."""
    pair = [await Probe.connect(one) for one in (reference, cluster.nodes[2].amqp_endpoint)]
    for kind, names in (("queues", QUEUES), ("exchanges", EXCHANGES)):
        for name in names:
            await results(pair, ("call", "DELETE", f"/{kind}/{name}"))
    yield pair
    for probe in pair:
        await probe.client.close()
        probe.client.socket.close()


async def results(probes, step):
    return [await probe.run(step) for probe in probes]


async def require_same(probes, steps):
    for step in steps:
        theirs, ours = await results(probes, step)
        print(step, theirs)
        assert ours == theirs, step
        for queue in QUEUES:
            await require_same_queue(probes, queue)


async def require_same_queue(probes, queue):
    """Polls, because both brokers requeue and dead-letter asynchronously."""
    for _ in range(_POLLS_MAX):
        theirs, ours = await results(probes, ("call", "GET", f"/queues/{queue}"))
        if ours == theirs:
            return
        await asyncio.sleep(0.025)
    assert ours == theirs


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_random_sequence_has_the_same_results(probes, seed):
    await require_same(probes, random_steps(seed, STEPS))


@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_a_scenario_has_the_same_results(probes, scenario):
    await require_same(probes, SCENARIOS[scenario])


@pytest.mark.parametrize("statement", DIFFERENCES)
async def test_a_known_difference_exists_and_is_documented(probes, statement):
    (*same, last), *observed = DIFFERENCES[statement]
    await require_same(probes, same)
    assert await results(probes, last) == observed
    manual = (ROOT / "docs/protocols/amqp10.md").read_text(encoding="utf-8")
    assert statement in " ".join(manual.split())
