"""Finds the next record for a consumer of a queue that has selectors or message groups.

A *lane* lists records in delivery order, and its *head* is the first of them (available.py). A
consumer takes from up to two lanes, whichever has the earlier head:

- a shared one, with the matches of its selector, or else with the ready records;
- its session's own, with the records that were diverted to it (diverted.py).

For example, the offsets 4 and 9 match its selector, and offset 6 was diverted to it. It gets 4, 6
and 9. If its scan had reached only offset 5, it would get 4 and wait, because 5 might match.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.targeting.available import AvailableRows, FairLane, Head, Lane
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.groups import MessageGroups
from node.delivery.queue.targeting.scan_pool import ScanPool
from node.partition.queues.rows import Waiting, below


class ConsumerLanes:
    """Merges the lanes of each consumer, and removes records from them. It lasts as long as its
    BacklogIndex. `consumers` has the queue's consumers by session."""

    def __init__(
        self,
        backlog: BacklogIndex,
        available: AvailableRows,
        pool: ScanPool,
        keys: GroupKeys,
        groups: MessageGroups | None,
        consumers: Mapping[int, AttachedConsumer],
    ) -> None:
        self.backlog = backlog
        self.available = available
        self.pool = pool
        self.keys = keys
        self.groups = groups
        self.consumers = consumers
        # Without groups, consumers that have no selector take from `backlog.ready` instead.
        self._common = Lane(available, backlog.ready.bits_of)
        self._fair = FairLane(available, backlog.ready)  # replaces it if there are tenants

    def row_changed(self, row_id: int, row: Waiting, gained: int) -> None:
        """Follows a change of a row, of which the `gained` records have become available."""
        self.pool.row_changed(row_id, row, gained)
        if self.groups is not None:
            self._common.add(row_id, gained)
            self.groups.diverted.row_changed(row_id, gained)

    def candidates(self) -> dict[AttachedConsumer, None]:
        """Returns the consumers that have lanes of their own with records."""
        candidates: dict[AttachedConsumer, None] = {}
        for scan in self.pool.running:
            if scan.matches.bits and scan.matches.head() is not None:
                candidates.update(
                    (consumer, None) for consumer in scan.consumers if consumer.number
                )
        if (groups := self.groups) is not None:
            if groups.is_full:  # Only its owner can get past the first ready record.
                return dict.fromkeys(self.consumers.values())
            for session, lane in groups.diverted.lanes.items():
                if session in self.consumers and lane.head() is not None:
                    candidates[self.consumers[session]] = None
        return candidates

    def head_for(self, consumer: AttachedConsumer) -> Head | None:
        """Returns the consumer's next record, unless its scan may still find an earlier one."""
        head = min(filter(None, (lane.head() for lane in self._lanes_of(consumer))), default=None)
        scan = self.pool.of_session.get(consumer.number)
        return head if head is None or scan is None or scan.is_certain(head) else None

    def run_for(self, consumer: AttachedConsumer, head: Head, row: Waiting) -> int:
        """Returns the records of the head's row that come before those of all other rows."""
        lanes = self._lanes_of(consumer)
        negated_priority, offset, row_id = head
        bits = 0
        for lane in lanes:
            bits |= lane.visible(row_id)
        bounds = [lane.head_besides(row_id) for lane in lanes]
        if (scan := self.pool.of_session.get(consumer.number)) is not None:
            bounds.append(scan.unexamined.head())
        for bound_priority, bound_offset, _ in filter(None, bounds):
            if bound_priority == negated_priority and bound_offset > offset:
                bits &= below(row, bound_offset)
        return bits

    def _lanes_of(self, consumer: AttachedConsumer) -> Sequence[Lane | FairLane]:
        """Returns the consumer's lanes. Diverted records are merged by offset even with tenants,
        so that none overtakes a retry."""
        scan = self.pool.of_session.get(consumer.number)
        shared = self._common if scan is None else scan.matches
        own = None if self.groups is None else self.groups.diverted.lanes.get(consumer.number)
        if own is not None and own.head() is not None:
            return shared, own
        if scan is None and self.keys.settings.tenant_header:
            return (self._fair,)
        return (shared,)

    def takes_turns_by_tenant(self, consumer: AttachedConsumer) -> bool:
        return self._lanes_of(consumer)[0] is self._fair

    # --- removing records ------------------------------------------------------------------------
    # Every lane shows only available records, and the common one only those that are also ready.

    def remove_leased(self, row_id: int, bits: int, *, charges_tenant: bool = False) -> None:
        """Removes records from all lanes."""
        if charges_tenant:
            self.backlog.ready.take(row_id, bits)
        self.backlog.withhold(row_id, bits)

    def remove_leased_from_ready(self, row_id: int, bits: int) -> None:
        """Removes records from all lanes, which the scheduler has taken from the ready ones."""
        self.available.take(row_id, bits)

    def remove_from_common(self, row_id: int, bits: int) -> None:
        """Keeps records from the consumers that take any ready record. They stay available."""
        self.backlog.ready.withhold(row_id, bits)
