"""Shares the free space of a node's disk among the tasks that write much at once.

A failed write stops the node. A compaction, a catch-up or a move therefore claims its space
before it starts. Each purpose must leave some space free for the more urgent ones, and all of them
for votes and settlements, which claim nothing. The workers of a node share its disk, and so see
each other's claims.

The *reserve* is the space between the levels at which a node rejects records and stops replicating.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from math import inf

from cluster.interfaces import Engine

SMALL_APPEND_BYTES = 4 << 10
_SETTLEMENTS_BYTES = 256 << 10  # A larger append is taken for missed records.
_MIB = 1 << 20
# Hysteresis, so that the space that compactions borrow does not stop replication again.
_RESUME_FACTOR = 1.25
_BACKLOG_FACTOR = 16  # A backlog that is all of a node's data stops with a fifth of the room left.
_SMALL_BACKLOG_BYTES = _MIB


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


class ClaimedTotals:
    """Sums the claims on a disk, in memory that the processes of its workers can share.

    Each worker has one integer per purpose, which nobody else writes while it runs.
    """

    BYTES_PER_WORKER = 8 * len(Purpose)

    def __init__(self, memory: memoryview | None = None, worker: int = 0) -> None:
        if memory is None:
            memory = memoryview(bytearray(self.BYTES_PER_WORKER))
        cells = memory.cast("q")
        self._columns = {purpose: cells[n :: len(Purpose)] for n, purpose in enumerate(Purpose)}
        self._worker = worker

    def add(self, purpose: Purpose, size_bytes: int) -> None:
        self._columns[purpose][self._worker] += size_bytes

    def total(self, *purposes: Purpose) -> int:
        return sum(sum(self._columns[purpose]) for purpose in purposes)

    def clear(self) -> None:
        """Releases what the worker held when its process ended."""
        for column in self._columns.values():
            column[self._worker] = 0


@dataclass(eq=False, slots=True)
class Claim:
    """The space that a task has yet to fill."""

    purpose: Purpose
    size_bytes: int
    totals: ClaimedTotals = field(default_factory=ClaimedTotals)

    def wrote(self, size_bytes: int) -> None:
        """Returns a part of the claim, since the free space now reflects it."""
        returned_bytes = min(size_bytes, self.size_bytes)
        self.size_bytes -= returned_bytes
        self.totals.add(self.purpose, -returned_bytes)


class SpaceAccount:
    """Tracks the claims on one engine's disk. HostOptions describes `room_bytes_min`."""

    def __init__(self, engine: Engine, *, room_bytes_min: int) -> None:
        self._engine = engine
        self._room_bytes_min = room_bytes_min
        self._totals = ClaimedTotals()
        self._backlog_bytes_max = inf
        self._data_bytes = 0
        self.is_short = False  # Some backlog may be too large; see `backlog_bytes_max`.

    def share(self, totals: ClaimedTotals) -> None:
        """Joins the other workers on this disk. Call it before the first claim."""
        self._totals = totals

    def spare_bytes(self, purpose: Purpose) -> int:
        """Returns how much can be claimed now, which may be negative. Raises StorageError."""
        claimed_bytes = self._totals.total(*Purpose)
        floor_bytes = int(purpose.value * self._room_bytes_min)
        return self._engine.room_bytes - claimed_bytes - floor_bytes

    def incoming_bytes(self) -> int:
        """Returns the claimed space that will stay occupied, and that new records cannot have."""
        return self._totals.total(Purpose.CATCH_UP, Purpose.MOVE)

    def reserve_bytes(self) -> int:
        """Returns what a full disk can store until it stops replicating. Raises StorageError."""
        return max(0, self._engine.room_bytes - self.incoming_bytes() - self._room_bytes_min)

    def admits_dead_letters(self, reserve_bytes: int) -> bool:
        """Dead letters free the space of their source, so they may use the reserve. But nobody may
        be consuming them, so they leave a part of it to small partitions. So do tombstones."""
        return reserve_bytes > self._room_bytes_min * 3 // 8

    def limit_backlogs(self, left_bytes: int) -> None:
        """Takes the space that is left until the node rejects records. Raises StorageError."""
        self._data_bytes = self.used_bytes()
        left_share = max(0, left_bytes) / max(1, self._data_bytes)
        self._backlog_bytes_max = _BACKLOG_FACTOR * left_share * left_bytes
        self.is_short = self.backlog_bytes_max(is_early=True) < inf

    def backlog_bytes_max(self, *, is_early: bool = False) -> float:
        """Returns the size at which a backlog that nobody consumes must stop growing.

        It falls with the square of the space that is left, so that many small backlogs also stop
        before they fill the disk together. Other files on the disk make no backlog look larger.
        The limit that `is_early` leaves room for the messages that are already on their way.
        """
        limit = max(_SMALL_BACKLOG_BYTES, self._backlog_bytes_max) * (0.75 if is_early else 1)
        return limit if limit < self._data_bytes else inf

    def admits_replication(self, *, has_stopped: bool) -> bool:
        """Returns whether a follower may store entries of any size. Raises StorageError."""
        factor = _RESUME_FACTOR if has_stopped else 1
        return self._engine.room_bytes >= factor * self._room_bytes_min

    def admits_urgent_append(self, size_bytes: int, *, is_needed: bool) -> bool:
        """Returns whether a follower that has stopped replicating stores an append nevertheless.
        `is_needed` means that its group has no quorum otherwise. Raises StorageError."""
        room_bytes = self._engine.room_bytes
        if room_bytes >= self._room_bytes_min // 2:
            return is_needed or size_bytes <= SMALL_APPEND_BYTES
        has_room = room_bytes >= self._room_bytes_min // 16
        return has_room and is_needed and size_bytes <= _SETTLEMENTS_BYTES

    def savable_bytes(self) -> int:
        """Returns how much a task that does not fit yet may claim. That makes the node reject
        records, but leaves it half of its reserve. Raises StorageError."""
        return max(0, self.spare_bytes(Purpose.CATCH_UP) - self._room_bytes_min // 2)

    def used_bytes(self) -> int:
        """Returns the size of the engine's data, including what it has yet to flush."""
        engine = self._engine
        return engine.stored_bytes() + max(0, engine.disk_free_bytes() - engine.room_bytes)

    @contextmanager
    def claim(self, size_bytes: int, purpose: Purpose) -> Iterator[Claim]:
        """Holds space until the block ends. Raises NotEnoughSpace or StorageError."""
        claim = Claim(purpose, size_bytes, self._totals)
        # Adding before checking keeps two workers from taking the same space.
        self._totals.add(purpose, size_bytes)
        try:
            left_bytes = self.spare_bytes(purpose)
            if left_bytes < 0:
                raise NotEnoughSpace(size_bytes, left_bytes + size_bytes)
            yield claim
        finally:
            claim.wrote(claim.size_bytes)
