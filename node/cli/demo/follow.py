"""Checks and keeps the records that the members of the stream subscription receive."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from quorumq import ConsumedRecord, Consumer, Record


class OffsetsWrong(Exception):
    """An offset came twice, or one was left out."""


class Follower:
    """Collects the values of each key in the order in which they were read."""

    def __init__(self) -> None:
        self.values: dict[bytes, list[bytes]] = {}
        self.count = 0
        self.reached = asyncio.Event()
        self._next: dict[int, int] = {}
        self._ends: Mapping[int, int] | None = None

    def read_up_to(self, ends: Mapping[int, int]) -> None:
        """`reached` is set once everything below these offsets, by partition, has been read."""
        self._ends = ends
        self._check_end()

    async def consume(self, consumer: Consumer) -> None:
        """Reads and acknowledges records until it is cancelled. Raises OffsetsWrong."""
        while True:
            records = await consumer.getmany()
            self.take(records)
            for record in records:
                record.ack()

    def take(self, records: Iterable[Record | ConsumedRecord]) -> None:
        """Raises OffsetsWrong."""
        for record in records:
            expected = self._next.get(record.partition, 0)
            if record.offset != expected:
                raise OffsetsWrong(
                    f"partition {record.partition}: got offset {record.offset}, and"
                    f" {expected} is next"
                )
            self._next[record.partition] = expected + 1
            assert record.key is not None
            assert record.value is not None
            self.values.setdefault(record.key, []).append(record.value)
            self.count += 1
        self._check_end()

    def _check_end(self) -> None:
        ends = self._ends
        if ends is not None and all(self._next.get(p, 0) >= end for p, end in ends.items()):
            self.reached.set()
