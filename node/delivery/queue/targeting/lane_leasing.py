"""Leases records in one update of a queue that has selectors or message groups.

Consumers take turns, by priority and then by how long ago they were served. They come from two
lines. The ConsumerSelector orders those that take any ready record. It does not know the others,
which have a selector or diverted records, so these wait in a heap. Each turn goes to the earlier of
the two lines' first consumers, and `_serve` then gives that consumer at most one lease.

For example, Ann selects red records and Bob takes any. Bob was served longer ago, so he gets the
first record even if it is red. Ann gets the next red one, and then it is Bob's turn again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum, auto
from functools import partial
from heapq import heapify, heappop, heappush

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.lease_builder import LeaseBuilder
from node.delivery.queue.targeting.consumer_lanes import ConsumerLanes
from node.delivery.queue.targeting.groups import MessageGroups
from node.delivery.queue.targeting.scan import SelectorScan
from node.delivery.queue.targeting.session_moves import SessionMoves
from node.partition.offset_bits import first_bit, lowest, range_bits

# A consumer's place in line: (negated priority, when it was served, its session, the consumer).
_Place = tuple[int, int, int, AttachedConsumer]


class LeasingResult(Enum):
    DONE = auto()  # No consumer can take more, or the entry has no room.
    DIVERTED = (
        auto()
    )  # The same, but the owners of diverted records may take them in the next update.
    OUT_OF_TIME = auto()


class LaneLeasing:
    """Lives for one call of `run`, and adds leases to `leases`."""

    def __init__(
        self,
        lanes: ConsumerLanes,
        reader: BatchReader,
        leases: LeaseBuilder,
        moves: SessionMoves,
        is_owner: Callable[[int], bool],
    ) -> None:
        self._lanes = lanes
        self._backlog = lanes.backlog
        self._groups = lanes.groups
        self._scan_of = lanes.pool.of_session
        self._reader = reader
        self._leases = leases
        self._moves = moves
        self._is_owner = is_owner
        self._shares: dict[SelectorScan, int] = {}  # results of `_share_of`

    def run(self, lease_ready: Callable[[], bool]) -> LeasingResult:
        """Gives the consumers their turns.

        `lease_ready` serves the selector's current consumer in a queue without groups, and returns
        whether it may be called again.
        """
        leases = self._leases
        selector = leases.consumers
        groups = self._groups
        ready = self._backlog.ready
        has_time = self._reader.budget.time_slice()
        diversions = 0 if groups is None else groups.diverted.additions
        heap = self._line_up(priority_min=selector.priority_min if ready else 0)
        serves_selector = True  # until one of its consumers cannot be served
        while leases.capacity > 0 and not leases.is_full:
            current = selector.current if serves_selector and ready and selector else None
            if current is None and not heap:
                break
            if not has_time():
                return LeasingResult.OUT_OF_TIME
            if current is None or (heap and heap[0][:2] <= _place_of(current)[:2]):
                consumer = heappop(heap)[-1]
                if consumer.is_active and consumer.records_left > 0 and self._serve(consumer):
                    heappush(heap, _place_of(consumer))
            elif groups is None:
                serves_selector = self._serve_from_ready(lease_ready)
            else:
                serves_selector = self._serve(current)
        if groups is not None and groups.diverted.additions != diversions:
            return LeasingResult.DIVERTED
        return LeasingResult.DONE

    def _line_up(self, priority_min: int) -> list[_Place]:
        """Returns a heap of the consumers that have credit, and records in lanes of their own."""
        heap = [
            _place_of(one)
            for one in self._lanes.candidates()
            if one.is_active and one.records_left > 0 and one.priority >= priority_min
        ]
        heapify(heap)
        return heap

    def _serve_from_ready(self, lease_ready: Callable[[], bool]) -> bool:
        before = len(self._leases.taken)
        may_continue = lease_ready()
        for taken in self._leases.taken[before:]:
            self._lanes.remove_leased_from_ready(taken.source, taken.bits)
        return may_continue

    def _serve(self, consumer: AttachedConsumer) -> bool:
        """Leases, diverts or sets aside the consumer's next records. Returns whether it has made
        progress, without which another turn in this update would be useless."""
        lanes = self._lanes
        groups = self._groups
        if (head := lanes.head_for(consumer)) is None:
            return False
        _, offset, row_id = head
        row = lanes.available.rows[row_id]
        stored = self._reader.find(offset)
        if not self._backlog.expiry.confirm(row_id, row):
            return False  # The expiry's timers are behind, and ask for another update.
        if groups is None and lanes.keys.detect_in(stored):
            return False  # The next update keeps track of groups.
        charges_tenant = lanes.takes_turns_by_tenant(consumer)  # Diverting can change this.
        in_batch = range_bits(0, stored.next_offset - row.base_offset)
        offered = lanes.run_for(consumer, head, row) & in_batch
        scan = self._scan_of.get(consumer.number)
        if scan is not None and len(scan.consumers) > 1:
            offered = lowest(offered, self._share_of(scan) * consumer.rotation.weight)

        if groups is not None:
            has_rivals = len(lanes.consumers) > 1
            choose_owner = partial(self._choose_owner, consumer, groups)
            verdict = groups.examine(
                consumer, stored, row_id, offered, has_rivals=has_rivals, choose_owner=choose_owner
            )
            lanes.remove_from_common(row_id, verdict.diverted)
            if verdict.allowed:
                offered = verdict.allowed
            elif verdict.diverted:
                return True
            elif verdict.other_owner is not None:
                return self._serve(verdict.other_owner)  # It gets this turn.
            else:
                return False

        if leased := self._leases.lease_to(consumer, stored, row_id, row, offered):
            if groups is not None:
                groups.leased(consumer.number, stored, row_id, row, leased)
            lanes.remove_leased(row_id, leased, charges_tenant=charges_tenant)
        else:
            self._set_aside(consumer, row_id, first_bit(offered))
        return True

    def _share_of(self, scan: SelectorScan) -> int:
        """Returns how many of a scan's matches each of its consumers may take at a time."""
        if scan not in self._shares:
            weight = sum(one.rotation.weight for one in scan.consumers if one.records_left > 0)
            self._shares[scan] = max(1, -(-scan.matches.count() // weight))
        return self._shares[scan]

    def _choose_owner(
        self, consumer: AttachedConsumer, groups: MessageGroups
    ) -> AttachedConsumer | None:
        """Chooses the owner of a new group among the consumers that could take the same record:
        the one with the fewest groups, or none while consumers are moving."""
        if self._moves.sessions:
            return None
        chosen = consumer
        fewest = groups.count(consumer.number)
        if not fewest:
            return consumer
        scan = self._scan_of.get(consumer.number)
        rivals: Iterable[AttachedConsumer] = (
            self._leases.consumers if scan is None else scan.consumers
        )
        for rival in rivals:
            count = groups.count(rival.number)
            if count >= fewest or not rival.is_active or rival.records_left <= 0:
                continue
            is_alike = (rival.priority, rival.limits) == (consumer.priority, consumer.limits)
            if is_alike and self._is_owner(rival.number):
                chosen = rival
                fewest = count
        return chosen

    def _set_aside(self, consumer: AttachedConsumer, row_id: int, delta: int) -> None:
        """Deals with a record that is too large for the consumer."""
        row = self._lanes.available.rows[row_id]
        leases = self._leases
        scan = self._scan_of.get(consumer.number)
        offset = row.base_offset + delta
        stored = self._reader.find(offset)
        is_held_up = self._groups is not None and self._groups.hold_up(stored, offset)
        if is_held_up or scan is not None:
            consumer.skip(offset)
            leases.count += 1
            if scan is not None and not is_held_up:
                scan.matches.discard(row_id, 1 << delta)
        elif leases.lease_waiting(stored, row_id, row, 1 << delta):
            self._lanes.remove_leased(row_id, 1 << delta)
        else:
            self._backlog.oversized.add(row_id, delta, leases.consumers)
            self._lanes.remove_from_common(row_id, 1 << delta)


def _place_of(consumer: AttachedConsumer) -> _Place:
    return -consumer.priority, consumer.rotation.served_at, consumer.number, consumer
