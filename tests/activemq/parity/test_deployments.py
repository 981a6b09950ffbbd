"""Plays generated deployments on ActiveMQ and on quorumq, through OpenWire, STOMP and Qpid JMS.

ACTIVEMQ_PARITY_SEEDS=100..150 selects other seeds. SHRINK=1 reduces a failing one, which is slow.
"""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import pytest_asyncio

from tests.activemq.parity.deployments.brokers import players
from tests.activemq.parity.deployments.generator import generate
from tests.activemq.parity.deployments.player import Disagreement
from tests.deployments.shrinker import shrink

SEEDS = range(*map(int, os.environ.get("ACTIVEMQ_PARITY_SEEDS", "0..50").split("..")))
_AT_ONCE = 6  # A deployment spends most of its time waiting.


def disagreement(player, steps) -> str:
    try:
        player.play(steps)
    except Disagreement as found:
        return str(found)
    return ""


def report(new_player, seed: int) -> str:
    """Returns how the brokers differ and the steps up to there, or nothing."""
    player = new_player()
    if not (found := disagreement(player, generate(seed))):
        return ""
    steps = player.played
    if os.environ.get("SHRINK"):
        subject = found.partition(":")[0]
        steps = shrink(steps, lambda fewer: disagreement(new_player(), fewer).startswith(subject))
    return "\n".join((found, *map(repr, steps)))


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def reports(shared_cluster, tmp_path_factory):
    await shared_cluster.start()
    async with players(shared_cluster, tmp_path_factory.mktemp("activemq")) as new_player:
        threads = ThreadPoolExecutor(_AT_ONCE)
        yield {seed: threads.submit(report, new_player, seed) for seed in SEEDS}
        await asyncio.to_thread(threads.shutdown, cancel_futures=True)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_deployment_ends_as_on_activemq(reports, seed) -> None:
    if found := await asyncio.wrap_future(reports[seed]):
        pytest.fail(found, pytrace=False)
