"""Delivers the ready messages of a transient queue, and drops those that expire or overflow.

Consumers take turns in a `ReceiverRotation`, until a selector, a message group or a takeover
requires `TargetedConsumers`. Messages expire only at the head of the queue, so its counts include
expired messages behind the head.

A message may be *spilled* to a page on disk. Dispatching stops while the head's page is being
loaded or the outbox of dead letters is full, and the queue's `Wakeup` resumes it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from math import inf

from node.delivery.push.rotation import ReceiverRotation
from node.delivery.push.source import (
    NO_OPTIONS,
    ConsumerOptions,
    PushReceiver,
    SourcedMessage,
)
from node.messaging.queues.transient.backlog import (
    HeldMessage,
    ReadyEntry,
    ReadyMessages,
    SpilledRange,
)
from node.messaging.queues.transient.dead_letters import DeadLetterOutbox
from node.messaging.queues.transient.host import InMemoryQueueHost
from node.messaging.queues.transient.ledger import QueueLedger
from node.messaging.queues.transient.settings import QueueSettings
from node.messaging.queues.transient.storage import MessageStorage
from node.messaging.queues.transient.targeted import TargetedConsumers
from node.messaging.queues.transient.wakeup import DROPS_PER_TURN, Wakeup
from node.partition.accounts.account import Cause
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record


class MemoryDispatcher:
    """Matches the `ready` messages with the `consumers`. Times are those of the event loop."""

    def __init__(
        self,
        settings: QueueSettings,
        host: InMemoryQueueHost,
        storage: MessageStorage,
        ledger: QueueLedger,
        dead_letters: DeadLetterOutbox,
        wakeup: Wakeup,
    ) -> None:
        self.ready = ReadyMessages()
        self.consumers = ReceiverRotation(is_single_active=settings.config.single_active_consumer)
        # Once this is set, it serves all consumers, and `consumers` only lists them.
        self.targeted: TargetedConsumers | None = None
        self._settings = settings
        self._host = host
        self._storage = storage
        self._ledger = ledger
        self._dead_letters = dead_letters
        self._wakeup = wakeup
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._expiry_timer_at = inf

    def purge(self) -> int:
        count = len(self.ready)
        self._ledger.count_removed(Cause.PURGE, count)
        for entry in self.ready.clear():
            self._storage.free(entry)
        if self.targeted is not None:
            self.targeted.restart()
        return count

    def close(self) -> None:
        """Discards the ready messages. The caller frees their storage and cancels the consumers."""
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self.ready.clear()
        self.ready.on_push = None
        self.targeted = None

    # --- consumers -------------------------------------------------------------------------------

    def add_consumer(self, receiver: PushReceiver, options: ConsumerOptions) -> None:
        if self.targeted is None and (options.selector or options.takes_over):
            self.begin_targeting()
        if self.targeted is not None:
            self.targeted.add(receiver, options)
        self.consumers.add(receiver)

    def remove_consumer(self, receiver: PushReceiver) -> None:
        self.consumers.remove(receiver)
        if self.targeted is not None:
            self.targeted.remove(receiver)

    def begin_targeting(self) -> None:
        """Moves the consumers from the rotation to `targeted`, for the rest of the queue's life."""
        self.targeted = TargetedConsumers(
            self.ready,
            self._storage.load,
            self._host.budget.work,
            groups_by_key=self._settings.config.message_groups,
            is_single_active=self._settings.config.single_active_consumer,
        )
        awake = self.consumers.put_to_sleep()
        for receiver in self.consumers:
            self.targeted.add(receiver, NO_OPTIONS)
            if receiver in awake:
                self.targeted.wake(receiver)

    def may_have_more_for(self, receiver: PushReceiver) -> bool:
        """Returns whether a message that `dispatch` has left may still go to this consumer."""
        if not self.ready or self.consumers.is_standby(receiver):
            return False
        if self.targeted is None or self._dead_letters.is_full:
            return True
        return self.targeted.is_out_of_time or self._storage.has_pages

    # --- delivering ------------------------------------------------------------------------------

    def dispatch(self, now: float) -> None:
        """Delivers or drops messages from the head, until the head has to wait."""
        if self.targeted is not None:
            # The rotation then has no receiver awake, so the loop below only drops messages.
            self._host.budget.work.measure(partial(self._dispatch_targeted, self.targeted, now))
        dropped = 0
        while (head := self._available_head()) is not None:
            # A message with a TTL of 0 expires at `now`, and still goes to a waiting consumer.
            receiver = self.consumers.next() if head.expires_at >= now else None
            if receiver is not None:
                data = head.data or self._storage.read(head)
                if data is None:
                    return
                self.ready.pop()
                receiver.deliver(self.lease(head, data, is_auto_ack=receiver.is_auto_ack))
                self._host.load.delivered(self, 1, has_backlog=bool(self.ready))
                continue
            if head.expires_at <= now:
                reason = pb.DEATH_REASON_EXPIRED
            elif self._must_drop_overflow():
                reason = pb.DEATH_REASON_MAXLEN
            else:
                if head.expires_at < self._expiry_timer_at:
                    self._schedule_expiry(head.expires_at)
                return
            if dropped == DROPS_PER_TURN:
                self._wakeup.schedule()
                return
            dropped += 1
            self.ready.pop()
            self._dead_letters.add(head, reason)

    def take_head(self, now: float) -> SourcedMessage | None:
        """Leases the first unexpired message. None means an empty queue or a pending wakeup."""
        for _ in range(DROPS_PER_TURN):
            head = self._available_head()
            if head is None:
                return None
            if head.expires_at > now:
                data = self._storage.read(head)
                if data is None:
                    return None
                self.ready.pop()
                return self.lease(head, data, is_auto_ack=False)
            self.ready.pop()
            self._dead_letters.add(head, pb.DEATH_REASON_EXPIRED)
        self._wakeup.schedule()
        return None

    def lease(self, message: HeldMessage, data: bytes, *, is_auto_ack: bool) -> SourcedMessage:
        """Counts a delivery, and returns what the consumer receives."""
        self._host.counters.transient_delivered_messages += 1
        message.deliveries += 1
        if is_auto_ack:
            self._ledger.acknowledged += 1
            self._storage.free(message)
        else:
            message.is_unsettled = True
            self._ledger.unsettled += 1
        return SourcedMessage(Record.FromString(data), message.deliveries, message)

    def _dispatch_targeted(self, targeted: TargetedConsumers, now: float) -> None:
        while not self._dead_letters.is_full and (found := targeted.next()):
            receiver, message, record = found
            data = message.content()
            assert data is not None
            self.ready.remove(message)
            if message.expires_at < now:
                self._dead_letters.add(message, pb.DEATH_REASON_EXPIRED)
            else:
                targeted.delivered(receiver, message, record)
                receiver.deliver(self.lease(message, data, is_auto_ack=receiver.is_auto_ack))
        if targeted.is_out_of_time:
            self._host.budget.work.defer(self._wakeup.run)

    def _available_head(self) -> HeldMessage | None:
        """Returns the first ready message. None means an empty queue or a pending wakeup."""
        if self._dead_letters.is_full:
            return None
        while (head := self.ready.head()) is not None:
            if head.page is not None and head.page.is_lost:
                self._drop_unreadable(head)
            elif isinstance(head, SpilledRange):
                self._storage.load(head.page)
                return None
            else:
                return head
        return None

    # --- dropping --------------------------------------------------------------------------------

    def _drop_unreadable(self, head: ReadyEntry) -> None:
        self.ready.pop()
        self._ledger.count_unreadable(head.count if isinstance(head, SpilledRange) else 1)
        self._storage.free(head)

    def _must_drop_overflow(self) -> bool:
        if not self._settings.limits.drops_overflow:
            return False
        return self._settings.exceeds_limits(len(self.ready), self.ready.body_bytes)

    def _schedule_expiry(self, at: float) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_timer = asyncio.get_running_loop().call_at(at, self._expire_head)
        self._expiry_timer_at = at

    def _expire_head(self) -> None:
        # A timer may run slightly before its time.
        now = max(asyncio.get_running_loop().time(), self._expiry_timer_at)
        self._expiry_timer = None
        self._expiry_timer_at = inf
        self.dispatch(now)
