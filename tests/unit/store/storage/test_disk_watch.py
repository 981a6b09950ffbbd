"""A node without disk room does not lead (invariant 12, 15)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from cluster.space import Purpose, SpaceAccount
from node.store.storage.disk_watch import DiskWatch
from tests.simulation.loop import run_simulation
from tests.simulation.memory_engine import MemoryEngine

FREE_MIN = 1_000


async def check(watch):
    await watch.check_space()
    await watch.hand_over_if_full()


class FakeDisk:
    def __init__(self) -> None:
        self.free = 10 * FREE_MIN
        self.ballasts_restored = 0

    def disk_free_bytes(self) -> int:
        return self.free

    def disk_total_bytes(self) -> int:
        return 100 * FREE_MIN

    def restore_ballast(self) -> bool:
        self.ballasts_restored += 1
        return True


class Harness:
    """A watch, and what it asked for."""

    def __init__(self) -> None:
        self.disk = FakeDisk()
        self.hand_overs = 0
        self.avoids_leadership = False
        self.disk_full = False
        self.space = SpaceAccount(MemoryEngine(), room_bytes_min=FREE_MIN // 2)
        self.watch = DiskWatch(
            self.disk,
            disk_free_bytes_min=FREE_MIN,
            hand_over=self._hand_over,
            set_avoids_leadership=self._set_avoids_leadership,
            set_disk_full=self._set_disk_full,
            space=self.space,
        )

    async def _hand_over(self) -> None:
        self.hand_overs += 1

    def _set_avoids_leadership(self, avoids_leadership: bool) -> None:
        self.avoids_leadership = avoids_leadership

    def _set_disk_full(self, disk_full: bool, _reserve_bytes: int) -> None:
        self.disk_full = disk_full

    async def looks(self, count: int, before_each: Callable[[], Any]) -> None:
        """One a second, as `run` does."""
        for _ in range(count):
            before_each()
            await check(self.watch)
            await asyncio.sleep(1)


def test_a_full_disk_takes_no_appends_and_leads_nothing_until_there_is_room_again() -> None:
    async def scenario(_: Random) -> None:
        harness = Harness()
        disk, watch = harness.disk, harness.watch
        await check(watch)
        assert (watch.full, harness.avoids_leadership, harness.hand_overs) == (False, False, 0)

        disk.free = FREE_MIN - 1
        await harness.looks(3, lambda: None)
        assert (watch.full, harness.avoids_leadership, harness.hand_overs) == (True, True, 1)
        assert harness.disk_full, "the others are to know"
        await harness.looks(5, lambda: None)
        assert harness.hand_overs == 2, "it may have won an election meanwhile"

        disk.free = FREE_MIN + 1  # not enough to count as room again
        await check(watch)
        assert watch.full

        disk.free = 2 * FREE_MIN
        await check(watch)
        assert (watch.full, harness.avoids_leadership, disk.ballasts_restored) == (False, False, 1)
        assert not harness.disk_full

    run_simulation(scenario, 1)


@pytest.mark.parametrize(
    ("purpose", "is_full"), [(Purpose.MOVE, True), (Purpose.COMPACTION, False)]
)
def test_records_cannot_take_the_space_that_a_copy_will_fill(purpose, is_full):
    async def scenario(_):
        harness = Harness()
        harness.disk.free = 2 * FREE_MIN
        with harness.space.claim(FREE_MIN + 1, purpose):
            await check(harness.watch)
            assert harness.watch.full is is_full
        await check(harness.watch)
        assert not harness.watch.full

    run_simulation(scenario, 1)


@pytest.mark.parametrize(
    ("used_after", "full_in_s"),
    [
        (lambda second: 1_000 * second, 600),
        (lambda second: 1_000 * second + 50_000 * (second % 30 == 7), 600),
        (lambda second: 500_000 * (second > 100), None),
        (lambda second: -second, None),
    ],
    ids=["steady", "with compactions", "one burst", "emptying"],
)
def test_only_a_disk_that_fills_steadily_has_a_forecast(used_after, full_in_s):
    async def scenario(_):
        harness = Harness()
        for second in range(401):
            harness.disk.free = FREE_MIN + 1_000_000 - used_after(second)
            await harness.looks(1, lambda: None)
        assert harness.watch.full_in_ms == (full_in_s and pytest.approx(1000 * full_in_s, rel=0.05))

    run_simulation(scenario, 1)
