"""Applies settlements whose lease has ended to the rows that hold their records now.

The leader replaces the ended lease by the current row before it proposes a turn. The state machine
therefore needs no index by offset, and followers do no extra work.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from node.delivery.queue.leader.settle_calls import SettlementBatch
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Lease, Waiting, within
from node.partition.queues.turn import EXPIRE_NOW

_BLOCK_OFFSETS = 64
_STALE_MAX = 1_000


class LateSettlements:
    """Indexes by offset the rows whose records had an earlier lease.

    Only these rows can be reached, so a made-up receipt cannot settle a record that was never
    delivered. The index is built on first use and then follows the row ids.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._blocks: dict[int, dict[int, None]] = {}  # row ids by block; some rows are gone
        self._indexed_below = self._indexed_rows = 0

    def reset(self) -> None:
        """Discards the index, because records may be about to join existing rows."""
        self._blocks, self._indexed_below, self._indexed_rows = {}, 0, 0

    def redirect(self, batch: SettlementBatch) -> dict[int, int]:
        """Rewrites late acknowledgements and extensions. Returns the acknowledged bits by waiting
        row."""
        queue, settled, acknowledged = self._queue, batch.settled, dict[int, int]()
        for at in range(0, len(settled), 3):
            row_id, first, count = settled[at : at + 3]
            row_id = settled[at] = self.current_row(row_id, first, count)
            if (row := queue.waiting.get(row_id)) is not None:
                acknowledged[row_id] = acknowledged.get(row_id, 0) | within(row, first, count)
        ranges_of = Counter(batch.extended_ranges[::3])
        for entry, first, count in zip(*[iter(batch.extended_ranges)] * 3, strict=True):
            lease_id, lease_ms = batch.extended[2 * entry : 2 * entry + 2]
            # A former holder may ask for more time, but must not end another consumer's lease.
            if ranges_of[entry] == 1 and lease_ms != EXPIRE_NOW:
                row_id = self.current_row(lease_id, first, count)
                batch.extended[2 * entry] = row_id if row_id in queue.leases else lease_id
        return acknowledged

    def current_row(self, lease_id: int, first: int, count: int) -> int:
        """Returns the newer row that holds the whole run, or else `lease_id`."""
        lease = self._queue.leases.get(lease_id)
        if not (lease_id and count) or (lease is not None and within(lease, first, count)):
            return lease_id
        self._update()
        candidates = self._blocks.get(first // _BLOCK_OFFSETS, {})
        for row_id in list(candidates):
            row = self._row(row_id)
            if row is None:
                del candidates[row_id]
            elif row_id > lease_id and within(row, first, count).bit_count() == count:
                return row_id
        return lease_id

    def _row(self, row_id: int) -> Lease | Waiting | None:
        return self._queue.leases.get(row_id) or self._queue.waiting.get(row_id)

    def _update(self) -> None:
        queue = self._queue
        row_ids: Iterable[int] = range(self._indexed_below, queue.next_id)
        unseen = queue.next_id - self._indexed_below
        if self._indexed_rows + unseen > 2 * queue.row_count + _STALE_MAX:
            self.reset()
            row_ids = (*queue.leases, *queue.waiting)
        self._indexed_below = queue.next_id
        for row_id in row_ids:
            row = self._row(row_id)
            if row is not None and row.history.delivery_count > isinstance(row, Lease):
                self._indexed_rows += 1
                last = row.base_offset + row.bits.bit_length() - 1
                for block in range(row.base_offset // _BLOCK_OFFSETS, last // _BLOCK_OFFSETS + 1):
                    self._blocks.setdefault(block, {})[row_id] = None
