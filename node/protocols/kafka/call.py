"""Describes one Kafka request to its handler."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import TypeVar

from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.errors import KafkaCode, code_of

T = TypeVar("T")

_ROWS_PER_TURN = 250


@dataclass(slots=True)
class KafkaCall:
    """Accompanies a request. The context belongs to this request alone, and has no deadline."""

    context: RequestContext
    version: int
    client_id: str
    # All requests of a connection share this future, so it identifies the connection. It is done
    # once the connection has closed and its requests have ended.
    closed: asyncio.Future[None]
    # This returns how long the caller's quota for the route's traffic delays its next request.
    throttle_ms: Callable[[], int]
    first_error: KafkaCode = KafkaCode.NONE
    _unpaced_rows: int = 0

    def fail(self, why: KafkaCode | RequestRefused) -> KafkaCode:
        """Returns the code to put in the response. Metrics count the first one of each request."""
        code = code_of(why) if isinstance(why, RequestRefused) else why
        self.first_error = self.first_error or code
        return code

    async def pace(self, rows: int = 1) -> None:
        """Counts work of about 10 µs a row, and lets others run after every few milliseconds."""
        self._unpaced_rows += rows
        if self._unpaced_rows >= _ROWS_PER_TURN:
            self._unpaced_rows = 0
            await asyncio.sleep(0)

    async def rows(self, rows: Iterable[T]) -> list[T]:
        """Collects what a generator makes from the elements of a request, at that pace."""
        source, found = iter(rows), list[T]()
        while True:
            found += (step := list(islice(source, _ROWS_PER_TURN)))
            await self.pace(1 + len(step))
            if len(step) < _ROWS_PER_TURN:
                return found

    async def merged(self, topics: Iterable[tuple[str, list[int]]]) -> dict[str, dict[int, None]]:
        """Returns the partitions of each topic in the order of the request, without repeats."""
        asked: dict[str, dict[int, None]] = {}
        for name, partitions in topics:
            asked.setdefault(name, {}).update(dict.fromkeys(partitions))
            await self.pace()
        return asked

    def limit_time(self, timeout_ms: int) -> None:
        """Makes the API calls of this request give up after `timeout_ms` from now."""
        self.context.deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
