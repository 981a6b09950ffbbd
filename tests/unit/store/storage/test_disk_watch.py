"""A node without disk room, or with a slow disk, does not lead (invariant 12, 15)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from cluster.space import Purpose, SpaceAccount
from cluster.tasks import TaskGroup
from node.store.storage.disk_watch import DiskWatch
from tests.simulation.loop import run_simulation
from tests.simulation.memory_engine import MemoryEngine

FREE_MIN = 1_000
SLOW_MS = 1_500


async def check(watch):
    await watch.check_space()
    await watch.hand_over_if_full()
    await watch.check_latency()


class FakeDisk:
    def __init__(self) -> None:
        self.free = 10 * FREE_MIN
        self.flushes = 0
        self.mean_ms = 0.0
        self.running_s = 0.0
        self.ballasts_restored = 0

    def disk_free_bytes(self) -> int:
        return self.free

    def disk_total_bytes(self) -> int:
        return 100 * FREE_MIN

    def flush_mean_ms(self) -> tuple[int, float]:
        return self.flushes, self.mean_ms

    def flush_running_s(self) -> float:
        return self.running_s

    def restore_ballast(self) -> bool:
        self.ballasts_restored += 1
        return True

    def flush(self, ms: float) -> None:
        self.flushes += 1
        self.mean_ms += (ms - self.mean_ms) * (0.1 if self.flushes > 1 else 1.0)


class Harness:
    """A watch, and what it asked for."""

    def __init__(self) -> None:
        self.disk = FakeDisk()
        self.hand_overs = 0
        self.hand_over_s = 0.0
        self.avoids_leadership = False
        self.disk_full = False
        self.space = SpaceAccount(MemoryEngine(), room_bytes_min=FREE_MIN // 2)
        self.watch = DiskWatch(
            self.disk,
            disk_free_bytes_min=FREE_MIN,
            flush_slow_ms=SLOW_MS,
            hand_over=self._hand_over,
            set_avoids_leadership=self._set_avoids_leadership,
            set_disk_full=self._set_disk_full,
            space=self.space,
        )

    async def _hand_over(self) -> None:
        self.hand_overs += 1
        await asyncio.sleep(self.hand_over_s)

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


def test_a_disk_that_is_slow_flush_after_flush_leads_nothing_for_a_while() -> None:
    """So slow that less than one flush ends a second."""

    async def scenario(_: Random) -> None:
        harness = Harness()
        await harness.looks(30, lambda: harness.disk.flush(2 * SLOW_MS))
        assert (harness.hand_overs, harness.avoids_leadership) == (1, True)

        await harness.looks(80, lambda: harness.disk.flush(1))
        assert (harness.hand_overs, harness.avoids_leadership) == (1, False)

    run_simulation(scenario, 1)


def test_a_disk_that_stays_slow_is_given_nothing_to_lead_in_between() -> None:
    """Each time its partitions would stand still until they have another leader."""

    async def scenario(_: Random) -> None:
        harness = Harness()
        await harness.looks(30, lambda: harness.disk.flush(2 * SLOW_MS))
        for _second in range(200):
            await harness.looks(1, lambda: harness.disk.flush(2 * SLOW_MS))
            assert harness.avoids_leadership

    run_simulation(scenario, 1)


def test_a_disk_that_fills_while_leaderships_are_handed_over_takes_no_appends() -> None:
    """A slow one: the other replicas are behind, and can not take over before they caught up."""

    async def scenario(_: Random) -> None:
        harness = Harness()
        harness.hand_over_s = 10.0
        async with TaskGroup("watch") as tasks:
            tasks.start(harness.watch.run(), name="run")
            while not harness.hand_overs:
                harness.disk.flush(2 * SLOW_MS)
                await asyncio.sleep(1)
            harness.disk.free = FREE_MIN - 1
            await asyncio.sleep(1)
            assert harness.watch.full
            tasks.cancel()

    run_simulation(scenario, 1)


def test_one_flush_that_hung_is_no_slow_disk() -> None:
    async def scenario(_: Random) -> None:
        harness = Harness()
        harness.disk.flush(1)
        harness.disk.flush(12 * SLOW_MS)
        assert harness.disk.mean_ms > SLOW_MS
        await harness.looks(30, lambda: harness.disk.flush(1))
        assert (harness.hand_overs, harness.avoids_leadership) == (0, False)

    run_simulation(scenario, 1)


def test_a_slow_disk_that_nobody_writes_to_is_not_slow_again() -> None:
    async def scenario(_: Random) -> None:
        harness = Harness()
        await harness.looks(10, lambda: harness.disk.flush(2 * SLOW_MS))
        assert harness.hand_overs == 1
        await harness.looks(100, lambda: None)
        assert (harness.hand_overs, harness.avoids_leadership) == (1, False)

    run_simulation(scenario, 1)


def test_the_log_tells_of_a_disk_that_hangs(caplog: pytest.LogCaptureFixture) -> None:
    """Others only see that this node stays behind."""

    async def scenario(_: Random) -> None:
        harness = Harness()
        for running_s in (0.0, 4.0, 6.0, 7.0, 0.0, 1.0):
            harness.disk.running_s = running_s
            await check(harness.watch)

    run_simulation(scenario, 1)
    assert [record.getMessage() for record in caplog.records] == [
        "the disk has not finished a flush for 6 s: this node stores nothing until then",
        "the disk flushes again",
    ]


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
