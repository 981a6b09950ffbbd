"""Shares the selector scans of a queue among its consumers, and decides which of them run.

A scan finds the records that match one selector (scan.py), which can take long in a deep backlog.
Consumers with the same selector and receive limits therefore share one. A client that pulls with a
selector leaves after each request, and should not start from the beginning when it comes back:

    the scan                                       in each update
    has a consumer, or a pull that waits           runs
    was used within the last 5 s                   runs, if it has records to examine
    was used within the last 60 s                  is kept, but does not run
    is older, or unused and cheap to repeat        is discarded
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.targeting.available import AvailableRows
from node.delivery.queue.targeting.diverted import DivertedRecords
from node.delivery.queue.targeting.scan import SelectorScan, records_from
from node.log.read.request import ReceiveLimits
from node.partition.offset_bits import first_bit
from node.partition.queues.rows import Waiting

SELECTORS_MAX = 1_024
_SHARED_OFFSETS_MAX = 64  # Up to this many new records are decoded once for all scans.
# Pulls and short-lived consumers come back, so an unused scan goes on and is then kept a while.
_RUNS_ON_S = 5.0
_KEPT_S = 60.0
# Selectors for one reply never come back, so only a few scans are kept, and no short ones.
_KEPT_MAX = 64
_KEPT_EVALUATIONS_MIN = 1_000

_ScanKey = tuple[str, ReceiveLimits]


class ScanPool:
    """Owns the scans of one queue. `restart` must be called before any other method."""

    def __init__(self, reader: BatchReader) -> None:
        self.scans: dict[_ScanKey, SelectorScan] = {}
        self.of_session: dict[int, SelectorScan] = {}  # for consumers whose session is open
        self.running: list[SelectorScan] = []  # in this update
        self._reader = reader
        self._available: AvailableRows
        self._diverted: DivertedRecords | None = None
        self._searched_to = 0  # where the available records ended in the latest search
        self._steps = 0  # of all scans; it decides which one goes first in the next search
        self._used_at = 0.0  # the loop time at which a scan was last created or had a user

    def restart(self, available: AvailableRows, diverted: DivertedRecords | None) -> None:
        """Makes all scans begin again with a new index."""
        self._available = available
        self._diverted = diverted
        self._searched_to = 0
        for scan in self.scans.values():
            scan.restart(available)

    @property
    def has_callers(self) -> bool:
        return any(scan.callers for scan in self.scans.values())

    @property
    def is_abandoned(self) -> bool:
        """Whether there is no scan, and none has been used for a while."""
        return not self.scans and asyncio.get_running_loop().time() >= self._used_at + _KEPT_S

    # --- users -----------------------------------------------------------------------------------

    def make_room(self, selector: str, limits: ReceiveLimits) -> RequestRefused | None:
        """Evicts an unused scan if a new selector needs room. Returns an error if all are in
        use."""
        if (selector, limits) in self.scans or len(self.scans) < SELECTORS_MAX:
            return None
        for key, scan in self.scans.items():
            if not (scan.consumers or scan.callers):
                del self.scans[key]
                return None
        text = f"the queue's consumers already have {SELECTORS_MAX} different selectors"
        return RequestRefused("QUOTA", text, limit=("queue_selectors", SELECTORS_MAX))

    def add(self, consumer: AttachedConsumer) -> None:
        self._scan(consumer.selector, consumer.limits).consumers[consumer] = None

    def bind(self, consumer: AttachedConsumer) -> None:
        self.of_session[consumer.number] = self.scans[consumer.selector, consumer.limits]

    def remove(self, consumer: AttachedConsumer) -> None:
        scan = self.scans.get((consumer.selector, consumer.limits))
        if scan is not None and consumer in scan.consumers:
            del scan.consumers[consumer]
            scan.used_at = asyncio.get_running_loop().time()
            self.of_session.pop(consumer.number, None)

    @contextmanager
    def searching(self, selector: str, limits: ReceiveLimits) -> Iterator[SelectorScan]:
        """Runs a scan for a pull that has no session yet. Raises RequestRefused."""
        if (refusal := self.make_room(selector, limits)) is not None:
            raise refusal
        scan = self._scan(selector, limits)
        scan.callers += 1
        try:
            yield scan
        finally:
            scan.callers -= 1
            scan.used_at = asyncio.get_running_loop().time()

    def _scan(self, selector: str, limits: ReceiveLimits) -> SelectorScan:
        if (scan := self.scans.get((selector, limits))) is None:
            scan = SelectorScan(selector, self._available, self._not_diverted)
            self.scans[selector, limits] = scan
            self._used_at = asyncio.get_running_loop().time()
        return scan

    # --- matches ---------------------------------------------------------------------------------

    def selected(self, session: int, row_id: int) -> int:
        """Returns a mask of the row's records that the session's selector accepts."""
        scan = self.of_session.get(session)
        return -1 if scan is None else scan.matches.bits.get(row_id, 0)

    def _not_diverted(self, row_id: int) -> int:
        return -1 if self._diverted is None else ~self._diverted.bits.get(row_id, 0)

    def row_changed(self, row_id: int, row: Waiting, gained: int) -> None:
        first = row.base_offset + first_bit(gained) if gained else sys.maxsize
        for scan in self.scans.values():
            if first < scan.position or row_id in scan.matches.bits:
                scan.row_changed(row_id, row, gained)

    def choose_running(self) -> None:
        """Finds the scans that run in this update, and discards those that are idle too long."""
        now = asyncio.get_running_loop().time()
        self.running = []
        kept = 0
        for key, scan in list(reversed(self.scans.items())):
            if scan.consumers or scan.callers:
                self.running.append(scan)
                self._used_at = now
                continue
            is_worth_keeping = scan.evaluations >= _KEPT_EVALUATIONS_MIN and kept < _KEPT_MAX
            if not is_worth_keeping or now >= scan.used_at + _KEPT_S:
                del self.scans[key]
                continue
            kept += 1
            if now < scan.used_at + _RUNS_ON_S and scan.has_work:
                self.running.append(scan)

    def search(self) -> bool:
        """Advances the scans for one time slice, in turns. Returns whether all have finished."""
        has_time = self._reader.budget.time_slice()
        reader = self._reader
        end = self._available.end
        start = self._searched_to
        self._searched_to = end
        # Most scans are at the end, and share the few records that have come since the last update.
        if 0 < end - start <= _SHARED_OFFSETS_MAX and len(self.running) > 1:
            records = records_from(start, self._available, reader)
            for scan in self.running:
                if records is not None and scan.position == start and has_time():
                    self._announce(scan, scan.catch_up(records))
            has_time = reader.budget.time_slice()
        busy = deque(scan for scan in self.running if scan.has_work)
        busy.rotate(-self._steps)
        while busy and has_time():
            scan = busy.popleft()
            self._steps += 1
            self._announce(scan, scan.step(reader))
            if scan.has_work:
                busy.append(scan)
        return not busy

    def _announce(self, scan: SelectorScan, row_ids: Iterable[int]) -> None:
        """Reveals new matches that are diverted for the scan's consumers."""
        for row_id in row_ids:
            if self._diverted is not None and row_id in self._diverted.bits:
                for consumer in scan.consumers:
                    if (lane := self._diverted.lanes.get(consumer.number)) is not None:
                        lane.queue(row_id)
