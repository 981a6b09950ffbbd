"""Tests the pulls that wait at a queue's leader for its supply."""

from __future__ import annotations

import asyncio
import cProfile
from unittest.mock import Mock

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.supply import SupplyReporter
from node.delivery.queue.scheduling.consumers import Supply


def reporter() -> SupplyReporter:
    context = Mock(wake=lambda: None)
    context.queue.delivered_records, context.reader.store.listeners = 0, []
    context.consumers.active_session_id = ""
    context.consumers.selector = Mock(priority_min=0, granted_records=0)
    return SupplyReporter(context)


async def start_waits(supply: SupplyReporter, count: int) -> list[asyncio.Task]:
    waits = [asyncio.create_task(supply.wait_for_report(60)) for _ in range(count)]
    for _ in range(3):
        await asyncio.sleep(0)
    return waits


async def test_a_waiting_pull_costs_the_same_however_many_others_wait() -> None:
    supply = reporter()
    waits = await start_waits(supply, 1_000)
    with cProfile.Profile() as profile:
        waits += await start_waits(supply, 1)
    assert not any(wait.done() for wait in waits)
    supply.update(Supply(records=1), 0)
    await asyncio.wait_for(asyncio.gather(*waits), 10)
    assert sum(entry.callcount for entry in profile.getstats()) < 1_000
    assert not supply.watchers


async def test_no_pull_waits_at_a_leader_that_has_ended() -> None:
    supply = reporter()
    waits = await start_waits(supply, 1)
    supply.end(RequestRefused("NOT_LEADER", "leadership was lost"))
    waits += await start_waits(supply, 1)
    await asyncio.wait_for(asyncio.gather(*waits), 10)
