"""Whose turn it is to hold something for a client (node/log/read/budget.py)."""

from __future__ import annotations

import asyncio
from random import Random

from node.log.read.budget import STALLED_S, BudgetShare, ReadBudget
from tests.simulation.loop import run_simulation


def test_who_does_not_use_its_turn_holds_up_nobody() -> None:
    """Its client takes nothing, so it does not come to ask again."""

    async def scenario(_random: Random) -> None:
        budget = ReadBudget(100)
        woken: list[str] = []
        first, stuck, last = (
            BudgetShare(budget, wake=lambda name=name: woken.append(name), drop=lambda: None)
            for name in ("first", "stuck", "last")
        )
        assert first.request_room()
        first.hold(100)
        assert not stuck.request_room()
        assert not last.request_room()
        first.release()
        assert woken == ["stuck"]
        await asyncio.sleep(3.0)
        assert woken == ["stuck", "last"]
        assert last.request_room()
        last.hold(100)
        assert not stuck.request_room(), "it waits again"
        last.close()
        assert woken == ["stuck", "last", "stuck"]

    run_simulation(scenario, seed=1)


def test_a_user_that_waits_for_its_own_budget_loses_only_its_own_stalled_readers() -> None:
    async def scenario(_random: Random) -> None:
        budget, dropped = ReadBudget(100), []
        stalled, waiting, other = (
            BudgetShare(
                budget, wake=lambda: None, drop=lambda user=user: dropped.append(user), user=user
            )
            for user in ("greedy", "greedy", "modest")
        )
        (buffer := stalled.part(lambda: None)).hold(500)
        assert not waiting.request_room()
        assert other.request_room()
        other.hold(5)
        await asyncio.sleep(STALLED_S + 2)
        assert dropped == ["greedy"]
        buffer.close()
        assert waiting.request_room()
        assert (budget.bytes, budget.excess_bytes) == (5, 0)

    run_simulation(scenario, seed=1)
