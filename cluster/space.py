"""Shares the free space of a node's disk among the tasks that write much at once.

A failed write stops the node. A compaction, a catch-up or a move therefore reserves its space
before it starts. Each purpose must leave some space free for the more urgent ones, and all of them
for votes and settlements, which reserve nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum

from cluster.interfaces import Engine

_MIB = 1 << 20


class Purpose(Enum):
    """The value is the space that must stay free, as a multiple of `room_bytes_min`."""

    COMPACTION = 1 / 32
    CATCH_UP = 1.0
    MOVE = 2.0  # Below this, the node rejects records.


class NotEnoughSpace(Exception):
    """The disk cannot hold what a task would write."""

    def __init__(self, needed_bytes: int, spare_bytes: int) -> None:
        self.lacking_bytes = needed_bytes - spare_bytes
        needed_mib = -(-needed_bytes // _MIB)
        lacking_mib = -(-self.lacking_bytes // _MIB)
        super().__init__(f"it needs {needed_mib} MiB of disk space, and lacks {lacking_mib} MiB")


@dataclass(eq=False, slots=True)
class Reservation:
    """The space that a task has yet to fill."""

    purpose: Purpose
    size_bytes: int

    def wrote(self, size_bytes: int) -> None:
        """Returns a part of the reservation, since the free space now reflects it."""
        self.size_bytes = max(0, self.size_bytes - size_bytes)


class SpaceAccount:
    """Tracks the reservations on one engine's disk. HostOptions describes `room_bytes_min`."""

    def __init__(self, engine: Engine, *, room_bytes_min: int) -> None:
        self._engine = engine
        self._room_bytes_min = room_bytes_min
        self._reservations: list[Reservation] = []

    def spare_bytes(self, purpose: Purpose) -> int:
        """Returns how much can be reserved now, which may be negative. Raises StorageError."""
        reserved_bytes = sum(one.size_bytes for one in self._reservations)
        floor_bytes = int(purpose.value * self._room_bytes_min)
        return self._engine.room_bytes - reserved_bytes - floor_bytes

    def incoming_bytes(self) -> int:
        """Returns the reserved space that will stay occupied, and that new records cannot have."""
        lasting = (one for one in self._reservations if one.purpose is not Purpose.COMPACTION)
        return sum(one.size_bytes for one in lasting)

    def reserve_bytes(self) -> int:
        """Returns what a full disk can store until it stops replicating. Raises StorageError."""
        return max(0, self._engine.room_bytes - self.incoming_bytes() - self._room_bytes_min)

    def admits_dead_letters(self, reserve_bytes: int) -> bool:
        """Dead letters free the space of their source, so they may use the reserve. But nobody may
        be consuming them, so they leave a part of it to small partitions."""
        return reserve_bytes > self._room_bytes_min * 3 // 8

    def used_bytes(self) -> int:
        """Returns the size of the engine's data, including what it has yet to flush."""
        engine = self._engine
        return engine.stored_bytes() + max(0, engine.disk_free_bytes() - engine.room_bytes)

    @contextmanager
    def reserve(self, size_bytes: int, purpose: Purpose) -> Iterator[Reservation]:
        """Holds space until the block ends. Raises NotEnoughSpace or StorageError."""
        spare_bytes = self.spare_bytes(purpose)
        if size_bytes > spare_bytes:
            raise NotEnoughSpace(size_bytes, spare_bytes)
        reservation = Reservation(purpose, size_bytes)
        self._reservations.append(reservation)
        try:
            yield reservation
        finally:
            self._reservations.remove(reservation)
