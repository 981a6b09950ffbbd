"""What has arrived for a consumer and was not given to the program yet.

Its size is bounded by the consumer's window: nodes send no more than that.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import repeat
from operator import length_hint

from quorumq.broker_clock import BrokerClock
from quorumq.consumed import LOST, ConsumedRecord, HeldRecords
from quorumq.errors import QuorumqError, from_message
from quorumq.read_batch import ReadBatch, single_record
from quorumq.settling import Settler
from quorumq.v1 import messaging_pb2
from quorumq.v1.columns_pb2 import OpaqueDelivery


class Inbox:
    """`records`: what is left of the delivery that is being given out. `changed` is set and cleared
    at once: it wakes those who wait."""

    def __init__(self, topic: str, clock: BrokerClock) -> None:
        self.records: Iterator[ConsumedRecord] = iter(())
        self.changed = asyncio.Event()
        self.is_stopped = False
        self.clock = clock
        self.received_records = 0  # of a queue
        self.possible_suspect: HeldRecords | None = None  # the last lease, if redelivered alone
        self.on_lease: Callable[[], None] | None = None
        self.new_held: Callable[[Settler, int, int], HeldRecords] = HeldRecords
        self.for_threads: deque[ConsumedRecord] = deque()  # fetched by the blocking iterator
        self._unread: Iterator[HeldRecords] = iter(())
        self._topic = topic
        self._waiting: deque[HeldRecords | ConsumedRecord | QuorumqError] = deque()
        self._current: HeldRecords | None = None  # whose `records` are given out
        self._last: dict[int, tuple[int, int]] = {}  # by partition: lease and offset

    @property
    def buffered_records(self) -> int:
        waiting = sum([event.left for event in self._waiting if isinstance(event, HeldRecords)])
        return len(self.for_threads) + length_hint(self._unread) + waiting

    def last_leases(self) -> list[messaging_pb2.LastLease]:
        return [
            messaging_pb2.LastLease(partition=partition, lease_id=lease_id)
            for partition, (lease_id, _) in self._last.items()
        ]

    def take(self, delivery: OpaqueDelivery, settler: Settler) -> None:
        """Leases arrive in order within a partition, the parts of a large one too: whatever is not
        behind the last one was here before."""
        partition, lease_id = delivery.partition, delivery.lease_id
        if not lease_id:
            self._take_stream(delivery, settler)
            return
        last_lease_id, last_offset = self._last.get(partition, (0, -1))
        if lease_id < last_lease_id:
            return
        behind = last_offset if lease_id == last_lease_id else -1
        held = self.new_held(settler, partition, lease_id)
        ranges = delivery.ranges[:]
        last = ranges[-1].last if ranges else delivery.next_offset - 1
        try:
            is_one = len(ranges) == 1 and behind < last == delivery.base_offset
            if is_one and (record := single_record(self._topic, delivery)) is not None:
                held.hold_one(record, ranges[0])
                has_expiries = bool(record.expires_at_ms)
            else:
                batch = ReadBatch(self._topic, delivery)
                held.hold(batch, ranges, behind)
                has_expiries = batch.has_expiries
            if has_expiries:
                held.has_passed = self.clock.expiry_check(delivery.append_time_ms)
        except QuorumqError as error:
            error.message = f"partition {partition}, lease {lease_id}: {error.message}"
            settler.refuse(held, error)
            self.put(error)
        self._last[partition] = lease_id, last
        if held.left:
            settler.take(held)
            self.received_records += held.left
            may_be_suspect = held.left == 1 and ranges[0].delivery_count > 1
            self.possible_suspect = held if may_be_suspect else None
            if self.on_lease is not None:
                self.on_lease()
            if self.is_stopped:
                held.release_all()
            else:
                self._put(held)

    def _take_stream(self, delivery: OpaqueDelivery, settler: Settler) -> None:
        first = settler.positions.expected(delivery)
        if first is None or self.is_stopped:
            return
        held = self.new_held(settler, delivery.partition, 0)
        whole = messaging_pb2.DeliveryRange(
            first=delivery.base_offset, last=delivery.next_offset - 1, delivery_count=1
        )
        try:
            held.batch = ReadBatch(self._topic, delivery)
            held.hold(held.batch, delivery.ranges or [whole], first - 1)
        except QuorumqError as error:
            error.message = f"partition {delivery.partition}, offset {first}: {error.message}"
            settler.positions.of(delivery.partition).unreadable = max(first, delivery.base_offset)
            self.put(error)
            return
        settler.positions.take(held, delivery.next_offset)
        for failed in delivery.ranges if held.left else ():
            counts = failed.delivery_count, failed.failed_attempts
            settler.positions.of(held.partition).attempts[failed.first] = counts
        if held.left:
            settler.take(held)
            if (paused := settler.positions.of(held.partition).paused) is None:
                self._put(held)
            else:
                paused.append(held)

    def offer(self, held: HeldRecords) -> None:
        """Queues a delivery that has waited while its partition was paused."""
        if not self.is_stopped:
            self._put(held)

    def forget_lost(self) -> None:
        """Removes what rewinding has replaced."""

        def is_lost(event: HeldRecords | ConsumedRecord | QuorumqError) -> bool:
            if isinstance(event, ConsumedRecord):
                return event.held.state_of(event.offset) == LOST
            return isinstance(event, HeldRecords) and not event.left

        self._waiting = deque(event for event in self._waiting if not is_lost(event))
        self.tell()

    def skip(self, skipped: messaging_pb2.RecordSkipped) -> None:
        """Reports a record that is too large. A queue keeps it for other consumers, and a stream's
        partition waits in front of it."""
        error = from_message(skipped.error)
        error.message = f"partition {skipped.partition}, offset {skipped.offset}: {error.message}"
        self.put(error)

    def put(self, error: QuorumqError) -> None:
        """To be raised when it is its turn."""
        self._put(error)

    def raise_next(self) -> None:
        """If an error is next, it is its turn."""
        if self._waiting and isinstance(self._waiting[0], QuorumqError):
            error = self._waiting.popleft()
            assert isinstance(error, QuorumqError)
            raise error

    def begin_next(self) -> bool:
        """Give out the next delivery. False = there is none, or an error is before it."""
        while self._waiting and not isinstance(event := self._waiting[0], QuorumqError):
            self._waiting.popleft()
            self._current = event if isinstance(event, HeldRecords) else event.held
            self._current.is_begun = True
            if self._current.left:  # else it was lost meanwhile
                self.records = (
                    self._read(event) if isinstance(event, HeldRecords) else iter((event,))
                )
                return True
        return False

    def _read(self, held: HeldRecords) -> Iterator[ConsumedRecord]:
        self._unread = repeat(held, held.left)
        records = held.records(self._unread)
        return records if held.has_passed is None else filter(held.admit, records)

    def give(self, record: ConsumedRecord, is_first: bool) -> None:
        """Once more."""
        if not self.is_stopped:
            self._waiting.insert(0 if is_first else len(self._waiting), record)
            self.tell()

    def drop(self, held: HeldRecords) -> None:
        """It was lost: the program does not get what is left of it."""
        if held is self._current:
            self.records, self._unread = iter(()), iter(())

    def stop(self) -> None:
        """Nothing more is given out: what the program has not got is released."""
        self.is_stopped = True
        self.release_buffered()
        self._waiting.clear()
        self.tell()

    def release_buffered(self) -> None:
        """Releases the queue records that the program has not received. Errors stay queued."""
        with suppress(IndexError):  # Other threads take records from the left meanwhile.
            while self.for_threads[-1].held.lease_id:
                record = self.for_threads.pop()
                record.held.release_unseen(record)
        for record in self.records:
            if record.held.lease_id:
                record.held.release_unseen(record)
        for event in self._waiting:
            if isinstance(event, HeldRecords) and event.lease_id:
                event.release_all()
        self._waiting = deque(event for event in self._waiting if isinstance(event, QuorumqError))

    def lose_all(self, settler: Settler) -> None:
        """The session has ended: others get what it held. Leases of the next one have lower ids
        where a partition lost its majority for good."""
        self._last.clear()
        settler.positions.revoked_all()
        settler.lose_all(settler.held)
        self.tell()

    def _put(self, event: HeldRecords | QuorumqError) -> None:
        self._waiting.append(event)
        self.tell()

    def tell(self) -> None:
        self.changed.set()
        self.changed.clear()
