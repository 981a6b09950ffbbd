"""Accepts, delays or refuses the messages that arrive at a transient queue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from node.base.filters.records import record_predicate
from node.base.records.groups import GROUP_HEADER_BYTES, group_of
from node.base.rpc.errors import RequestRefused
from node.delivery.push.source import (
    PushReceiver,
)
from node.messaging.queues.transient.backlog import (
    DelayedMessages,
    HeldMessage,
)
from node.messaging.queues.transient.budget import (
    MESSAGE_OVERHEAD_BYTES,
    QUEUE_BYTES_MAX,
)
from node.messaging.queues.transient.dispatcher import MemoryDispatcher
from node.messaging.queues.transient.host import InMemoryQueueHost
from node.messaging.queues.transient.ledger import QueueLedger
from node.messaging.queues.transient.settings import QueueSettings
from node.messaging.queues.transient.storage import MessageStorage
from node.partition.accounts.account import Cause
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record


@dataclass(slots=True)
class Reservation:
    """The room that messages of open transactions will take."""

    length: int = 0
    body_bytes: int = 0
    memory_bytes: int = 0


class QueueIntake:
    """Applies the queue's selector and limits, and passes accepted messages to the dispatcher.

    `on_due` is called whenever a delayed message becomes due.
    """

    def __init__(
        self,
        settings: QueueSettings,
        host: InMemoryQueueHost,
        storage: MessageStorage,
        ledger: QueueLedger,
        dispatcher: MemoryDispatcher,
        on_due: Callable[[], None],
    ) -> None:
        self.delayed = DelayedMessages(self._put_due)
        self._settings = settings
        self._host = host
        self._storage = storage
        self._ledger = ledger
        self._dispatcher = dispatcher
        self._on_due = on_due
        self._selects = record_predicate("", settings.config.selector)
        self._reserved = Reservation()  # the sum of all reservations
        self._loop = asyncio.get_running_loop()

    def put(self, data: bytes, *, is_committed: bool = False) -> RequestRefused | None:
        """Enqueues a serialized record, or returns why the queue refuses it.

        A committed message has had a reservation, and is accepted even if its room is gone.
        """
        record = Record.FromString(data)
        if self._selects is not None and not self._selects(record):
            self._ledger.filtered += 1
            return None
        if record.delay_ms > 0:
            return self._delay(data, record.delay_ms, is_committed)
        dispatcher = self._dispatcher
        if dispatcher.targeted is None:
            may_have_group = record.HasField("key") or GROUP_HEADER_BYTES in data  # a cheap test
            if may_have_group and self._has_group(record):
                dispatcher.begin_targeting()
        receiver = None
        if self._settings.limits.rejects_overflow and not is_committed and self._overflows(record):
            # A message that goes straight to a consumer never counts towards the length.
            receiver = None if dispatcher.ready else dispatcher.consumers.next()
            if receiver is None:
                return self._refuse_overflow(record)
        return self._enqueue(record, data, receiver, is_committed)

    def _enqueue(
        self, record: Record, data: bytes, receiver: PushReceiver | None, is_committed: bool
    ) -> RequestRefused | None:
        """Stores a message, and delivers it to `receiver` or else makes it ready."""
        dispatcher = self._dispatcher
        now = self._loop.time()
        ttl_ms = self._settings.limits.ttl_ms
        if record.ttl_ms:
            # A record cannot have a TTL of 0, so 1 stands for it.
            ttl_ms = 0 if record.ttl_ms == 1 else min(ttl_ms, record.ttl_ms)
        priority = record.priority
        if priority:
            priority = min(priority, self._settings.config.priority_max)
        sort_key = dispatcher.ready.next_sort_key(priority)
        message = HeldMessage(data, sort_key, len(record.value), now + ttl_ms / 1000)
        refused = self._storage.store(
            message, priority, has_receiver=receiver is not None, is_committed=is_committed
        )
        if refused is not None:
            self._host.counters.transient_refused_messages += 1
            return refused
        self._host.counters.transient_enqueued_messages += 1
        self._ledger.received += 1
        if receiver is not None:
            receiver.deliver(dispatcher.lease(message, data, is_auto_ack=receiver.is_auto_ack))
            return None
        if message.page is None:
            dispatcher.ready.push(message)
        else:
            dispatcher.ready.push_spilled(message, message.page)
        dispatcher.dispatch(now)
        return None

    def _has_group(self, record: Record) -> bool:
        return group_of(record, by_key=self._settings.config.message_groups) is not None

    # --- length limits ---------------------------------------------------------------------------

    def _overflows(self, record: Record) -> bool:
        """Returns whether the record exceeds the limits, with the ready and reserved messages."""
        ready = self._dispatcher.ready
        length = len(ready) + self._reserved.length + 1
        body_bytes = ready.body_bytes + self._reserved.body_bytes + len(record.value)
        return self._settings.exceeds_limits(length, body_bytes)

    def _refuse_overflow(self, record: Record) -> RequestRefused:
        self._host.counters.transient_refused_messages += 1
        if self._settings.config.overflow == pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX:
            self._host.counters.transient_dropped_messages += 1
            route = self._settings.dead_letter_route()
            if route is not None:
                self._host.dead_letter(self._settings.target, record, pb.DEATH_REASON_MAXLEN, route)
        return self._queue_full_error()

    def _queue_full_error(self) -> RequestRefused:
        text = f"queue {self._settings.target.name} has reached its maximum length"
        return RequestRefused("QUOTA", text, limit=("queue_refused_records", 1))

    # --- delayed messages, which are never spilled -----------------------------------------------

    def _delay(self, data: bytes, delay_ms: int, is_committed: bool) -> RequestRefused | None:
        size = len(data) + MESSAGE_OVERHEAD_BYTES
        if not (is_committed or self._storage.fits_in_memory(size)):
            self._host.counters.transient_refused_messages += 1
            return self._no_memory_error()
        self._storage.charge_memory(size)
        self._ledger.received += 1
        self.delayed.add(data, self._loop.time() + delay_ms / 1000, is_committed)
        return None

    def _put_due(self, data: bytes, is_committed: bool) -> None:
        """Enqueues a delayed message as if it arrived now, so the queue may still refuse it."""
        self._storage.charge_memory(-len(data) - MESSAGE_OVERHEAD_BYTES)
        record = Record.FromString(data)
        if record.ttl_ms:
            record.ttl_ms = max(1, record.ttl_ms - record.delay_ms)
        record.ClearField("due")
        self._on_due()
        refused = self.put(record.SerializeToString(), is_committed=is_committed)
        if refused is None:
            self._ledger.received -= 1  # It was also counted when it arrived.
        else:
            self._ledger.count_removed(Cause.LENGTH_LIMIT, 1)

    def _no_memory_error(self) -> RequestRefused:
        text = f"queue {self._settings.target.name} has no memory for another delayed message"
        return RequestRefused("QUOTA", text, limit=("transient_delayed_bytes", QUEUE_BYTES_MAX))

    # --- transactions ----------------------------------------------------------------------------

    def reserve(self, data: bytes, *, is_alone: bool) -> Reservation | RequestRefused:
        """Reserves room for a message of an open transaction, or returns why there is none.

        `is_alone` means that no other transaction has a reservation in this queue.
        """
        record = Record.FromString(data)
        if self._selects is not None and not self._selects(record):
            return Reservation()
        size = len(data) + MESSAGE_OVERHEAD_BYTES
        refused = self._check_reservation(record, size, is_alone)
        if refused is not None:
            self._host.counters.transient_refused_messages += 1
            return refused
        reservation = Reservation(length=1, body_bytes=len(record.value), memory_bytes=size)
        self._reserved.length += reservation.length
        self._reserved.body_bytes += reservation.body_bytes
        self._reserved.memory_bytes += reservation.memory_bytes
        return reservation

    def unreserve(self, reservation: Reservation) -> None:
        self._reserved.length -= reservation.length
        self._reserved.body_bytes -= reservation.body_bytes
        self._reserved.memory_bytes -= reservation.memory_bytes

    def _check_reservation(
        self, record: Record, size: int, is_alone: bool
    ) -> RequestRefused | None:
        if self._settings.limits.rejects_overflow and self._overflows(record):
            # As in `put`, a message that will go straight to a consumer does not count.
            is_next = is_alone and not self._dispatcher.ready
            if not (is_next and self._dispatcher.consumers.room(each_max=1, total_max=1)):
                return self._queue_full_error()
        total_bytes = self._reserved.memory_bytes + size
        if self._storage.fits_in_memory(total_bytes):
            return None
        if record.delay_ms > 0:
            return self._no_memory_error()
        return self._storage.disk_refusal(total_bytes)
