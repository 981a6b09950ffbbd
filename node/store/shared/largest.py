"""Ranks the shared topics that this node leads by size or by backlog, for sorted listings.

It reads the figures that were logged for each instance, and so loads none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from heapq import nlargest
from math import inf

from cluster.interfaces import CorruptRow
from node.store.replica.instance_sizes import Figure
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore

LARGEST_MAX = 1_000
_PAGES_PER_TURN = 1_000
_VALID_S_PER_PAGE = 0.000_2  # A result is reused for much longer than its scan took.


class LargestInstances:
    """A cached ranking of the top LARGEST_MAX instances by one figure."""

    def __init__(self, figure: Figure) -> None:
        self._figure = figure
        self._scanning = asyncio.Lock()
        self._group_ids: list[int] = []  # the shared groups that the ranking covers
        self._largest: list[tuple[int, int]] = []  # (figure, topic number), largest first
        self._valid_until = -inf  # event loop time

    async def numbers(self, led: Iterable[LocalReplica]) -> list[int]:
        """Returns the numbers of the largest topics in the `led` groups, largest first."""
        stores = [local.store for local in led if isinstance(local.store, SharedStore)]
        group_ids = sorted(store.group_id for store in stores)
        now = asyncio.get_running_loop().time
        async with self._scanning:
            if group_ids != self._group_ids or now() >= self._valid_until:
                self._largest, pages = await self._scan(stores)
                self._group_ids = group_ids
                self._valid_until = now() + pages * _VALID_S_PER_PAGE
            return [number for _, number in self._largest]

    async def _scan(self, stores: list[SharedStore]) -> tuple[list[tuple[int, int]], int]:
        """Returns a new ranking, and the number of pages that were read for it."""
        largest: list[tuple[int, int]] = []
        pages = 0
        for store in stores:
            first_number = 0
            with suppress(CorruptRow):  # Requests report the damage.
                while store.leader_term:
                    figures = store.sizes.scan(self._figure, first_number, _PAGES_PER_TURN)
                    if not figures:
                        break
                    largest = nlargest(LARGEST_MAX, largest + figures)
                    pages += len(figures)
                    _, last_number = figures[-1]
                    first_number = last_number + 1
                    await asyncio.sleep(0)
        return largest, pages
