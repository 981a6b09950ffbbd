"""Watches the disk's room and speed for the node (house §4.15).

Below `disk_free_bytes_min` the node takes no appends and hands its leaderships over, once; it goes
on reading and following, so that it leaves no group without a quorum. When there is room again it
takes appends. A disk whose flushes are slow for long makes the node hand over too: it can follow
well enough, but everyone would wait for it as a leader. As long as either is so, the others are
told to give it no leaderships; and of a full disk, to count less on this node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from cluster.tasks import TaskGroup

logger = logging.getLogger(__name__)

_INTERVAL_S = 0.1  # in a second a fast disk takes more than there may be left
_SLOW_AGAIN_S = 60.0  # from the last slow flush on, until the node may lead again
_HYSTERESIS = 1.1  # room must exceed the minimum by this much to count as enough again
_HANGS_S = 5.0
_SLOW_FLUSHES_MIN = 5  # with a slow mean each: one that hung for long says nothing of the next


class DiskRoom(Protocol):
    """Of the data folder's disk, as it is now. `full`: this node refuses appends."""

    @property
    def free_bytes(self) -> int: ...
    @property
    def total_bytes(self) -> int: ...
    @property
    def full(self) -> bool: ...


class Disk(Protocol):
    """What is asked of the data folder."""

    def disk_free_bytes(self) -> int: ...
    def disk_total_bytes(self) -> int: ...
    def flush_mean_ms(self) -> tuple[int, float]:
        """(flushes so far, moving average of the last ones)."""

    def flush_running_s(self) -> float:
        """Age of the one under way, 0 without."""

    def restore_ballast(self) -> bool:
        """There is room again for what a full node needs to start."""


class DiskWatch:
    """node.admin.cluster.DiskRoom, for the services to look at."""

    def __init__(
        self,
        disk: Disk,
        *,
        disk_free_bytes_min: int,
        flush_slow_ms: int,
        hand_over: Callable[[], Awaitable[None]],
        set_avoids_leadership: Callable[[bool], None],
        set_disk_full: Callable[[bool], None],
    ) -> None:
        self._disk = disk
        self._free_min = disk_free_bytes_min
        self._flush_slow_ms = flush_slow_ms
        self._hand_over = hand_over
        self._set_avoids_leadership = set_avoids_leadership
        self._set_disk_full = set_disk_full
        self._fast_until = 0  # how many flushes there were when none had to be counted as slow
        self._slow_until = 0.0
        self._hangs = False
        self.full = False
        self.free_bytes = disk.disk_free_bytes()

    @property
    def total_bytes(self) -> int:
        return self._disk.disk_total_bytes()

    async def run(self) -> None:
        """Room and speed apart: to hand over may take seconds, and the disk may fill meanwhile."""
        async with TaskGroup("disk watch") as tasks:
            tasks.start(_again_and_again(self._look_at_room), name="room")
            tasks.start(_again_and_again(self._look_at_speed), name="speed")

    async def look(self) -> None:
        await self._look_at_room()
        await self._look_at_speed()

    async def _look_at_room(self) -> None:
        self.free_bytes = self._disk.disk_free_bytes()
        if not self.full and self.free_bytes < self._free_min:
            self.full = True
            self._set_disk_full(True)
            self._set_avoids_leadership(True)
            logger.error(
                "the disk has %d bytes free, less than %d: this node refuses records",
                self.free_bytes,
                self._free_min,
            )
            await self._hand_over()
        elif self.full and self.free_bytes >= self._free_min * _HYSTERESIS:
            self.full = False
            self._set_disk_full(False)
            logger.warning(
                "the disk has %d bytes free again: this node takes records", self.free_bytes
            )
            self._disk.restore_ballast()

    async def _look_at_speed(self) -> None:
        self._tell_of_hanging()
        flushes, mean_ms = self._disk.flush_mean_ms()
        now = asyncio.get_running_loop().time()
        if self._is_slow() and mean_ms >= self._flush_slow_ms and flushes > self._fast_until:
            self._slow_until = now + _SLOW_AGAIN_S
        self._set_avoids_leadership(self.full or self._is_slow())
        if mean_ms < self._flush_slow_ms or self._is_slow():
            self._fast_until = flushes
        if flushes - self._fast_until < _SLOW_FLUSHES_MIN:
            return
        self._slow_until = now + _SLOW_AGAIN_S
        self._set_avoids_leadership(True)
        logger.warning("the disk takes %.0f ms to flush: leaderships are handed over", mean_ms)
        await self._hand_over()

    def _tell_of_hanging(self) -> None:
        running_s = self._disk.flush_running_s()
        before, self._hangs = self._hangs, running_s > _HANGS_S
        if self._hangs and not before:
            text = (
                "the disk has not finished a flush for %.0f s: this node stores nothing until then"
            )
            logger.error(text, running_s)
        elif before and not self._hangs:
            logger.warning("the disk flushes again")

    def _is_slow(self) -> bool:
        """It was found slow lately."""
        return asyncio.get_running_loop().time() < self._slow_until


async def _again_and_again(look: Callable[[], Awaitable[None]]) -> None:
    while True:
        await look()
        await asyncio.sleep(_INTERVAL_S)
