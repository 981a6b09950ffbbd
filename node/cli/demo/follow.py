"""What the members of the stream subscription got, checked while it comes and kept."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Protocol

from quorumq import Consumer


class OffsetsWrong(Exception):
    """An offset came twice, or one was left out."""


class ReadRecord(Protocol):
    @property
    def partition(self) -> int: ...
    @property
    def offset(self) -> int: ...
    @property
    def key(self) -> bytes | None: ...
    @property
    def value(self) -> bytes | None: ...


class Follower:
    """`values`: by key, in the order they were read, whoever read them."""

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
        """Until it is cancelled. Raises OffsetsWrong, and what the consumer raises."""
        while True:
            records = await consumer.getmany()
            self.take(records)
            for record in records:
                record.ack()

    def take(self, records: Iterable[ReadRecord]) -> None:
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
        if self._ends is not None:
            self._check_end()

    def _check_end(self) -> None:
        assert self._ends is not None
        if all(self._next.get(partition, 0) >= end for partition, end in self._ends.items()):
            self.reached.set()
