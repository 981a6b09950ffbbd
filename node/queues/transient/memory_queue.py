"""Implements a queue in the memory of the node that serves its consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import inf
from typing import Protocol

from node.consume.push.rotation import ReceiverRotation
from node.consume.push.source import ConsumerConflict, Disposition, PushReceiver, SourcedMessage
from node.observability.counters import NodeCounters
from node.queues.transient.backlog import HeldMessage, ReadyMessages
from node.queues.transient.budget import MESSAGE_OVERHEAD_BYTES, TransientBudget
from node.queues.transient.directory import TransientTarget
from node.rpc.errors import RequestRefused
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record

_REJECTING = (pb.QUEUE_OVERFLOW_REJECT_PUBLISH, pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX)
# More are dropped in the next turn of the loop.
_EXPIRED_PER_TURN = 2_000


class InMemoryQueueHost(Protocol):
    """Describes what a queue needs from its node."""

    budget: TransientBudget
    counters: NodeCounters

    def dead_letter(self, queue: InMemoryQueue, record: Record, reason: pb.DeathReason) -> None:
        """Takes a message for the queue's dead-letter exchange, and calls no queue meanwhile."""

    def queue_closed(self, queue: InMemoryQueue) -> None:
        """Learns that a queue has ended."""

    async def await_removals(self) -> None:
        """Waits briefly until no node routes to the queues that have ended."""


class InMemoryQueue:
    """Implements `MessageSource`, and delivers synchronously whenever a consumer has room.

    Messages expire only at the head of the queue, so the counts include expired ones behind it.
    """

    def __init__(
        self, target: TransientTarget, config: pb.QueueConfig, host: InMemoryQueueHost
    ) -> None:
        self.target = target
        self.name = target.name
        self.key = target.key
        self.config = config
        self.is_closed = False
        self.used_bytes = 0
        self.unsettled_count = 0
        self._host = host
        self._loop = asyncio.get_running_loop()
        self._ready = ReadyMessages()
        self._consumers = ReceiverRotation(is_single_active=config.single_active_consumer)
        self._has_exclusive_consumer = False
        self._ttl_ms = config.message_ttl_ms if config.HasField("message_ttl_ms") else inf
        self._length_max = config.length_max if config.HasField("length_max") else inf
        self._bytes_max = config.length_bytes_max if config.HasField("length_bytes_max") else inf
        self._rejects_overflow = config.overflow in _REJECTING
        self._expiry: asyncio.TimerHandle | None = None
        self._expiry_at = inf
        self._idle: asyncio.TimerHandle | None = None

    @property
    def address(self) -> str:
        """Returns the name under which publishers reach the queue."""
        return self.name

    @property
    def message_count(self) -> int:
        return len(self._ready)

    @property
    def consumer_count(self) -> int:
        return len(self._consumers)

    def put(self, data: bytes) -> RequestRefused | None:
        """Enqueues a serialized record, or returns why the queue refuses it."""
        now, record = self._loop.time(), Record.FromString(data)
        # A record cannot have a TTL of 0, so 1 stands for it.
        ttl_ms = 0 if record.ttl_ms == 1 else min(self._ttl_ms, record.ttl_ms or inf)
        message = HeldMessage(
            data,
            self._ready.next_place(min(record.priority, self.config.priority_max)),
            0 if self._bytes_max == inf else len(record.value),
            now + ttl_ms / 1000,
        )
        size = len(data) + MESSAGE_OVERHEAD_BYTES
        if (refused := self._host.budget.take(size, self.used_bytes)) is not None:
            self._host.counters.transient_refused_messages += 1
            return refused
        self.used_bytes += size
        if self._rejects_overflow and self._is_over(1, message.body_bytes):
            # A message that goes straight to a consumer never counts towards the length.
            if self._ready or (receiver := self._consumers.next()) is None:
                return self._refuse_overflow(message)
            receiver.deliver(self._lease(message, is_auto_ack=receiver.is_auto_ack))
        else:
            self._ready.push(message)
            self._advance(now)
        self._host.counters.transient_enqueued_messages += 1
        return None

    def purge(self) -> int:
        """Discards the ready messages, and returns their number."""
        messages = self._ready.clear()
        for message in messages:
            self._forget(message)
        return len(messages)

    def touch(self) -> None:
        """Restarts the time after which the queue is deleted if it has no consumer."""
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None
        if self.config.idle_expiry_ms and not self._consumers and not self.is_closed:
            self._idle = self._loop.call_later(self.config.idle_expiry_ms / 1000, self.close)

    def close(self) -> None:
        """Ends the queue with all its messages, and cancels its consumers."""
        if self.is_closed:
            return
        self.is_closed = True
        for timer in (self._idle, self._expiry):
            if timer is not None:
                timer.cancel()
        self._ready.clear()
        self._host.budget.release(self.used_bytes)
        self.used_bytes = self.unsettled_count = 0
        self._host.queue_closed(self)
        for receiver in self._consumers:
            self._consumers.remove(receiver)
            receiver.cancelled(self._deleted())

    async def attach(self, receiver: PushReceiver, *, is_exclusive: bool) -> None:
        if self.is_closed:
            raise self._deleted()
        if self._consumers and (is_exclusive or self._has_exclusive_consumer):
            raise ConsumerConflict
        self._has_exclusive_consumer = is_exclusive
        self._consumers.add(receiver)
        self.touch()

    def detach(self, receiver: PushReceiver) -> None:
        if receiver not in self._consumers:
            return
        self._consumers.remove(receiver)
        if self._consumers:
            self._advance(self._loop.time())
        elif self.config.auto_delete:
            self.close()
        else:
            self.touch()

    def wake(self, receiver: PushReceiver) -> None:
        self._consumers.wake(receiver)
        if self._ready:
            self._advance(self._loop.time())

    async def take(self) -> tuple[SourcedMessage | None, int]:
        if self.is_closed:
            raise self._deleted()
        self.touch()
        now = self._loop.time()
        while (head := self._ready.head()) is not None and head.expires_at <= now:
            self._drop(self._ready.pop(), pb.DEATH_REASON_EXPIRED)
        if head is None:
            return None, 0
        message = self._lease(self._ready.pop(), is_auto_ack=False)
        self._advance(now)
        return message, len(self._ready)

    def settle(self, receipts: Sequence[HeldMessage], disposition: Disposition) -> None:
        if self.is_closed:
            return
        config = self.config
        for message in receipts:
            if not message.is_unsettled:
                continue
            message.is_unsettled = False
            self.unsettled_count -= 1
            if disposition is Disposition.ACKNOWLEDGE:
                self._forget(message)
            elif disposition is Disposition.REJECT:
                self._drop(message, pb.DEATH_REASON_REJECTED)
            elif config.HasField("delivery_limit") and message.deliveries > config.delivery_limit:
                self._drop(message, pb.DEATH_REASON_DELIVERY_LIMIT)
            else:
                self._ready.push(message)
        if disposition is Disposition.REQUEUE:
            self._advance(self._loop.time())

    async def flush(self) -> None:
        if self.is_closed and not self.target.is_mailbox:
            await self._host.await_removals()

    def _advance(self, now: float) -> None:
        """Delivers or drops messages from the head, until the head has to wait."""
        ready, expired = self._ready, 0
        while (head := ready.head()) is not None:
            # A message with a TTL of 0 expires at `now`, and still goes to a waiting consumer.
            if head.expires_at >= now and (receiver := self._consumers.next()) is not None:
                receiver.deliver(self._lease(ready.pop(), is_auto_ack=receiver.is_auto_ack))
            elif head.expires_at <= now and expired < _EXPIRED_PER_TURN:
                expired += 1
                self._drop(ready.pop(), pb.DEATH_REASON_EXPIRED)
            elif not self._rejects_overflow and self._is_over(0, 0):
                self._drop(ready.pop(), pb.DEATH_REASON_MAXLEN)
            else:
                if head.expires_at < self._expiry_at:
                    self._schedule_expiry(head.expires_at)
                return

    def _schedule_expiry(self, at: float) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry, self._expiry_at = self._loop.call_at(at, self._expire), at

    def _expire(self) -> None:
        # A timer may run slightly before its time.
        now = max(self._loop.time(), self._expiry_at)
        self._expiry, self._expiry_at = None, inf
        self._advance(now)

    def _is_over(self, count: int, body_bytes: int) -> bool:
        return (
            len(self._ready) + count > self._length_max
            or self._ready.body_bytes + body_bytes > self._bytes_max
        )

    def _refuse_overflow(self, message: HeldMessage) -> RequestRefused:
        self._host.counters.transient_refused_messages += 1
        if self.config.overflow == pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX:
            self._drop(message, pb.DEATH_REASON_MAXLEN)
        else:
            self._forget(message)
        text = f"queue {self.name} has reached its maximum length"
        return RequestRefused("QUOTA", text, limit=("queue_refused_records", 1))

    def _lease(self, message: HeldMessage, *, is_auto_ack: bool) -> SourcedMessage:
        self._host.counters.transient_delivered_messages += 1
        message.deliveries += 1
        record = Record.FromString(message.data)
        if is_auto_ack:
            self._forget(message)
        else:
            message.is_unsettled = True
            self.unsettled_count += 1
        return SourcedMessage(record, message.deliveries, message)

    def _drop(self, message: HeldMessage, reason: pb.DeathReason) -> None:
        self._host.counters.transient_dropped_messages += 1
        self._forget(message)
        if self.config.HasField("dead_letter_exchange"):
            self._host.dead_letter(self, Record.FromString(message.data), reason)

    def _forget(self, message: HeldMessage) -> None:
        size = len(message.data) + MESSAGE_OVERHEAD_BYTES
        self.used_bytes -= size
        self._host.budget.release(size)

    def _deleted(self) -> RequestRefused:
        return RequestRefused("SUBSCRIPTION_NOT_FOUND", f"queue {self.name} was deleted")
