"""Represents a waiting Pull in the demand pool."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.parking import PollParking
from node.v1 import consume_pb2 as pb


class LongPoll:
    """Waits until the pool offers it records, or until `wake` names a partition to try.

    With a `parking`, it also waits at the leader, but only while it has a single partition. Several
    leaders could serve it at once, and records would be overtaken while they are being released.
    """

    def __init__(
        self,
        pool: DemandPool,
        request: pb.PullPartitionRequest,
        partitions: Iterable[int],
        parking: PollParking | None,
    ) -> None:
        self.request = request
        self.parked_at: int | None = None
        self.session_id = request.consumer.session_id
        self.priority = 0
        self.is_selective = bool(request.consumer.selector)
        self.partitions = frozenset(partitions)
        self._pool = pool
        self._parking = parking if len(self.partitions) == 1 else None
        self._first_partition = min(self.partitions)
        self._candidates: dict[int, bool] = {}  # by partition: whether the pool offered it
        self._woken = asyncio.Event()
        self._is_waiting = False

    @property
    def is_covered(self) -> bool:
        """Returns whether the leaders of all its partitions send supply reports."""
        return self.partitions <= self._pool.reporting

    async def while_covered(self) -> None:
        """Returns when a leader of its partitions does not send supply reports."""
        while self.is_covered:
            await self._pool.report_lost.wait()

    def add_partitions(self, partitions: Iterable[int]) -> None:
        self.partitions = self.partitions.union(partitions)
        if self._parking is not None:
            self._parking.remove(self, self._first_partition)
            if not self.withdraw():
                self.wake(self._first_partition, is_offered=True)
            self._parking = None
        if self._is_waiting and not self._candidates:
            self._pool.add(self)

    def withdraw(self) -> bool:
        """Must follow its last attempt. Returns False if a leader may keep leases for it."""
        return self._parking is None or self._parking.withdraw(self)

    def offer(self, partition: int, records: int, ways: int) -> int:
        self.wake(partition, is_offered=True)
        return self.request.records_max

    def offer_suspect(self, partition: int) -> bool:
        self.wake(partition)
        return True

    def wake(self, partition: int, *, is_offered: bool = False) -> None:
        self._pool.remove(self)
        self._candidates[partition] = is_offered
        self._woken.set()

    async def next_partition(self, until: float) -> tuple[int, bool] | None:
        """Returns a partition and whether the pool offered it, or None at loop time `until`."""
        if asyncio.get_running_loop().time() >= until:
            return None
        if not self._candidates:
            self._woken.clear()
            self._is_waiting = True
            self._pool.add(self)
            if self._parking is not None and not self._candidates:
                self.withdraw()
                self._parking.add(self, self._first_partition, until)
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(until):
                        await self._woken.wait()
            finally:
                self._is_waiting = False
                self._pool.remove(self)
                if self._parking is not None:
                    self._parking.remove(self, self._first_partition)
        partition = next(iter(self._candidates), None)
        return None if partition is None else (partition, self._candidates.pop(partition))
