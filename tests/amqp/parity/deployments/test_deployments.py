"""Requires generated deployments to end on quorumq as they do on RabbitMQ.

AMQP_PARITY_SEEDS=1000..1200 runs these seeds instead of the first few. With SHRINK=1, a
failing one is reduced to steps for `cases.py`, which takes minutes.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import pytest_asyncio

from tests.amqp.parity.deployments.cases import CASES
from tests.amqp.parity.deployments.comparison import record, replay
from tests.amqp.parity.deployments.hosts import quorumq_hosts, rabbitmq_hosts
from tests.amqp.parity.deployments.known_differences import QUOTATIONS
from tests.amqp.parity.deployments.script import REPERTOIRE
from tests.amqp.parity.test_parity import SEEDS
from tests.deployments.generator import generate
from tests.deployments.shrinker import shrink
from tests.tidy.source import ROOT

_CONCURRENT_DEPLOYMENTS = 8
_SHRINKING_PATIENCE_S = 3
# The first test may have to download RabbitMQ.
pytestmark = pytest.mark.timeout(900)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def compare(tmp_path_factory):
    """Yields a function that returns the differences of a deployment."""
    folder = tmp_path_factory.mktemp("rabbitmq")
    async with rabbitmq_hosts(folder) as theirs, quorumq_hosts() as ours:
        yield lambda steps, **options: replay(record(steps, theirs), ours, **options)


@pytest.fixture(scope="module")
def comparisons(request, compare):
    """Starts all selected seeds ahead of their tests, because a deployment mostly waits."""
    tests = [one for one in request.session.items if "comparisons" in one.fixturenames]
    seeds = [test.callspec.params["seed"] for test in tests]
    pool = ThreadPoolExecutor(_CONCURRENT_DEPLOYMENTS)
    yield {seed: pool.submit(compare, generate(seed, REPERTOIRE)) for seed in seeds}
    pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_generated_deployment_ends_the_same(compare, comparisons, seed):
    differences = comparisons[seed].result()
    steps = generate(seed, REPERTOIRE)
    if differences and os.environ.get("SHRINK"):
        steps = shrink(steps, lambda fewer: compare(fewer, patience_s=_SHRINKING_PATIENCE_S))
        differences = compare(steps) or differences
    print(*steps, sep=",\n")
    assert not differences, "\n".join(map(repr, differences))


@pytest.mark.parametrize("case", CASES)
def test_a_former_difference_is_gone(compare, case):
    assert compare(CASES[case]) == []


def test_the_known_differences_are_documented():
    pages = [ROOT / "docs/protocols" / name for name in ("amqp.md", "amqp10.md")]
    manual = " ".join(word for page in pages for word in page.read_text(encoding="utf-8").split())
    assert [quotation for quotation in QUOTATIONS if quotation not in manual] == []
