"""Chooses records for the consumers of a queue that has selectors or message groups.

available records ─► SelectorScan ─► matches ─┐
        │                                     ├─► MessageGroups.examine ─► lease
        └─► ready records ────────────────────┤            │
                          a session's lane ───┘ ◄─ divert ─┘

A queue builds none of this until it meets a selector or a group.

A *scan* finds the records that match one selector. A *lane* lists records in delivery order, and
its *head* is the first of them. Each consumer takes from two lanes: the matches of its scan or else
the common one, and the records that were diverted to its session. Groups belong to sessions, so at
the first group the consumers of shared sessions *move* to sessions of their own.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from heapq import heapify, heappop, heappush

from node.base.background.weak import weakly
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.delivery.queue.targeting.available import AvailableRows, FairLane, Head, Lane
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.groups import MessageGroups
from node.delivery.queue.targeting.scan import SelectorScan, records_from
from node.log.read.request import ReceiveLimits
from node.partition.offset_bits import first_bit, lowest, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting, below

SELECTORS_MAX = 1_024
_SHARED_OFFSETS_MAX = 64  # Up to this many new records are decoded once for all scans.
# Pulls and short-lived consumers come back, so an unused scan goes on and is then kept a while.
_RUNS_ON_S = 5.0
_KEPT_S = 60.0
# Selectors for one reply never come back, so only a few scans are kept, and no short ones.
_KEPT_MAX = 64
_KEPT_EVALUATIONS_MIN = 1_000
# New groups wait this long for the consumers of shared sessions to get their own, and then for
# their credit, which travels separately.
_MOVE_S = 1.0
_CREDIT_S = 0.02

_ScanKey = tuple[str, ReceiveLimits]


@dataclass(eq=False)
class Targeting:
    """Owns the scans and the message groups of one queue, and leases from their lanes.

    Consumers with a selector are in no rank of the ConsumerSelector, so nothing else leases to
    them. `has_offer` of a consumer says that records wait in its lanes, which no supply report
    shows. `is_owner` is explained by MessageGroups.
    """

    queue: Queue
    reader: BatchReader
    backlog: BacklogIndex
    keys: GroupKeys
    is_owner: Callable[[int], bool]

    def __post_init__(self) -> None:
        self.scans: dict[_ScanKey, SelectorScan] = {}
        self.groups: MessageGroups | None = None
        self.is_searching = (
            False  # The latest update ran out of time before it had seen all records.
        )
        self._consumers: dict[int, AttachedConsumer] = {}  # by session
        self._scan_of: dict[int, SelectorScan] = {}  # by session
        self._offered: dict[AttachedConsumer, None] = {}
        self._running: list[SelectorScan] = []  # in this update
        self._steps = 0  # of all scans; it decides which one goes first in the next search
        # The shared sessions whose consumers have yet to move. No group begins while there are any,
        # because the first consumer to move would get them all.
        self.moving: list[int] = []
        self._moving_until = 0.0
        self._scanned_at: float | None = None  # None while no scan needs the available records
        self.follow(self.backlog)

    def follow(self, backlog: BacklogIndex) -> None:
        """Begins again with a new index."""
        self.backlog = backlog
        self._searched_to = 0  # where the available records ended in the latest search
        self._available = available = AvailableRows(weakly(self._row_changed))
        self._common = Lane(available, backlog.ready.bits_of)  # only with groups
        self._fair = FairLane(available, backlog.ready)  # only with groups and tenants
        for scan in self.scans.values():
            scan.restart(available)
        if self.keys.are_seen:
            if self.groups is None:
                self._end_sharing()
            self.groups = MessageGroups(
                self.queue,
                self.reader,
                self.keys,
                available,
                backlog.invalidate,
                is_owner=self.is_owner,
                selected=self._selected,
                carried=self.groups.known_groups() if self.groups else [],
            )
        if self.is_in_use:
            backlog.publish_to(available, self.groups)

    def _end_sharing(self) -> None:
        self.moving = [
            session
            for session, consumer in self._consumers.items()
            if consumer.session.avoids_groups
        ]
        self._moving_until = asyncio.get_running_loop().time() + _MOVE_S
        for consumer in self._consumers.values():
            consumer.note_groups()

    def _follow_moves(self) -> bool:
        """Shortens the wait once all consumers have moved, and returns whether it is over."""
        now = asyncio.get_running_loop().time()
        if not any(map(self.is_owner, self.moving)):
            self._moving_until = min(self._moving_until, now + _CREDIT_S)
            if all(one.records_left for one in self._consumers.values() if one.is_active):
                return True
        return now >= self._moving_until

    @property
    def is_in_use(self) -> bool:
        return self.groups is not None or self._scanned_at is not None

    @property
    def is_selecting(self) -> bool:
        """Whether a selector needs to see all records, which must therefore be classified."""
        return bool(self._running or self._scan_of)

    @property
    def has_callers(self) -> bool:
        return any(scan.callers for scan in self.scans.values())

    @property
    def needs_updates(self) -> bool:
        """Whether any change of the queue may give a particular consumer something to do."""
        has_diverted = self.groups is not None and self.groups.diverted.bits
        return bool(self._running or self._scan_of or has_diverted)

    # --- consumers -------------------------------------------------------------------------------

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
        """Takes a consumer whose selector was not refused. Its session need not be open yet."""
        if consumer.selector:
            self._scan(consumer.selector, consumer.limits).consumers[consumer] = None

    def bind(self, consumer: AttachedConsumer) -> None:
        """Notes that the consumer's session is open."""
        if consumer.selector:
            self._scan_of[consumer.number] = self.scans[consumer.selector, consumer.limits]
        self._consumers[consumer.number] = consumer
        if self.groups is not None:
            consumer.note_groups()
            if (lane := self.groups.diverted.lanes.get(consumer.number)) is not None:
                for row_id in list(lane.bits):  # It may have come back with another selector.
                    lane.queue(row_id)

    def remove(self, consumer: AttachedConsumer) -> None:
        scan = self.scans.get((consumer.selector, consumer.limits)) if consumer.selector else None
        if scan is not None and consumer in scan.consumers:
            del scan.consumers[consumer]
            scan.used_at = asyncio.get_running_loop().time()
            self._scan_of.pop(consumer.number, None)
        if self._consumers.get(consumer.number) is consumer:
            del self._consumers[consumer.number]
        self._offered.pop(consumer, None)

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
            self._scanned_at = asyncio.get_running_loop().time()
            self.backlog.publish_to(self._available, self.groups)
        return scan

    def _not_diverted(self, row_id: int) -> int:
        return -1 if self.groups is None else ~self.groups.diverted.bits.get(row_id, 0)

    def _selected(self, session: int, row_id: int) -> int:
        """Returns a mask of the row's records that the session's selector accepts."""
        scan = self._scan_of.get(session)
        return -1 if scan is None else scan.matches.bits.get(row_id, 0)

    def _row_changed(self, row_id: int, row: Waiting, gained: int) -> None:
        first = row.base_offset + first_bit(gained) if gained else sys.maxsize
        for scan in self.scans.values():
            if first < scan.position or row_id in scan.matches.bits:
                scan.row_changed(row_id, row, gained)
        if self.groups is not None:
            self._common.add(row_id, gained)
            self.groups.diverted.row_changed(row_id, gained)

    # --- updates ---------------------------------------------------------------------------------

    def begin_update(self) -> None:
        """Finds the active scans, and discards those that have been idle too long."""
        self.is_searching = False
        if self.moving and self._follow_moves():
            self.moving = []
        if self._scanned_at is None:
            return
        now = asyncio.get_running_loop().time()
        self._running = []
        kept = 0
        for key, scan in list(reversed(self.scans.items())):
            if scan.consumers or scan.callers:
                self._running.append(scan)
                self._scanned_at = now
                continue
            is_worth_keeping = scan.evaluations >= _KEPT_EVALUATIONS_MIN and kept < _KEPT_MAX
            if not is_worth_keeping or now >= scan.used_at + _KEPT_S:
                del self.scans[key]
                continue
            kept += 1
            if now < scan.used_at + _RUNS_ON_S and scan.has_work:
                self._running.append(scan)
        if self.is_selecting:
            self.backlog.lookahead.require(self.reader.store.machine.stable_offset)
        elif not (self.scans or self.keys.are_seen) and now >= self._scanned_at + _KEPT_S:
            self._scanned_at = None
            self.backlog.publish_to(None, None)
            self.follow(self.backlog)

    def search(self) -> None:
        """Advances the scans for one time slice, in turns."""
        has_time = self.reader.budget.time_slice()
        reader = self.reader
        end = self._available.end
        start = self._searched_to
        self._searched_to = end
        # Most scans are at the end, and share the few records that have come since the last update.
        if 0 < end - start <= _SHARED_OFFSETS_MAX and len(self._running) > 1:
            records = records_from(start, self._available, reader)
            for scan in self._running:
                if records is not None and scan.position == start and has_time():
                    self._announce(scan, scan.catch_up(records))
            has_time = reader.budget.time_slice()
        busy = deque(scan for scan in self._running if scan.has_work)
        busy.rotate(-self._steps)
        while busy and has_time():
            scan = busy.popleft()
            self._steps += 1
            self._announce(scan, scan.step(reader))
            if scan.has_work:
                busy.append(scan)
        self.is_searching = bool(busy)

    def _announce(self, scan: SelectorScan, row_ids: Iterable[int]) -> None:
        """Reveals new matches that are diverted for the scan's consumers."""
        for row_id in row_ids:
            if self.groups is not None and row_id in self.groups.diverted.bits:
                for consumer in scan.consumers:
                    if (lane := self.groups.diverted.lanes.get(consumer.number)) is not None:
                        lane.queue(row_id)

    def lease(self, leases: LeaseBuilder, lease_ready: Callable[[], bool]) -> bool:
        """Serves the consumers by priority and in turns. Returns whether it has diverted records,
        which their own consumers may take in another update.

        `lease_ready` serves the selector's current consumer in a queue without groups, and returns
        whether it may be called again.
        """
        selector = leases.consumers
        groups = self.groups
        ready = self.backlog.ready
        has_time = self.reader.budget.time_slice()
        shares = dict[SelectorScan, int]()
        diversions = 0 if groups is None else groups.diverted.additions
        priority_min = selector.priority_min if ready else 0
        # Two orders are merged: this heap of the consumers with lanes of their own, and the
        # selector's rotation of those that take any ready record.
        candidates = [
            (-consumer.priority, consumer.rotation.served_at, consumer.number, consumer)
            for consumer in self._candidates()
            if consumer.is_active
            and consumer.records_left > 0
            and consumer.priority >= priority_min
        ]
        heapify(candidates)
        serves_others = True
        while leases.capacity > 0 and not leases.is_full:
            other = selector.current if serves_others and ready and selector else None
            if other is None and not candidates:
                break
            if not has_time():
                self.is_searching = True
                return False
            if other is None or (
                candidates and candidates[0][:2] <= (-other.priority, other.rotation.served_at)
            ):
                consumer = heappop(candidates)[-1]
                if (
                    consumer.is_active
                    and consumer.records_left > 0
                    and self._serve(consumer, leases, shares)
                ):
                    heappush(
                        candidates,
                        (
                            -consumer.priority,
                            consumer.rotation.served_at,
                            consumer.number,
                            consumer,
                        ),
                    )
            elif groups is None:
                before = len(leases.taken)
                serves_others = lease_ready()
                for taken in leases.taken[before:]:
                    self._available.take(taken.source, taken.bits)
            else:
                serves_others = self._serve(other, leases, shares)
        return groups is not None and groups.diverted.additions != diversions

    def end_update(self, *, is_partial: bool, has_capacity: bool) -> None:
        """Notifies the consumers whether records wait for them. A pull also waits for its scan."""
        offered = dict.fromkeys(
            consumer
            for consumer in self._candidates()
            if has_capacity and self._next(consumer) is not None
        )
        for scan in self._running:
            for consumer in scan.consumers:
                if not consumer.is_pooled and has_capacity and (is_partial or scan.has_work):
                    offered[consumer] = None
        for consumer in self._offered | offered:
            consumer.rotation.has_offer = consumer in offered
            consumer.credit_changed(consumer)
        self._offered = offered

    def is_exhausted(self, scan: SelectorScan) -> bool:
        """Returns whether the scan has seen all records that there are now."""
        is_classified = self.queue.cursor >= self.reader.store.machine.stable_offset
        return scan.is_complete and is_classified and not self.backlog.has_work

    def _candidates(self) -> dict[AttachedConsumer, None]:
        """Returns the consumers that have lanes of their own with records."""
        candidates: dict[AttachedConsumer, None] = {}
        for scan in self._running:
            if scan.matches.bits and scan.matches.head() is not None:
                candidates.update(
                    (consumer, None) for consumer in scan.consumers if consumer.number
                )
        if (groups := self.groups) is not None:
            if groups.is_full:  # Only its owner can get past the first ready record.
                return dict.fromkeys(self._consumers.values())
            for session, lane in groups.diverted.lanes.items():
                if session in self._consumers and lane.head() is not None:
                    candidates[self._consumers[session]] = None
        return candidates

    def _lanes(self, consumer: AttachedConsumer) -> Sequence[Lane | FairLane]:
        """Returns the consumer's lanes. Diverted records are merged by offset even with tenants,
        so that none overtakes a retry."""
        scan = self._scan_of.get(consumer.number)
        shared = self._common if scan is None else scan.matches
        own = None if self.groups is None else self.groups.diverted.lanes.get(consumer.number)
        if own is not None and own.head() is not None:
            return shared, own
        if scan is None and self.keys.settings.tenant_header:
            return (self._fair,)
        return (shared,)

    def _next(self, consumer: AttachedConsumer) -> Head | None:
        """Returns the consumer's next record, unless its scan may still find an earlier one."""
        head = min(filter(None, (lane.head() for lane in self._lanes(consumer))), default=None)
        scan = self._scan_of.get(consumer.number)
        return head if head is None or scan is None or scan.is_certain(head) else None

    def _serve(
        self, consumer: AttachedConsumer, leases: LeaseBuilder, shares: dict[SelectorScan, int]
    ) -> bool:
        """Leases or sets aside the consumer's next records. Returns False if it cannot."""
        if (head := self._next(consumer)) is None:
            return False
        backlog = self.backlog
        groups = self.groups
        scan = self._scan_of.get(consumer.number)
        _, offset, row_id = head
        row = self._available.rows[row_id]
        stored = self.reader.find(offset)
        if not backlog.expiry.confirm(row_id, row):
            return False  # The expiry's timers are behind, and ask for another update.
        if groups is None and self.keys.detect_in(stored):
            return False  # The next update keeps track of groups.
        is_fair = self._lanes(consumer)[0] is self._fair
        in_batch = range_bits(0, stored.next_offset - row.base_offset)
        offered = self._offer(consumer, head, row) & in_batch
        if scan is not None and len(scan.consumers) > 1:
            offered = lowest(offered, _share_of(scan, shares) * consumer.rotation.weight)
        if groups is not None:
            verdict = groups.examine(
                consumer,
                stored,
                row_id,
                offered,
                has_rivals=len(self._consumers) > 1,
                choose_owner=partial(self._with_fewest_groups, consumer, leases.consumers, groups),
            )
            backlog.ready.withhold(row_id, verdict.diverted)
            offered = verdict.allowed
            if not offered:
                owner = verdict.other_owner
                return bool(verdict.diverted) or (
                    owner is not None and self._serve(owner, leases, shares)
                )
        if leased := leases.lease_to(consumer, stored, row_id, row, offered):
            if groups is not None:
                groups.leased(consumer.number, stored, row_id, row, leased)
            if is_fair:
                backlog.ready.take(row_id, leased)
            backlog.withhold(row_id, leased)
        else:
            self._set_aside(consumer, leases, row_id, first_bit(offered))
        return True

    def _with_fewest_groups(
        self, consumer: AttachedConsumer, unselective: ConsumerSelector, groups: MessageGroups
    ) -> AttachedConsumer | None:
        """Chooses the owner of a new group among the consumers that could take the same record."""
        if self.moving:
            return None
        chosen = consumer
        fewest = groups.count(consumer.number)
        if not fewest:
            return consumer
        scan = self._scan_of.get(consumer.number)
        rivals: Iterable[AttachedConsumer] = unselective if scan is None else scan.consumers
        for rival in rivals:
            count = groups.count(rival.number)
            if count >= fewest or not rival.is_active or rival.records_left <= 0:
                continue
            is_alike = (rival.priority, rival.limits) == (consumer.priority, consumer.limits)
            if is_alike and self.is_owner(rival.number):
                chosen = rival
                fewest = count
        return chosen

    def _offer(self, consumer: AttachedConsumer, head: Head, row: Waiting) -> int:
        """Returns the records of the head's row that come before those of all other rows."""
        lanes = self._lanes(consumer)
        negated_priority, offset, row_id = head
        bits = 0
        for lane in lanes:
            bits |= lane.visible(row_id)
        bounds = [lane.head_besides(row_id) for lane in lanes]
        if (scan := self._scan_of.get(consumer.number)) is not None:
            bounds.append(scan.unexamined.head())
        for bound_priority, bound_offset, _ in filter(None, bounds):
            if bound_priority == negated_priority and bound_offset > offset:
                bits &= below(row, bound_offset)
        return bits

    def _set_aside(
        self, consumer: AttachedConsumer, leases: LeaseBuilder, row_id: int, delta: int
    ) -> None:
        """Deals with a record that is too large for the consumer."""
        row = self._available.rows[row_id]
        backlog = self.backlog
        scan = self._scan_of.get(consumer.number)
        offset = row.base_offset + delta
        stored = self.reader.find(offset)
        is_held_up = self.groups is not None and self.groups.hold_up(stored, offset)
        if is_held_up or scan is not None:
            consumer.skip(offset)
            leases.count += 1
            if scan is not None and not is_held_up:
                scan.matches.discard(row_id, 1 << delta)
        elif leases.lease_waiting(stored, row_id, row, 1 << delta):
            backlog.withhold(row_id, 1 << delta)
        else:
            backlog.oversized.add(row_id, delta, leases.consumers)
            backlog.ready.withhold(row_id, 1 << delta)


def _share_of(scan: SelectorScan, shares: dict[SelectorScan, int]) -> int:
    """Returns how many of a scan's matches each of its consumers may take at a time."""
    if scan not in shares:
        weight = sum(one.rotation.weight for one in scan.consumers if one.records_left > 0)
        shares[scan] = max(1, -(-scan.matches.count() // weight))
    return shares[scan]
