"""Counts the timers, flushes and round trips of common patterns, and compares them with the
manual's table. Run this module with a part of a pattern's name to print its row."""

import logging
import math
import sys
from functools import partial
from unittest.mock import patch

import pytest

from tests.simulation.groups.harness import controller_of
from tests.simulation.loop import run_simulation
from tests.simulation.round_trips import queue_patterns, request_patterns, transaction_patterns
from tests.simulation.round_trips.page import published
from tests.simulation.round_trips.waits import AllProtocols, Scene
from tests.tiers import tiered

PATTERNS = {
    **queue_patterns.PATTERNS,
    **request_patterns.PATTERNS,
    **transaction_patterns.PATTERNS,
}


async def measure(pattern, is_local, random):
    cluster = AllProtocols(random)
    await cluster.start()
    node_id = controller_of(cluster) % 3 + 1  # The controller's leader could hide a call.
    scene = Scene(cluster, node_id, is_local)
    with patch("tests.simulation.sockets._LATENCY_S", 0):
        await pattern(scene)
    await cluster.close()
    return scene.cost


def figures_of(name):
    """Returns the columns of the table."""
    local, forwarded = (
        run_simulation(partial(measure, PATTERNS[name], is_local), seed=1)
        for is_local in (True, False)
    )
    return [
        max(local.timers, forwarded.timers),
        max(local.awaited_flushes, forwarded.awaited_flushes),
        max(local.flushes, forwarded.flushes),
        local.round_trips,
        forwarded.round_trips,
    ]


def test_the_manual_lists_every_pattern():
    assert sorted(published("Pattern")) == sorted(PATTERNS)


@pytest.mark.longer
@pytest.mark.parametrize("name", tiered(PATTERNS, quick=10))
def test_a_pattern_costs_what_the_manual_states(name):
    figures = figures_of(name)
    for figure, limit in zip(figures, published("Pattern")[name], strict=True):
        assert limit - 0.5 < figure <= limit, figures  # The table must follow a gain too.


if __name__ == "__main__":
    logging.disable()  # A simulation ends by crashing its nodes.
    for name in PATTERNS:
        if any(part in name for part in sys.argv[1:] or [""]):
            limits = (math.ceil(round(10 * figure, 6)) / 10 for figure in figures_of(name))
            print("", name, *(f"{limit:g}" for limit in limits), "", sep=" | ", flush=True)
