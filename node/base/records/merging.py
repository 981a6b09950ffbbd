"""Merges the records of several partitions into one order, such as that of their append times.

A listing that took one partition after another would fill its first page from partition 0, and show
nothing of what the others stored at the same time.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncGenerator, Iterable
from contextlib import AsyncExitStack, aclosing

Rank = tuple[int, ...]
type Ranked[T] = AsyncGenerator[tuple[Rank, T]]


async def merged[T](sources: Iterable[tuple[Rank, Ranked[T]]]) -> Ranked[T]:
    """Yields the items of all sources by rank, and closes the sources when it is closed.

    Each source yields ascending ranks, and comes with a lower bound of its first one. It is asked
    for an item only when no other item can precede that, so a short listing reads little.
    """
    # An entry has a rank, the number of its source, the source, and its item if it has been read.
    heap: list[tuple[Rank, int, Ranked[T], tuple[Rank, T] | None]] = []
    async with AsyncExitStack() as stack:
        for number, (bound, source) in enumerate(sources):
            await stack.enter_async_context(aclosing(source))
            heapq.heappush(heap, (bound, number, source, None))
        while heap:
            rank, number, source, item = heap[0]
            if item is not None:
                yield item
            following = await anext(source, None)
            if following is None:
                heapq.heappop(heap)
            else:
                heapq.heapreplace(heap, (max(rank, following[0]), number, source, following))
