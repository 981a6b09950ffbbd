"""Tests that long work pauses by the time that it takes, and that short work never does."""

import asyncio

import pytest

from node.base.work import pace
from node.base.work.budget import ITERATION_NS, NotQuick, WorkBudget
from node.base.work.pace import SLICE_NS, in_turns, paced, pause_if_due
from node.base.work.steps import mapped
from tests import work_clock


class Work:
    """Takes `item_ns` for each item, and counts the items of each iteration of the event loop."""

    def __init__(self, item_ns):
        self._item_ns = item_ns
        self._count = 0
        self.counts = []

    def __call__(self, item):
        if not self._count:
            asyncio.get_running_loop().call_soon(self._end_iteration)
        self._count += 1
        work_clock.spend(self._item_ns)
        return item

    def _end_iteration(self):
        self.counts.append(self._count)
        self._count = 0


async def in_a_loop(work, items):
    await pause_if_due()  # The slice would otherwise begin after the first item.
    return [work(item) async for item in paced(items)]


async def in_steps(work, items):
    return await in_turns(mapped(work, items))


async def in_a_budget(work, items):
    return await WorkBudget().run(mapped(work, items))


@pytest.mark.parametrize("run", [in_a_loop, in_steps, in_a_budget])
@pytest.mark.parametrize(
    ("item_ns", "counts"), [(0, [12]), (SLICE_NS // 4, [4] * 3), (3 * SLICE_NS, [1] * 12)]
)
async def test_an_iteration_gets_one_slice_of_work(run, item_ns, counts):
    work = Work(item_ns)
    assert await run(work, range(12)) == list(range(12))
    await asyncio.sleep(0)
    assert work.counts == counts
    assert not pace._slice_ends_ns


async def test_each_task_has_its_own_slice():
    slow, quick = Work(3 * SLICE_NS), Work(0)
    await asyncio.gather(in_a_loop(slow, range(3)), in_a_loop(quick, range(12)))
    assert quick.counts == [12]


async def test_tasks_under_a_lock_can_share_a_slice():
    lock, work = asyncio.Lock(), Work(SLICE_NS // 4)

    async def take_turn(item):
        async with lock:
            await pause_if_due(owner=lock)
            work(item)

    await asyncio.gather(*map(take_turn, range(12)))
    assert max(work.counts) == 4


async def test_a_crowd_shares_one_budget_and_takes_turns():
    budget, work = WorkBudget(), Work(SLICE_NS // 4)
    await asyncio.gather(*(budget.run(mapped(work, range(9))) for _ in range(10)))
    assert work.counts[0] == 4 + 9, "each has its first step at once"
    assert max(work.counts[1:]) * SLICE_NS // 4 <= ITERATION_NS


async def test_cheap_work_is_quick_even_if_the_budget_is_exhausted():
    budget = WorkBudget()
    with pytest.raises(NotQuick):
        budget.quickly(mapped(Work(ITERATION_NS), range(2)))
    assert budget.is_exhausted
    assert budget.quickly(mapped(Work(0), range(3))) == [0, 1, 2]
