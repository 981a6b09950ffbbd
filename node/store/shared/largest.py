"""Finds the largest instances of the shared groups that this node leads, without loading any."""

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
    """Scans one of the figures that leaders log when they park an instance."""

    def __init__(self, figure: Figure) -> None:
        self._figure = figure
        self._scanning = asyncio.Lock()
        self._group_ids: list[int] = []
        self._largest: list[tuple[int, int]] = []  # Each has a figure and a topic's number.
        self._valid_until = -inf

    async def numbers(self, led: Iterable[LocalReplica]) -> list[int]:
        """Returns the numbers of their topics, largest first."""
        stores = [one.store for one in led if isinstance(one.store, SharedStore)]
        group_ids = sorted(store.group_id for store in stores)
        now = asyncio.get_running_loop().time
        async with self._scanning:
            if group_ids != self._group_ids or now() >= self._valid_until:
                self._largest, pages = await self._scan(stores)
                self._group_ids = group_ids
                self._valid_until = now() + pages * _VALID_S_PER_PAGE
            return [number for _, number in self._largest]

    async def _scan(self, stores: list[SharedStore]) -> tuple[list[tuple[int, int]], int]:
        largest: list[tuple[int, int]] = []
        pages = 0
        for store in stores:
            first = 0
            with suppress(CorruptRow):  # Requests report the damage.
                while store.leader_term:
                    found = store.sizes.scan(self._figure, first, _PAGES_PER_TURN)
                    if not found:
                        break
                    largest = nlargest(LARGEST_MAX, largest + found)
                    pages += len(found)
                    first = found[-1][1] + 1
                    await asyncio.sleep(0)
        return largest, pages
