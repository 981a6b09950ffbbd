"""Monitors the free space of the node's disk.

A failed write stops the node, so it acts before the disk is full. Below `disk_free_bytes_min` it
transfers its leaderships, and accepts only dead letters and the appends of small partitions.
It still serves reads and follows, so that no group loses its quorum, and it accepts all appends
again when space returns. Backlogs that nobody consumes are stopped earlier (see backlogs.py).

While its disk is full, the node asks its peers to give it no leaderships, and to rely on it less.
cluster/disk_health.py handles a disk that is slow or hangs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass, field
from typing import Protocol

from cluster.space import SpaceAccount
from cluster.tasks import TaskGroup
from node.base.background.timing import until_multiple_s
from node.store.storage.disk_forecast import DiskForecast
from node.store.storage.encryption import Encryption
from node.store.storage.set_aside import SetAsideData

logger = logging.getLogger(__name__)

_INTERVAL_S = 0.1  # Within a second, a fast disk could fill the remaining space.
_HANDOVER_INTERVAL_S = 5.0  # A full node can win an election, and its peers can regain space.
_HYSTERESIS = 1.1  # A full disk recovers at this multiple of the minimum free space.


class DiskRoom(Protocol):
    """Reports the current space on the data disk. While it is `full`, the node rejects appends."""

    @property
    def free_bytes(self) -> int: ...
    @property
    def total_bytes(self) -> int: ...
    @property
    def full(self) -> bool: ...
    @property
    def full_in_ms(self) -> int | None: ...
    @property
    def set_aside(self) -> SetAsideData: ...
    @property
    def encryption(self) -> Encryption | None: ...


class Disk(Protocol):
    """Lists what `DiskWatch` needs from the data folder."""

    def disk_free_bytes(self) -> int: ...
    def disk_total_bytes(self) -> int: ...
    def restore_ballast(self) -> bool:
        """Reserves again the space that a node needs to start on a full disk."""


@dataclass(eq=False, repr=False)
class DiskWatch:
    """Polls the disk, and implements `DiskRoom` for the services."""

    _disk: Disk
    _: KW_ONLY
    disk_free_bytes_min: int
    hand_over: Callable[[], Awaitable[None]]
    set_avoids_leadership: Callable[[bool], None]
    set_disk_full: Callable[[bool, int], None]
    space: SpaceAccount
    set_aside: SetAsideData = field(default_factory=lambda: SetAsideData(None))
    encryption: Encryption | None = None

    def __post_init__(self) -> None:
        self._handover_at = 0.0
        self._forecast = DiskForecast()
        self._filled = asyncio.Event()  # It is set while the disk is `full`.
        self.full = False
        self.free_bytes = self._disk.disk_free_bytes()

    @property
    def total_bytes(self) -> int:
        return self._disk.disk_total_bytes()

    @property
    def full_in_ms(self) -> int | None:
        """The time until the node rejects records, if its disk fills steadily."""
        if self.full:
            return None
        return self._forecast.time_to_fill_ms(self.free_bytes - self.disk_free_bytes_min)

    async def run(self) -> None:
        """Polls in separate tasks, because the disk can fill during a handover."""
        async with TaskGroup("disk watch") as tasks:
            tasks.start(self._poll_space(), name="room")
            tasks.start(self._hand_over_while_full(), name="handover")

    async def _poll_space(self) -> None:
        while True:
            await self.check_space()
            await asyncio.sleep(until_multiple_s(_INTERVAL_S))

    async def _hand_over_while_full(self) -> None:
        while await self._filled.wait():
            await self.hand_over_if_full()
            await asyncio.sleep(_INTERVAL_S)

    async def check_space(self) -> None:
        self.free_bytes = self._disk.disk_free_bytes()
        self._forecast.add(asyncio.get_running_loop().time(), self.free_bytes)
        unclaimed_bytes = self.free_bytes - self.space.incoming_bytes()
        self.space.limit_backlogs(unclaimed_bytes - self.disk_free_bytes_min)
        if not self.full and unclaimed_bytes < self.disk_free_bytes_min:
            self.full = True
            self._filled.set()
            self.set_disk_full(True, self.space.reserve_bytes())
            self.set_avoids_leadership(True)
            logger.error(
                "the disk has %d bytes free, less than %d: this node refuses records",
                unclaimed_bytes,
                self.disk_free_bytes_min,
            )
            self._handover_at = 0.0
        elif self.full and unclaimed_bytes >= self.disk_free_bytes_min * _HYSTERESIS:
            self.full = False
            self._filled.clear()
            self.set_disk_full(False, 0)
            self.set_avoids_leadership(False)
            logger.warning(
                "the disk has %d bytes free again: this node takes records", self.free_bytes
            )
            self._disk.restore_ballast()
        elif self.full:
            self.set_disk_full(True, self.space.reserve_bytes())

    async def hand_over_if_full(self) -> None:
        now = asyncio.get_running_loop().time
        if self.full and now() >= self._handover_at:
            await self.hand_over()
            self._handover_at = now() + _HANDOVER_INTERVAL_S
