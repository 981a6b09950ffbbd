"""Reports a queue's grantable records to the nodes that serve its consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.consumer_table import ConsumerTable
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.consumers import Supply
from node.v1 import consume_pb2 as pb

# Records wait this long for the credit of a higher-priority consumer, whose node may be cut off.
PRIORITY_WAIT_MS = 500

SupplyWatcher = Callable[[pb.SupplyReport | RequestRefused], None]


class SupplyReporter:
    """Notifies each watcher when the supply has changed enough to affect where credit goes.

    A count is repeated when it has doubled or halved, or when half of it was granted. Draining a
    backlog of n records therefore takes about log n reports. A watcher receives an error when the
    leader ends.
    """

    def __init__(self, consumers: ConsumerTable) -> None:
        self.current = Supply(is_partial=True)
        self.watchers: dict[SupplyWatcher, None] = {}
        self.pulls: set[AttachedConsumer] = set()  # being served now
        self._consumers = consumers
        self._report = pb.SupplyReport()
        self._terms = 0, 0, ""
        self._granted_at_report = self._granted_at_tick = 0
        self._stalled_ms = 0
        self._updated = asyncio.Event()

    @property
    def is_taken(self) -> bool:
        """Returns whether the pulls being served have credit for the whole reported supply."""
        records = min(self.current.records, self._report.records)
        return sum(pull.records_left for pull in self.pulls) >= records

    def watch(self, watcher: SupplyWatcher) -> None:
        self.watchers[watcher] = None
        watcher(self._report)

    async def next_update(self) -> None:
        self._updated.clear()
        await self._updated.wait()

    async def wait_for_records(self, timeout_s: float, wake: Callable[[], None]) -> None:
        """Returns when there is supply for any session, the leader ends or the timeout passes."""
        found = asyncio.Event()

        def watcher(report: pb.SupplyReport | RequestRefused) -> None:
            if isinstance(report, RequestRefused) or (report.records and not report.session_id):
                found.set()

        self.watch(watcher)
        wake()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await found.wait()
        finally:
            self.watchers.pop(watcher, None)

    def update(self, supply: Supply, suspects: int) -> None:
        """Takes the supply and the ready suspects that are left after the grants of a turn."""
        self.current = supply
        self._updated.set()
        records, reported = supply.records, self._report.records
        if not (records or reported or suspects or self._report.suspects):
            return
        selector = self._consumers.selector
        terms = supply.priority, selector.priority_min, self._consumers.active_session_id
        granted = selector.granted_records - self._granted_at_report
        is_similar = records == reported == 0 or 2 * granted < reported < 2 * records < 4 * reported
        is_similar &= suspects.bit_length() == self._report.suspects.bit_length()
        if terms == self._terms and is_similar:
            return
        self._terms, self._granted_at_report = terms, selector.granted_records
        self._report = pb.SupplyReport(
            records=records,
            priority=terms[0],
            consumer_priority_min=terms[1],
            session_id=terms[2],
            suspects=suspects,
        )
        for watcher in self.watchers:
            watcher(self._report)

    def is_stalled(self, elapsed_ms: int, *, is_holding_back: bool) -> bool:
        """Returns whether records have waited too long for a consumer of a higher priority."""
        before = self._granted_at_tick
        self._granted_at_tick = self._consumers.selector.granted_records
        is_waiting = is_holding_back and before == self._granted_at_tick
        self._stalled_ms = self._stalled_ms + elapsed_ms if is_waiting else 0
        return self._stalled_ms >= PRIORITY_WAIT_MS

    def end(self, refusal: RequestRefused) -> None:
        self._updated.set()
        while self.watchers:
            self.watchers.popitem()[0](refusal)
