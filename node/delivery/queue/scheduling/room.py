"""Decides whether a queue has room for more waiting rows and dead letters.

The state machine limits the rows of a queue, and a lease needs a row too. If the scheduler used
them all to classify a deep backlog, it could lease nothing, and no row would ever be freed. Each
kind of work therefore stops at its own share of QUEUE_ROWS_MAX:

    work                       while records are ready   otherwise, or with selectors
    classifying new records    50%                       90%
    promoting due records      60%                       100%
    leasing at the cursor      100%                      100%
"""

from __future__ import annotations

from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.targeting.targeting import Targeting
from node.partition.commands import DEAD_LETTERS_MAX, QUEUE_ROWS_MAX
from node.partition.queues.queue import Queue


class QueueRoom:
    """Compares a queue with its limits. It has no state of its own."""

    def __init__(self, queue: Queue, backlog: BacklogIndex, targeting: Targeting) -> None:
        self._queue = queue
        self._backlog = backlog
        self._targeting = targeting

    @property
    def is_out_of_rows(self) -> bool:
        return self._queue.row_count >= QUEUE_ROWS_MAX

    @property
    def dead_letters(self) -> int:
        """How many more records may become dead letters by expiry or eviction."""
        return DEAD_LETTERS_MAX - self._queue.moving_letters

    def can_classify(self) -> bool:
        """Returns whether there is room for new rows. Half of the rows are kept for leases and
        retries, or a tenth if nothing else is ready."""
        key_order = self._backlog.key_order
        is_starved = not self._backlog.ready or self._targeting.is_selecting
        if key_order is not None and not key_order.has_capacity(is_starved=is_starved):
            return False
        return self._queue.row_count <= QUEUE_ROWS_MAX * (9 if is_starved else 5) // 10

    def will_classify(self) -> bool:
        """Returns whether classification is possible, or pauses only until keys are indexed."""
        return self._backlog.is_indexing_keys or self.can_classify()

    def can_promote(self) -> bool:
        """Returns whether there is room for the rows of due records. It allows more than
        `can_classify`, so that new records cannot starve them."""
        queue = self._queue
        backlog = self._backlog
        key_order = backlog.key_order
        if key_order is not None and not key_order.can_promote(is_starved=not backlog.ready):
            return False
        if backlog.ready and not self._targeting.is_selecting:
            return queue.row_count <= QUEUE_ROWS_MAX * 6 // 10
        # If nothing else could free a row, promoting is the only way forward.
        return queue.row_count < QUEUE_ROWS_MAX or queue.waiting_records == queue.delayed_records
