"""Reports a queue's *supply*, the records that wait only for a consumer with credit.

Credit is the number of records that the leader may lease to a consumer. Each node that serves
consumers is a watcher, and moves their credit according to the reports (session/demand.py).

Calls that wait at the leader itself are woken directly, by a *review* of all waits. A woken caller
needs time to fetch its records, so they count as *claimed* meanwhile, and wake nobody else.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from node.base.background.timing import Timer, wait_at_most
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.consumers import Supply
from node.v1 import consume_pb2 as pb

# Records wait this long for the credit of a higher-priority consumer, whose node may be cut off.
PRIORITY_WAIT_MS = 500
_CLAIM_S = 0.05  # Records that a woken caller has not taken by then are offered to the next.

SupplyWatcher = Callable[[pb.SupplyReport | RequestRefused], None]
# Returns how many records a caller may find, and in how many seconds time alone will change that.
CountRecords = Callable[[], tuple[int, float]]


class _Wait(NamedTuple):
    """A call of `wait_for_records`."""

    since_ms: int  # when its caller began to wait
    records: int  # how many it will take, or 0 if it does not say
    count_records: CountRecords
    woken: asyncio.Future[None]


class SupplyReporter(LeaderPart):
    """Notifies each watcher when the supply has changed enough to affect where credit goes.

    A count is repeated when it has doubled or halved, or when half of it was granted. Draining a
    backlog of n records therefore takes about log n reports. A watcher receives an error when the
    leader ends.
    """

    def __init__(self, context: QueueContext) -> None:
        super().__init__(context)
        self.current = Supply(is_partial=True)
        self.watchers: dict[SupplyWatcher, None] = {}
        self._pulls: set[AttachedConsumer] = set()  # being served now
        self._report = pb.SupplyReport()
        # As last reported: the records' priority, the lowest consumer priority that is served, and
        # the session of the single active consumer. A change of any of them is always reported.
        self._conditions = 0, 0, ""
        # The queue's total of granted records, at the last report and the last `measure_stall`.
        self._granted_at_report = 0
        self._granted_at_tick = 0
        self._stalled_ms = 0
        self._updated = asyncio.Event()
        self._waits: list[_Wait] = []  # sorted by `since_ms`
        # Woken callers are expected to raise the queue's `delivered_records` to `_claimed_up_to`,
        # by the loop time `_claimed_until`.
        self._claimed_up_to = 0
        self._claimed_until = 0.0
        self._timer = Timer()
        self._is_review_due = False
        self._has_ended = False

    @property
    def is_taken(self) -> bool:
        """Returns whether the pulls being served have credit for the whole reported supply."""
        records = min(self.current.records, self._report.records)
        return sum(pull.records_left for pull in self._pulls) >= records

    def watch(self, watcher: SupplyWatcher) -> None:
        self.watchers[watcher] = None
        watcher(self._report)

    def unwatch(self, watcher: SupplyWatcher) -> None:
        self.watchers.pop(watcher, None)

    def add_pull(self, pull: AttachedConsumer) -> None:
        self._pulls.add(pull)

    def remove_pull(self, pull: AttachedConsumer) -> None:
        self._pulls.remove(pull)

    async def next_update(self) -> None:
        self._updated.clear()
        await self._updated.wait()

    async def wait_for_report(self, timeout_s: float) -> None:
        """Returns when records are reported for any session, the leader ends, or time is up.

        Thousands of pulls may wait here. They stay out of `_waits`, which every new wait reviews.
        """
        found = asyncio.Event()

        def watcher(report: pb.SupplyReport | RequestRefused) -> None:
            if isinstance(report, RequestRefused) or (report.records and not report.session_id):
                found.set()

        if self._has_ended:
            return
        self.watch(watcher)
        self._wake()
        try:
            await wait_at_most(timeout_s, found.wait())
        finally:
            self.unwatch(watcher)

    async def wait_for_records(
        self, timeout_s: float, count_records: CountRecords, *, since_ms: int, records: int
    ) -> bool:
        """Returns True when there are records or the leader ends, and False after the timeout.

        A caller that states how many `records` it will take is woken only if those that have waited
        longer leave some. Nothing is leased to it, so it takes no record along if it leaves.
        """
        woken = asyncio.get_running_loop().create_future()
        wait = _Wait(since_ms, records, count_records, woken)
        if not self._waits:
            self._store.listeners.append(self.review_soon)
            self._wake()
        insort(self._waits, wait, key=lambda one: one.since_ms)
        self.watch(self.review_soon)
        try:
            await wait_at_most(timeout_s, woken)
            return not woken.cancelled()  # The timeout cancels the future.
        finally:
            self._waits.remove(wait)
            if not self._waits:
                self._store.listeners.remove(self.review_soon)
                self.unwatch(self.review_soon)

    def review_soon(self, _report: object = None) -> None:
        """Schedules one review. It ignores its argument, which lets it serve as a watcher."""
        self._timer.cancel()
        if not self._is_review_due:
            self._is_review_due = True
            asyncio.get_running_loop().call_soon(self._review)

    def _review(self) -> None:
        """Wakes as many callers of `wait_for_records` as there are records for, oldest first."""
        loop = asyncio.get_running_loop()
        delivered = self._queue.delivered_records
        self._is_review_due = False
        now = loop.time()
        next_review_s = inf
        claimed = max(0, self._claimed_up_to - delivered) if now < self._claimed_until else 0
        for wait in [one for one in self._waits if not one.woken.done()]:
            # Counting may need the leader's clock, which raises NotLeader after its term.
            available, change_s = wait.count_records() if self._store.leader_term else (0, inf)
            unclaimed = max(0, available - claimed) if wait.records else available
            if unclaimed or self._has_ended:
                wait.woken.set_result(None)
                if wait.records:
                    claimed += min(unclaimed, wait.records)
                    self._claimed_until = now + _CLAIM_S
            else:
                claim_left_s = self._claimed_until - now if claimed else inf
                next_review_s = min(next_review_s, change_s, claim_left_s)
        self._claimed_up_to = delivered + claimed
        if next_review_s < inf:
            self._timer.start(max(0.001, next_review_s), self.review_soon)

    def repeat_report(self) -> None:
        """Makes nodes offer the supply again, because credit that they have sent is used up."""
        self._granted_at_report = self._consumers.selector.granted_records - self._report.records

    def update(self, supply: Supply, suspects: int, *, awaits_store: bool = False) -> None:
        """Takes the supply that is left after a round of leasing, and reports a significant change.

        `suspects` counts the ready records that may have crashed their last consumer.
        """
        self.current = supply
        # While a read is pending, the callers of `next_update` would ask for round after round.
        if not awaits_store:
            self._updated.set()
        records = supply.records
        reported = self._report.records
        if not (records or reported or suspects or self._report.suspects):
            return
        selector = self._consumers.selector
        conditions = supply.priority, selector.priority_min, self._consumers.active_session_id
        granted = selector.granted_records - self._granted_at_report
        is_near_report = reported < 2 * records and records < 2 * reported
        stays_empty = records == reported == 0
        is_similar = stays_empty or (is_near_report and 2 * granted < reported)
        # Two numbers of the same bit length differ by less than a factor of two.
        has_similar_suspects = suspects.bit_length() == self._report.suspects.bit_length()
        if conditions == self._conditions and is_similar and has_similar_suspects:
            return
        self._conditions = conditions
        self._granted_at_report = selector.granted_records
        priority, consumer_priority_min, session_id = conditions
        self._report = pb.SupplyReport(
            records=records,
            priority=priority,
            consumer_priority_min=consumer_priority_min,
            session_id=session_id,
            suspects=suspects,
        )
        for watcher in self.watchers:
            watcher(self._report)

    def measure_stall(self, elapsed_ms: int, *, is_holding_back: bool) -> int:
        """Adds a tick, and returns for how long records have waited for a preferred consumer."""
        before = self._granted_at_tick
        self._granted_at_tick = self._consumers.selector.granted_records
        is_waiting = is_holding_back and before == self._granted_at_tick
        self._stalled_ms = self._stalled_ms + elapsed_ms if is_waiting else 0
        return self._stalled_ms

    def end(self, refusal: RequestRefused) -> None:
        self._has_ended = True
        self._updated.set()
        while self.watchers:
            watcher, _ = self.watchers.popitem()
            watcher(refusal)
