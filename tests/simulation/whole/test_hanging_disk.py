"""Compares what a hanging disk and a frozen node cost the clients of the other nodes."""

import asyncio
from functools import cache

import pytest

from tests.simulation.loop import run_simulation
from tests.simulation.whole import disk_faults, sick_node
from tests.simulation.whole.environment import WholeCluster, repeatable_process
from tests.simulation.whole.features.ordinary_day import LINKS
from tests.simulation.whole.ledger import WholeLedger
from tests.simulation.whole.ordinary_day import ports
from tests.simulation.whole.world import World

FAULT_S = 8.0
# Only some declarations need the sick node. With few of them, one fault could miss all by chance.
DECLARE_PAUSE_S = 0.2
# The steps of an activity follow each other, so it is chance which of them meets the fault.
ACTIVITIES = [("publish", "delivery", "acknowledge"), ("declare", "delete"), ("subscribe",)]


@cache
def longest_waits_s(fault, role, workers, seed):
    async def scenario(random):
        cluster = WholeCluster(random, nodes=3)
        cluster.workers = workers
        ports.install(cluster, patch)
        world = World(cluster, WholeLedger(None), random, has_faults=True)
        try:
            await cluster.start()
            *healthy, sick = cluster.machines.values()
            bystanders = sick_node.Bystanders(world, random, sick)
            await bystanders.create_queues()
            async with bystanders.working(DECLARE_PAUSE_S):
                await asyncio.sleep(1.5)
                away_from = healthy if role == "leader" else [sick]
                await sick_node.move_leaders(cluster, away_from=away_from)
                await asyncio.sleep(0.5)
                with fault(cluster, sick):
                    await asyncio.sleep(FAULT_S)
            assert not bystanders.losses()
            return bystanders.longest_waits_s
        finally:
            await cluster.close()

    with repeatable_process(seed) as patch:
        return run_simulation(scenario, seed)


@pytest.mark.exhaustive
@pytest.mark.parametrize("protocol", LINKS)
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(("workers", "seed"), [(1, 0), (2, 1), (1, 2)])
def test_a_hanging_disk_costs_at_most_a_second_more_than_a_frozen_node(
    protocol, role, workers, seed
):
    frozen = longest_waits_s(disk_faults.blocked_event_loop, role, workers, seed)[protocol]
    hanging = longest_waits_s(disk_faults.hanging_flushes, role, workers, seed)[protocol]
    assert {"publish", "delivery", "acknowledge", "declare"} <= set(hanging)
    assert max(hanging.values()) < FAULT_S - 2
    for steps in ACTIVITIES:
        assert max(map(hanging.get, steps)) <= max(map(frozen.get, steps)) + 1.0, steps
