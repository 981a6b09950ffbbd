"""Counts the records of a stream that its readers skip, because they are for one subscription.

A redrive returns dead letters by appending such *addressed* records. The state machine knows only
their latest range of offsets, so the earlier ones are found in the record index.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from weakref import WeakKeyDictionary

from node.base.rpc.call import Deadline
from node.partition.commands import ADDRESSED
from node.store.replica.fetching import OptionalFetcher, remote_blocks, until_miss
from node.store.replica.rows import row_features
from node.store.replica.store import PartitionStore
from node.store.tiering.errors import NotCached

_ROWS_PER_TURN = 500
_SCAN_TIMEOUT_S = 1.0


class RedrivenRecords:
    """Scans a partition's index incrementally. If a scan times out or the remote store is down,
    the count is too low until a later scan has caught up."""

    def __init__(self) -> None:
        self._ranges: list[range] = []
        self._scanned_to = 0

    async def scan(self, store: PartitionStore) -> None:
        """Continues the scan up to the latest redrive. Raises CorruptRow."""
        deadline = Deadline(_SCAN_TIMEOUT_S)
        fetcher = OptionalFetcher()
        while self.unscanned(store) and deadline.left_s():
            try:
                self._scan_some(store, store.machine.redrives.last_returned.start)
            except NotCached as miss:
                if not await fetcher.fetch(miss):
                    return
            await asyncio.sleep(0)

    def unscanned(self, store: PartitionStore) -> range:
        """Returns the offsets among which `ranges` may lack some."""
        first = max(self._scanned_to, store.machine.first_offset)
        return range(first, store.machine.redrives.last_returned.start)

    def ranges(self, store: PartitionStore) -> list[range]:
        """Returns the offsets of the addressed records that are known, in order."""
        machine = store.machine
        self._ranges = [span for span in self._ranges if span.stop > machine.first_offset]
        return [*self._ranges, machine.redrives.last_returned]

    def count(self, store: PartitionStore) -> int:
        machine = store.machine
        return sum(
            machine.count_records(span.start, min(span.stop, machine.stable_offset))
            for span in self.ranges(store)
        )

    def _scan_some(self, store: PartitionStore, end: int) -> None:
        offset = max(self._scanned_to, store.machine.first_offset)
        block = None
        if offset < store.machine.local_offset:  # A remote block may be skipped without a fetch.
            block = next(remote_blocks(store, offset), None)
        if block is not None and not block.features & ADDRESSED:
            self._scanned_to = block.next_offset
            return
        rows = list(islice(until_miss(store.live_rows(offset)), _ROWS_PER_TURN))
        for row in rows:
            if row.base_offset < end and row_features(row) & ADDRESSED:
                first = row.base_offset
                if self._ranges and self._ranges[-1].stop == first:
                    first = self._ranges.pop().start
                self._ranges.append(range(first, row.next_offset))
        self._scanned_to = min(rows[-1].next_offset, end) if rows else end


_SCANS = WeakKeyDictionary[PartitionStore, RedrivenRecords]()


async def redriven_records(store: PartitionStore) -> RedrivenRecords:
    """Continues the partition's scan, and returns it. Raises CorruptRow."""
    redriven = _SCANS.setdefault(store, RedrivenRecords())
    await redriven.scan(store)
    return redriven
