"""Chooses records for the consumers of a queue that has selectors or message groups.

An ordinary queue gives its first ready record to whichever consumer is next. That fails if a
consumer may take only some records. Suppose that Ann selects red records, and the queue holds 1,000
blue ones and then a red one. Ann must get the red one, although it is not the first. Each consumer
therefore takes from *lanes*, which list the records that it may get in delivery order:

available records ─► SelectorScan ─► matches ─┐
        │                                     ├─► MessageGroups.examine ─► lease
        └─► ready records ────────────────────┤            │
                          a session's lane ───┘ ◄─ divert ─┘

ScanPool finds the matches, ConsumerLanes a consumer's next record, and LaneLeasing the next
consumer. This module connects them to the scheduler, which pays only for what the queue uses:

    property        holds while                              so the scheduler
    is_in_use       there are scans or groups                leases through `lease`
    needs_updates   `is_selecting`, or records are diverted  plans an update after every change
    is_selecting    a scan has a consumer or is running      classifies every record

Each of these implies the one above it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from node.base.background.weak import weakly
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.delivery.queue.targeting.available import AvailableRows
from node.delivery.queue.targeting.consumer_lanes import ConsumerLanes
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.groups import MessageGroups
from node.delivery.queue.targeting.lane_leasing import LaneLeasing, LeasingResult
from node.delivery.queue.targeting.scan import SelectorScan
from node.delivery.queue.targeting.scan_pool import ScanPool
from node.delivery.queue.targeting.session_moves import SessionMoves
from node.log.read.request import ReceiveLimits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting


class Targeting:
    """Owns the scans and the message groups of one queue. An update calls `begin_update`, `search`,
    `lease` and `end_update`, in this order.

    Consumers with a selector are in no rank of the ConsumerSelector, so nothing else leases to
    them. `has_offer` of a consumer says that records wait in its lanes, which no supply report
    shows. `is_owner` is explained by MessageGroups.
    """

    def __init__(
        self,
        queue: Queue,
        reader: BatchReader,
        backlog: BacklogIndex,
        keys: GroupKeys,
        is_owner: Callable[[int], bool],
    ) -> None:
        self.is_in_use = False  # The backlog keeps the available records current.
        self.is_searching = False  # The latest update ran out of time before it saw all records.
        self.groups: MessageGroups | None = None
        self._queue = queue
        self._reader = reader
        self._keys = keys
        self._is_owner = is_owner
        self._consumers: dict[int, AttachedConsumer] = {}  # by session
        self._offered: dict[AttachedConsumer, None] = {}  # those whose `has_offer` is set
        self.moves = SessionMoves(self._consumers, is_owner)
        self.pool = ScanPool(reader)
        self.follow(backlog)

    def follow(self, backlog: BacklogIndex) -> None:
        """Begins again with a new index."""
        self._backlog = backlog
        available = AvailableRows(weakly(self._row_changed))
        if self._keys.are_seen:
            if self.groups is None:
                self.moves.begin()
            self.groups = MessageGroups(
                self._queue,
                self._reader,
                self._keys,
                available,
                backlog.invalidate,
                is_owner=self._is_owner,
                selected=self.pool.selected,
                carried=self.groups.known_groups() if self.groups else [],
            )
        groups = self.groups
        self.pool.restart(available, None if groups is None else groups.diverted)
        self._lanes = ConsumerLanes(
            backlog, available, self.pool, self._keys, groups, self._consumers
        )
        if self.is_in_use or groups is not None:
            self._begin_use()

    def _begin_use(self) -> None:
        self.is_in_use = True
        self._backlog.publish_to(self._lanes.available, self.groups)

    def _end_use(self) -> None:
        self.is_in_use = False
        self._backlog.publish_to(None, None)
        self.follow(self._backlog)  # This frees the available records.

    def _row_changed(self, row_id: int, row: Waiting, gained: int) -> None:
        self._lanes.row_changed(row_id, row, gained)

    @property
    def is_selecting(self) -> bool:
        """Whether a selector needs to see all records, which must therefore be classified."""
        return bool(self.pool.running or self.pool.of_session)

    @property
    def needs_updates(self) -> bool:
        """Whether any change of the queue may give a particular consumer something to do."""
        has_diverted = self.groups is not None and self.groups.diverted.bits
        return bool(self.pool.running or self.pool.of_session or has_diverted)

    def is_exhausted(self, scan: SelectorScan) -> bool:
        """Returns whether the scan has seen all records that there are now."""
        is_classified = self._queue.cursor >= self._reader.store.machine.stable_offset
        return scan.is_complete and is_classified and not self._backlog.has_work

    # --- consumers -------------------------------------------------------------------------------

    def add(self, consumer: AttachedConsumer) -> None:
        """Takes a consumer whose selector was not refused. Its session need not be open yet."""
        if consumer.selector:
            self.pool.add(consumer)
            self._begin_use()

    def bind(self, consumer: AttachedConsumer) -> None:
        """Notes that the consumer's session is open."""
        if consumer.selector:
            self.pool.bind(consumer)
        self._consumers[consumer.number] = consumer
        if self.groups is not None:
            consumer.note_groups()
            if (lane := self.groups.diverted.lanes.get(consumer.number)) is not None:
                for row_id in list(lane.bits):  # It may have come back with another selector.
                    lane.queue(row_id)

    def remove(self, consumer: AttachedConsumer) -> None:
        if consumer.selector:
            self.pool.remove(consumer)
        if self._consumers.get(consumer.number) is consumer:
            del self._consumers[consumer.number]
        self._offered.pop(consumer, None)

    @contextmanager
    def searching(self, selector: str, limits: ReceiveLimits) -> Iterator[SelectorScan]:
        """Runs a scan for a pull that has no session yet. Raises RequestRefused."""
        with self.pool.searching(selector, limits) as scan:
            self._begin_use()
            yield scan

    # --- updates ---------------------------------------------------------------------------------

    def begin_update(self) -> None:
        self.is_searching = False
        if not self.is_in_use:
            return
        if self.moves.sessions:
            self.moves.advance()
        self.pool.choose_running()
        if self.is_selecting:  # Scans see only the records in rows.
            self._backlog.lookahead.require(self._reader.store.machine.stable_offset)
        elif not self._keys.are_seen and self.pool.is_abandoned:
            self._end_use()

    def search(self) -> None:
        """Advances the scans for one time slice."""
        self.is_searching = not self.pool.search()

    def lease(self, leases: LeaseBuilder, lease_ready: Callable[[], bool]) -> bool:
        """Serves the consumers; see `LaneLeasing.run`. Returns whether it has diverted records,
        which their own consumers may take in another update."""
        leasing = LaneLeasing(self._lanes, self._reader, leases, self.moves, self._is_owner)
        result = leasing.run(lease_ready)
        if result is LeasingResult.OUT_OF_TIME:
            self.is_searching = True
        return result is LeasingResult.DIVERTED

    def end_update(self, *, is_partial: bool, has_capacity: bool) -> None:
        """Notifies the consumers whether records wait for them. A pull also waits for its scan."""
        offered = dict.fromkeys(
            consumer
            for consumer in self._lanes.candidates()
            if has_capacity and self._lanes.head_for(consumer) is not None
        )
        for scan in self.pool.running:
            for consumer in scan.consumers:
                if not consumer.is_pooled and has_capacity and (is_partial or scan.has_work):
                    offered[consumer] = None
        for consumer in self._offered | offered:
            consumer.rotation.has_offer = consumer in offered
            consumer.credit_changed(consumer)
        self._offered = offered
