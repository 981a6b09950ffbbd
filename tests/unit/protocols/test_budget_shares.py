"""Checks how the budgets of a port divide their room among users."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from node.api.auth.quotas import Traffic
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused
from node.base.shares import UserShares
from node.base.work.budget import InputTurns
from node.protocols.connection import budget as budget_module
from node.protocols.connection.budget import MemoryBudget, NodeInput
from node.protocols.connection.intake import Intake
from node.protocols.connection.sending import SendingBudget
from node.protocols.connection.transit_bytes import TransitBytes
from node.protocols.http.transfers import BodyTransfer, TransferBudget
from tests import work_clock


@dataclass(eq=False)
class Holder:
    account: str
    is_aborted: bool = False
    turns: int = 0

    def abort(self, _why=""):
        self.is_aborted = True

    def advance(self):
        self.turns += 1


def test_an_overshoot_takes_no_room_from_others_and_all_users_have_a_bound():
    shares = UserShares(100)
    shares.add("a", 500)
    assert (shares.fits("a"), shares.fits("b", 50), shares.fits("b", 51)) == (False, True, False)
    shares.add("b", 50)
    assert (shares.delays("a", "c"), shares.delays("b", "a")) == (True, False)
    shares.add("a", -500)
    assert shares.fits("c", 100)


async def test_the_user_that_holds_the_most_is_evicted_however_it_spreads_its_input():
    held, modest, greedy = TransitBytes(100), Holder("ada"), []
    held.hold(modest, 40)
    for _ in range(100):
        greedy.append(Holder("anonymous"))
        held.hold(greedy[-1], 1)
    assert not modest.is_aborted
    assert [one.is_aborted for one in greedy] == [True] * 40 + [False] * 60


@pytest.mark.parametrize("traffic", [Traffic.PRODUCE, Traffic.CONSUME])
async def test_running_requests_delay_only_their_own_user(traffic, monkeypatch):
    monkeypatch.setattr(budget_module, "LINGERING_S", 0)
    pools, size = budget_module.RequestPools(), 8 << 20
    greedy, modest = Holder("greedy"), Holder("modest")
    pools.count(modest, "modest", traffic, 1 << 20)
    while pools.admits(greedy, traffic, size):
        pools.count(greedy, "greedy", traffic, size)
    assert pools.admits(modest, traffic, size)
    pools.check()
    assert (greedy.is_aborted, modest.is_aborted) == (traffic is Traffic.CONSUME, False)


async def test_http_bodies_of_unknown_callers_leave_room_for_users():
    budget = TransferBudget(100_000)
    unknown, more, known = (BodyTransfer(budget, Holder("")) for _ in range(3))
    unknown.reserve(100_000)
    with pytest.raises(RequestRefused, match="THROTTLED"):
        more.reserve(50_000)
    known.charge_to("ada")
    known.reserve(50_000)
    unknown.charge_to("bob")
    assert budget.shares.held == {"ada": 50_000, "bob": 100_000}


async def test_costly_connections_take_one_turn_per_iteration(monkeypatch):
    work_clock.slow_down(monkeypatch, 20_000_000)
    turns = InputTurns()
    budget = MemoryBudget(SendingBudget(NodeCounters()), NodeInput(), receiving_bytes_max=100)
    connections = [Holder("") for _ in range(4)]
    transport = SimpleNamespace(is_closing=lambda: True)
    for connection in connections:
        Intake(transport, connection, budget, SimpleNamespace(size=1), turns).advance()
    assert budget.receiving.total == 3
    for served in range(1, 5):
        assert [one.turns for one in connections] == [1] * served + [0] * (4 - served)
        await asyncio.sleep(0)


async def test_parsing_in_tasks_takes_one_turn_per_iteration(monkeypatch):
    work_clock.slow_down(monkeypatch, 20_000_000)
    turns, done = InputTurns(), []
    calls = [asyncio.create_task(turns.call(lambda n=n: done.append(n))) for n in range(4)]
    await asyncio.sleep(0)
    calls.pop(1).cancel()
    while len(done) < 3:
        before = len(done)
        await asyncio.sleep(0)
        assert len(done) <= before + 1
    await asyncio.gather(*calls)
    assert done == [0, 2, 3]


async def test_long_work_begins_at_once_and_then_runs_one_piece_at_a_time():
    turns, done = InputTurns(), []

    def steps(name, length):
        for _ in range(length):
            done.append(name)
            work_clock.spend(4_000_000)
            yield
        if name == "b":
            raise ValueError(name)
        return name

    work = (turns.run(steps(*one)) for one in (("a", 9), ("b", 3), ("c", 0)))
    a, b, c = await asyncio.gather(*work, return_exceptions=True)
    assert (a, type(b), c) == ("a", ValueError, "c")
    assert "".join(done) == "aaaaaabaaabb"
