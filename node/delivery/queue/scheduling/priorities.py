"""Keeps ordinary records from being leased while a more urgent one may be behind them.

Only waiting rows are ordered by priority. Suppose that a row holds the offsets 0 to 99 with
priority 0, the cursor is at 100, and offset 500 has priority 9. Leasing from the row would overtake
offset 500. Each update therefore scans the batches after the cursor, and has them classified if
their priorities differ. Leasing normally goes on meanwhile, and waits in only two cases:

- The queue has strict priorities. It waits until the records that were there are classified.
- The backlog is offloaded. It waits for the remote store, but only for a limited time.
"""

from __future__ import annotations

from node.delivery.queue.scheduling.context import UpdateContext
from node.delivery.queue.scheduling.lease_ahead import AheadRecalls
from node.delivery.queue.scheduling.plan import BackgroundFetch
from node.store.metadata.topics.subscription_settings import QueueRules
from node.store.tiering.errors import NotCached

# Leasing waits this long for the search of an offloaded backlog, which may hold urgent records.
_PRIORITIES_WAIT_MS = 1_000
# With strict priorities, a new leader searches all unclassified records before it delivers one.
UNCLASSIFIED_RECORDS_MAX = 16_384


class PrioritySearch:
    """Scans for urgent records, and remembers how long leasing waits for them."""

    def __init__(self, recalls: AheadRecalls, fetch: BackgroundFetch) -> None:
        self._recalls = recalls
        self._fetch = fetch
        # Each of these is 0 unless its wait has begun.
        self._classified_to = 0  # With strict priorities, the cursor must reach this offset.
        self._offloaded_until_ms = 0  # the wall time at which the wait for the remote store ends

    def scan(self, update: UpdateContext) -> bool:
        """Has the plain records classified if they must overtake rows, which otherwise go first.
        Returns whether the whole backlog has been scanned."""
        lookahead = update.backlog.lookahead
        end = update.machine.stable_offset
        priorities = update.backlog.ready.records_by_priority
        if priorities:
            self._recalls.offered(max(priorities))
        if update.queue.cursor >= end:
            return True
        is_scanned = self._scan_ahead(update)
        if update.classifies_all:
            lookahead.require_all_but_plain()
        if priority := lookahead.plain_priority:
            self._recalls.offered(priority)
            if update.targeting.needs_updates or priority > min(priorities, default=priority):
                lookahead.require(end)
        return is_scanned

    def _scan_ahead(self, update: UpdateContext) -> bool:
        try:
            return update.backlog.lookahead.scan()
        except NotCached as miss:
            is_used = update.queue.sessions or update.leases.is_open or update.classifies_all
            if is_used:
                if self._wait_for_store(update.now_ms):
                    raise
                self._fetch.request(miss)
            return False

    def continue_scan(self, update: UpdateContext) -> None:
        """Asks for an update to finish the scan, unless a fetch will cause one or nobody cares."""
        queue = update.queue
        # Even an unused queue must find the records that were redriven to another one.
        is_needed = queue.sessions or queue.cursor < update.machine.redrives.last_returned.stop
        if is_needed and self._fetch.miss is None:
            update.plan.request_update()

    def wait_for_classification(
        self, update: UpdateContext, rules: QueueRules, *, is_scanned: bool
    ) -> bool:
        """Begins, continues or ends the wait for strict priorities. Returns True while it lasts.

        Records that arrive during the wait do not prolong it, or a busy queue would never deliver.
        """
        is_head_needed = update.leases.is_open or rules.drops_head or update.targeting.needs_updates
        cursor = update.queue.cursor
        lookahead = update.backlog.lookahead
        end = update.machine.stable_offset
        if end - cursor > UNCLASSIFIED_RECORDS_MAX:
            lookahead.require(end)
        may_differ = not is_scanned or lookahead.is_required_at(cursor)
        if is_head_needed and may_differ and not self._classified_to:
            self._classified_to = end
        lookahead.require(self._classified_to)
        if not is_head_needed or cursor >= self._classified_to or not update.room.can_classify():
            self._classified_to = 0
        return self._classified_to > 0

    def wait_for_offloaded(self, update: UpdateContext, *, is_scanned: bool) -> bool:
        """Begins, continues or ends the wait for an offloaded backlog. Returns True while it lasts.

        Classification stops at each miss, so urgent records would be overtaken even in a short one.
        """
        if update.queue.done_below >= update.machine.local_offset:
            self._offloaded_until_ms = 0
        elif update.backlog.lookahead.has_priorities_ahead:
            return update.room.can_classify() and self._wait_for_store(update.now_ms)
        elif is_scanned:
            self._offloaded_until_ms = 0
        return False

    def _wait_for_store(self, now_ms: int) -> bool:
        """Begins the wait for offloaded priorities if necessary. Returns False once it is over."""
        self._offloaded_until_ms = self._offloaded_until_ms or now_ms + _PRIORITIES_WAIT_MS
        return now_ms < self._offloaded_until_ms
