"""Lets long reads continue where they miss an offloaded record, instead of beginning again.

An *offloaded* record is only in the remote store. Reads are synchronous, so a read that does not
find it in the node's cache raises NotCached, which is called a *miss* here.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from node.partition.commands import RemoteBlock
from node.store.replica.store import PartitionStore
from node.store.storage.record_index import RecordRow
from node.store.tiering.errors import NotCached

_KEPT_MAX = 4  # the rows and the commands of two blocks
_PATIENCE_S = 1.5  # The router abandons an attempt after 3 s.
_PATIENCE_WHILE_DOWN_S = 0.1


class Fetcher:
    """Fetches the remote data that one reader misses.

    It keeps a reference to the last `kept_max` pieces that it has fetched. The cache serves a
    referenced piece even after evicting it, so the reader advances however busy the cache is. The
    methods raise NotCached, with its `failure`, if the remote store cannot supply a piece.
    """

    def __init__(self, kept_max: int = _KEPT_MAX) -> None:
        self._kept: deque[object] = deque(maxlen=kept_max)
        self._needed: list[object] = []  # pins all pieces of the latest `read` that had a miss

    @property
    def has_fetched(self) -> bool:
        return bool(self._kept)

    async def fetch(self, miss: NotCached) -> None:
        self._kept.append(await miss.fetch())

    async def read[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Repeats a bounded read until it misses nothing. It suspends only after a miss."""
        needed: list[object] = []
        while True:
            try:
                return function(*args, **kwargs)
            except NotCached as miss:
                await self.fetch(miss)
                needed.append(self._kept[-1])
                self._needed = needed

    async def rows(self, store: PartitionStore, offset: int, count_max: int) -> list[RecordRow]:
        """Returns the next live rows, of which there is at least one unless none is left."""
        return await self.read(lambda: list(islice(until_miss(store.live_rows(offset)), count_max)))

    def release(self) -> None:
        self._kept.clear()
        self._needed = []


class OptionalFetcher:
    """A best-effort fetcher, for requests that can give an approximate result without remote
    data."""

    def __init__(self) -> None:
        self._kept: list[object] = []  # pins the fetched pieces
        self._has_given_up = False

    async def fetch(self, miss: NotCached) -> bool:
        """Returns whether the read can be repeated. After one failure, it no longer waits."""
        if not self._has_given_up:
            wait_s = _PATIENCE_WHILE_DOWN_S if miss.is_store_down else _PATIENCE_S
            try:
                async with asyncio.timeout(wait_s):
                    self._kept.append(await miss.fetch())
            except NotCached, TimeoutError:
                self._has_given_up = True
        return not self._has_given_up


def until_miss[T](items: Iterable[T]) -> Iterator[T]:
    """Yields the items up to the first miss, which is raised only if no item precedes it.

    The caller can thus process the cached items, and fetches the rest in its next step.
    """
    has_yielded = False
    try:
        for item in items:
            has_yielded = True
            yield item
    except NotCached:
        if not has_yielded:
            raise


def remote_blocks(store: PartitionStore, offset: int) -> Iterator[RemoteBlock]:
    """Yields the summary of each block of offloaded records from `offset` on. A search uses them to
    skip, without a fetch, the blocks that cannot match."""
    for segment in store.remote_segments(offset):
        yield from (block for block in segment.blocks if block.next_offset > offset)
