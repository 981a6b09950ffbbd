"""Tracks what a shared session holds in one partition, and merges its settlements into ranges.

A *shared session* leases records for several consumers on this node. Their settlements wait in
`unsent`, move to the request `in_flight`, and are *confirmed* when the leader answers it.

A partition is *paused*, and gets no credit, while records return to its queue. The pause ends when
they are back and the leader is *quiet*: its report shows that no further lease is on its way.

A leader usually leases a requeued record again in the same entry. Such a record is *awaited*, and
the partition is paused only if the leader's answer comes without it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Any, cast

from cluster.buffers import Buffer
from node.base.records.compression import decompressed
from node.delivery.push.actions import ACTIONS, Action, ActionKind
from node.delivery.push.source import (
    POSTPONED_MS_MAX,
    POSTPONED_MS_MIN,
    Disposition,
    Receipt,
    SourcedMessage,
)
from node.delivery.queue.leader.settle_calls import add_release
from node.delivery.queue.session.settlement_plan import ADAPTER_REJECTED, SETTLEMENTS_MAX
from node.partition.queues.update import REJECTED
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import RecordBatch

# A pause waits at most this many ticks for the leader to account for its leases.
_PAUSED_TICKS_MAX = 40
_DELAY_STEPS = 16  # The leader needs a row for each different delay.
_TRANSACTION_FIELDS: dict[Disposition, dict[str, Any]] = {
    Disposition.ACKNOWLEDGE: {"ack": pb.Acknowledge()},
    Disposition.REQUEUE: {"release": pb.Release()},
    Disposition.REJECT: {"dead_letter": pb.DeadLetter(reason=ADAPTER_REJECTED)},
    Disposition.RETURN: {"release": pb.Release(undelivered=True)},
}

UnsentSettlement = tuple[int, Action, int]  # lease, action, offset
_LEASE_AND_ACTION = itemgetter(0, 1)
_OFFSET = itemgetter(2)


@dataclass(slots=True, eq=False)
class HeldLease:
    """Identifies a lease that a shared session holds."""

    holdings: PartitionHoldings
    lease_id: int
    record_bytes: int  # on average
    first_delivered_at_ms: int = 0  # It is set only if the records have been delivered before.
    postponed: set[int] | None = None  # offsets


@dataclass(slots=True)
class LeaseReceipt(Receipt):
    """Names a leased record of a replicated queue."""

    lease: HeldLease
    offset: int

    def postpone(self) -> None:
        lease = self.lease
        if lease.first_delivered_at_ms:
            lease.postponed = lease.postponed or set()
            lease.postponed.add(self.offset)

    def postponement(self, now_ms: int) -> Action:
        """Returns the release of a postponed record.

        The delay grows with the time since the first delivery, so it comes to exceed the time that
        the consumer needs to restart. It also varies, which separates the records of a batch from
        the one that fails it.
        """
        lease = self.lease
        delay_ms = 2 * (now_ms - lease.first_delivered_at_ms)
        delay_ms = min(max(delay_ms, POSTPONED_MS_MIN), POSTPONED_MS_MAX)
        step = hash((lease.lease_id, self.offset)) % _DELAY_STEPS
        delay_ms += delay_ms * step // (2 * _DELAY_STEPS)
        return Action(ActionKind.RELEASE, delay_ms=delay_ms)


def lease_receipt(receipt: Receipt) -> LeaseReceipt:
    assert isinstance(receipt, LeaseReceipt), "the receipt is from another kind of source"
    return receipt


def lease_receipts(receipts: Sequence[Receipt]) -> Sequence[LeaseReceipt]:
    """Works like `lease_receipt`, but has no cost for each receipt."""
    return cast("Sequence[LeaseReceipt]", receipts)


class PartitionHoldings:
    """Sends one request at a time, so that settlements take effect in order and grow with load.

    `delivered` counts the records that consumers have yet to settle. `queued` and `confirmed` count
    settlements since the session began, so the nth one has been answered once `confirmed` >= n.
    """

    def __init__(self, partition: int) -> None:
        self.partition = partition
        self.is_void = False  # The session has ended.
        self.delivered = 0
        self.queued = 0
        self.confirmed = 0
        self._returned_until = 0  # what `queued` was when a record last returned to the queue
        self.unsent: deque[UnsentSettlement] = deque()
        self.in_flight: own.SettleRequest | None = None
        self._in_flight_records = 0
        # While the partition is paused, this is the number of ticks that it has waited.
        self._paused_ticks: int | None = None
        # While this is set, arriving records go back too, or they would overtake returned ones.
        self.is_returning = False
        self.awaited: set[int] = set()  # offsets
        # Each is (`queued` before some settlements, `queued` after them, a callback). The callback
        # runs if a request with any of those settlements fails to take full effect.
        self.watchers: deque[tuple[int, int, Callable[[], None]]] = deque()

    @property
    def awaits_quiet(self) -> bool:
        """Whether a pause waits only for the leader's report. Settlements are held back then,
        because the report would not show which of them it includes."""
        is_back = self.in_flight is None and self.confirmed >= self._returned_until
        return is_back and self._paused_ticks is not None

    @property
    def has_missed_requeues(self) -> bool:
        """Whether the leader has taken all requeued records, but has not sent the awaited ones."""
        return bool(self.awaited) and self.confirmed >= self._returned_until

    @property
    def is_pause_overdue(self) -> bool:
        return (self._paused_ticks or 0) > _PAUSED_TICKS_MAX

    def pause(self) -> bool:
        """Returns False if the partition was paused already."""
        if self._paused_ticks is not None:
            return False
        self._paused_ticks = 0
        return True

    def return_arrivals(self) -> None:
        self.is_returning = True

    def tick(self) -> None:
        """Counts a tick of a pause, if it has been spent waiting for the leader's report."""
        self._paused_ticks = (self._paused_ticks or 0) + 1 if self.awaits_quiet else 0

    def resume(self) -> None:
        self._paused_ticks = None
        self.is_returning = False

    def count_delivered(self, records: int) -> None:
        self.delivered += records

    def settle(self, settlement: UnsentSettlement) -> None:
        """Queues the settlement of a delivered record."""
        self.unsent.append(settlement)
        self.delivered -= 1
        self.queued += 1

    def give_back(self, lease_id: int, offset: int) -> None:
        """Queues the release of a record that no consumer has seen."""
        self.unsent.append((lease_id, ACTIONS[Disposition.RETURN], offset))
        self.queued += 1
        self.is_returning = True
        self.note_return()

    def note_return(self) -> None:
        """Makes a pause last until the settlements that are queued now have been confirmed."""
        self._returned_until = self.queued

    def watch(self, count: int, on_lost: Callable[[], None]) -> None:
        """Calls back if the next `count` settlements may have no effect."""
        if self.is_void:
            on_lost()
        else:
            self.watchers.append((self.queued, self.queued + count, on_lost))

    def end(self, queue_exists: Callable[[], object]) -> None:
        """Drops the settlements, which counts as their loss unless the queue has been deleted."""
        self.is_void = True
        self.unsent.clear()
        while self.watchers:
            _, _, on_lost = self.watchers.popleft()
            if queue_exists():
                on_lost()

    def messages(
        self, delivery: wire.Delivery, large_batch: Buffer | None = None
    ) -> tuple[list[SourcedMessage], int]:
        """Returns the leased records of a delivery, and their average size."""
        data = large_batch or delivery.batch
        batch = RecordBatch.FromString(data)  # type: ignore[arg-type] # It takes views.
        if batch.HasField("compressed"):
            data = decompressed(bytes(data))
            batch = RecordBatch.FromString(data)
        base_offset = delivery.base_offset
        records = batch.records.records
        deltas = batch.offset_deltas  # empty if the offsets are consecutive
        offsets = (
            [base_offset + delta for delta in deltas]
            if deltas
            else range(base_offset, base_offset + len(records))
        )
        lease = HeldLease(self, delivery.lease_id, 0)
        messages: list[SourcedMessage] = []
        for leased in delivery.ranges:
            delivery_count = leased.delivery_count
            if delivery_count > 1:
                lease.first_delivered_at_ms = leased.first_delivered_at_ms
            chosen = slice(bisect_left(offsets, leased.first), bisect_right(offsets, leased.last))
            messages += [
                SourcedMessage(record, delivery_count, LeaseReceipt(lease, offset))
                for record, offset in zip(records[chosen], offsets[chosen], strict=True)
            ]
        lease.record_bytes = len(data) // max(1, len(messages)) + 1
        return messages, lease.record_bytes

    def next_request(self, subscription_id: str) -> own.SettleRequest:
        """Moves unsent settlements into `in_flight`, in the columns of leader/settle_calls.py."""
        records = self._in_flight_records = min(len(self.unsent), SETTLEMENTS_MAX)
        request = self.in_flight = own.SettleRequest(subscription_id=subscription_id)
        entries = [self.unsent.popleft() for _ in range(records)]
        for (lease_id, action), offsets in _by_lease(entries).items():
            for first, last in _ranges(offsets):
                count = last - first + 1
                match action.kind:
                    case ActionKind.ACKNOWLEDGE:
                        request.settled.extend((lease_id, first, count))
                    case ActionKind.RELEASE:
                        add_release(request, lease_id, first, count, delay_ms=action.delay_ms)
                    case ActionKind.FAIL:
                        add_release(request, lease_id, first, count, has_failed=True)
                    case ActionKind.RETURN:
                        add_release(request, lease_id, first, count, is_undelivered=True)
                    case ActionKind.REJECT:
                        request.given_up.add(
                            lease_id=lease_id,
                            first=first,
                            count=count,
                            reason=action.reason or REJECTED,
                            headers=action.headers,
                        )
        return request

    def add_settlements(
        self, request: pb.AckRequest, disposition: Disposition, entries: Iterable[UnsentSettlement]
    ) -> None:
        """Adds one settlement for each lease to the request of a transaction."""
        fields = _TRANSACTION_FIELDS[disposition]
        for (lease_id, _), offsets in _by_lease(entries).items():
            added = request.settlements.add(partition=self.partition, lease_id=lease_id, **fields)
            for first, last in _ranges(offsets):
                added.ranges.add(first=first, last=last)

    def confirm(self, *, is_lost: bool = False) -> None:
        """Completes the request in flight. `is_lost` means that a part of it had no effect."""
        self.in_flight = None
        self.confirmed += self._in_flight_records
        if is_lost:
            for queued_before, _, on_lost in list(self.watchers):
                if queued_before < self.confirmed:
                    on_lost()
        while self.watchers:
            _, queued_after, _ = self.watchers[0]
            if queued_after > self.confirmed:
                break
            self.watchers.popleft()


def _by_lease(entries: Iterable[UnsentSettlement]) -> dict[tuple[int, Action], list[int]]:
    """Returns the offsets by lease and action."""
    by_lease: dict[tuple[int, Action], list[int]] = {}
    for key, neighbours in groupby(entries, _LEASE_AND_ACTION):
        by_lease.setdefault(key, []).extend(map(_OFFSET, neighbours))
    return by_lease


def _ranges(offsets: list[int]) -> Iterator[tuple[int, int]]:
    """Sorts distinct offsets, and yields the first and last of each consecutive range."""
    offsets.sort()
    first = last = offsets[0]
    has_gaps = offsets[-1] - first >= len(offsets)
    if has_gaps:
        for offset in offsets:
            if offset > last + 1:
                yield first, last
                first = offset
            last = offset
    yield first, offsets[-1]
