"""Implements a queue in the memory of the node that serves its consumers, with overflow to disk.

A message passes through these states:

    delayed        `QueueIntake` keeps it until it is due.
    ready          `MemoryDispatcher` keeps it until a consumer has room, or drops it.
    unsettled      A consumer has it. `InMemoryQueue.settle` decides what follows.
    retrying       It was requeued, and becomes ready again after the retry delay.
    dead letter    It was rejected or dropped. `DeadLetterOutbox` keeps it until it can be routed.

In every state, `MessageStorage` accounts for its memory or disk space.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from node.base.background.timing import Cancellable
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.delivery.push.source import (
    NO_OPTIONS,
    POSTPONED_MS_MAX,
    POSTPONED_MS_MIN,
    ConsumerConflict,
    ConsumerOptions,
    Disposition,
    PushReceiver,
    ReadReceipt,
    Receipt,
    SourcedMessage,
)
from node.messaging.queues.transient.backlog import (
    HeldMessage,
)
from node.messaging.queues.transient.dead_letters import DeadLetterOutbox
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.dispatcher import MemoryDispatcher
from node.messaging.queues.transient.host import Ending, InMemoryQueueHost
from node.messaging.queues.transient.intake import QueueIntake
from node.messaging.queues.transient.ledger import QueueLedger
from node.messaging.queues.transient.settings import QueueSettings
from node.messaging.queues.transient.storage import MessageStorage
from node.messaging.queues.transient.wakeup import Wakeup
from node.partition.accounts.balance import Balance
from node.partition.queues.update import FINAL_REASONS, backoff_ms
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record


class InMemoryQueue:
    """A `MessageSource` that delivers synchronously whenever a consumer has room.

    Publishers add messages through `intake`.
    """

    def __init__(
        self, target: TransientTarget, config: pb.QueueConfig, host: InMemoryQueueHost
    ) -> None:
        settings = QueueSettings(target, config)
        wakeup = Wakeup(self._continue_work)
        ledger = QueueLedger(settings, host)
        storage = MessageStorage(target.name, host, wakeup)
        dead_letters = DeadLetterOutbox(settings, host, storage, ledger, wakeup)
        dispatcher = MemoryDispatcher(settings, host, storage, ledger, dead_letters, wakeup)
        self.intake = QueueIntake(settings, host, storage, ledger, dispatcher, on_due=self.touch)
        self.target = target
        self.is_closed = False
        self._host = host
        self._settings = settings
        self._wakeup = wakeup
        self._ledger = ledger
        self._storage = storage
        self._dead_letters = dead_letters
        self._dispatcher = dispatcher
        self._has_exclusive_consumer = False
        self._idle_timer: Cancellable | None = None
        self._retry_timers: dict[HeldMessage, asyncio.TimerHandle] = {}
        self._loop = asyncio.get_running_loop()

    @property
    def name(self) -> str:
        return self.target.name

    @property
    def key(self) -> str:
        return self.target.key

    @property
    def declared(self) -> pb.QueueConfig:
        return self._settings.declared

    @property
    def config(self) -> pb.QueueConfig:
        return self._settings.config

    @property
    def message_count(self) -> int:
        return len(self._dispatcher.ready)

    @property
    def delayed_count(self) -> int:
        return len(self.intake.delayed) + len(self._retry_timers)

    @property
    def unsettled_count(self) -> int:
        return self._ledger.unsettled

    @property
    def consumer_count(self) -> int:
        return len(self._dispatcher.consumers)

    @property
    def is_spilling(self) -> bool:
        return self._storage.has_pages

    def balance(self) -> Balance:
        dead_letters = self._dead_letters.pending_count
        wait_reason = self._dead_letters.wait_reason()
        return Balance(
            since_ms=self._ledger.since_ms,
            received=self._ledger.received,
            acknowledged=self._ledger.acknowledged,
            waiting=self.message_count + self.delayed_count,
            in_flight=self.unsettled_count + dead_letters,
            totals=self._ledger.removed or {},
            filtered=self._ledger.filtered,
            waiting_letters=dead_letters if wait_reason else 0,
            wait_reason=wait_reason,
        )

    # --- the life of the queue -------------------------------------------------------------------

    def configure(
        self,
        config: pb.QueueConfig,
        retry_delays_ms: tuple[int, int],
        *,
        keeps_expiries: bool = False,
    ) -> None:
        """Applies the settings that policies give to the queue.

        Messages do not keep their time of arrival, so a lower TTL counts from now for them,
        unless the change `keeps_expiries`.
        """
        settings = self._settings
        is_same = config == settings.config and retry_delays_ms == settings.retry_delays_ms
        if self.is_closed or is_same:
            return
        old_ttl_ms = settings.limits.ttl_ms
        old_idle_expiry_ms = settings.config.idle_expiry_ms
        settings.update(config, retry_delays_ms)
        now = self._loop.time()
        if settings.limits.ttl_ms != old_ttl_ms and not keeps_expiries:
            self._dispatcher.ready.limit_expiry(now + settings.limits.ttl_ms / 1000)
        if config.idle_expiry_ms != old_idle_expiry_ms:
            self.touch()
        self._dispatcher.dispatch(now)

    def purge(self) -> int:
        """Discards the ready messages, and returns their number."""
        return self._dispatcher.purge()

    def touch(self) -> None:
        """Restarts the time after which the queue is deleted if it has no consumer."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        idle_ms = self._settings.config.idle_expiry_ms
        if idle_ms and not self._dispatcher.consumers and not self.is_closed:
            clock = self._host.running_clock  # Nobody can use the queue while the node is paused.
            self._idle_timer = clock.call_later(idle_ms / 1000, self._close_if_idle)

    def _close_if_idle(self) -> None:
        """A delayed message keeps the queue, and restarts the idle time when it is due."""
        if not self.delayed_count:
            self.close(Ending.IDLE_EXPIRY)

    def close(self, ending: Ending | None = None) -> None:
        """Ends the queue with all its messages, and cancels its consumers. There is no `ending`
        if the queue never existed for clients, or if the caller records the event itself."""
        if self.is_closed:
            return
        if ending is not None:
            lost = self.message_count + self.delayed_count + self.unsettled_count
            self._host.report_end(self._settings, ending, lost)
        self.is_closed = True
        self._cancel_timers()
        self._dispatcher.close()
        self._ledger.unsettled = 0
        self._wakeup.run()
        self._host.queue_closed(self.target)
        for receiver in self._dispatcher.consumers:
            self._dispatcher.remove_consumer(receiver)
            receiver.cancelled(self._deleted_error())

    def _cancel_timers(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        for timer in self._retry_timers.values():
            timer.cancel()
        self._retry_timers.clear()
        self.intake.delayed.clear()

    def _continue_work(self) -> None:
        """Runs at each wakeup. A closed queue keeps its storage until its dead letters are sent."""
        self._dead_letters.send_waiting()
        if not self.is_closed:
            self._dispatcher.dispatch(self._loop.time())
        elif not self._dead_letters.has_waiting:
            self._storage.free_all()

    def _deleted_error(self) -> RequestRefused:
        return RequestRefused("SUBSCRIPTION_NOT_FOUND", f"queue {self.name} was deleted")

    # --- consuming -------------------------------------------------------------------------------

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        if self.is_closed:
            raise self._deleted_error()
        if self.consumer_count and (is_exclusive or self._has_exclusive_consumer):
            raise ConsumerConflict
        self._has_exclusive_consumer = is_exclusive
        self._dispatcher.add_consumer(receiver, options)
        self.touch()

    def detach(self, receiver: PushReceiver) -> None:
        if receiver not in self._dispatcher.consumers:
            return
        self._dispatcher.remove_consumer(receiver)
        if self.consumer_count:
            # The caller may be about to requeue messages, which a successor must receive first.
            self._wakeup.schedule()
        elif self.config.auto_delete:
            self.close(Ending.AUTO_DELETE)
        else:
            self.touch()

    def wake(self, receiver: PushReceiver) -> None:
        dispatcher = self._dispatcher
        consumers = dispatcher.targeted or dispatcher.consumers
        consumers.wake(receiver)
        if dispatcher.ready:
            dispatcher.dispatch(self._loop.time())

    def has_more_for(self, receiver: PushReceiver) -> bool:
        """Delivers what it can now, and returns whether more may follow for a receiver."""
        self.wake(receiver)
        return self._dispatcher.may_have_more_for(receiver)

    async def take(self) -> tuple[SourcedMessage | None, int]:
        self.touch()
        while not self.is_closed:
            now = self._loop.time()
            message = self._dispatcher.take_head(now)
            if message is not None or not self.message_count:
                self._dispatcher.dispatch(now)
                return message, self.message_count
            await self._wakeup.wait()
        raise self._deleted_error()

    async def browse(self) -> AsyncIterator[SourcedMessage]:
        """Yields the messages that are ready now, and leaves them in the queue. Their receipts are
        their sort keys. It may skip those that are consumed meanwhile."""
        for span in self._dispatcher.ready.spans():
            for step in range(span.length):
                await pause_if_due()
                data: bytes | None = span.data
                if span.page is not None:
                    data = await self._storage.fetch(span.page, span.first_index + step)
                if data is None:
                    break
                receipt = ReadReceipt(0, abs(span.sort_key + step))
                yield SourcedMessage(Record.FromString(data), span.deliveries + 1, receipt)

    async def count_ready(self) -> int:
        return self.message_count

    def has_ready(self) -> bool:
        return bool(self._dispatcher.ready)

    def partition_and_offset(self, receipt: Receipt) -> tuple[int, int]:
        assert isinstance(receipt, HeldMessage)
        return 0, abs(receipt.sort_key)

    # --- settling --------------------------------------------------------------------------------

    def settle(
        self,
        receipts: Sequence[Receipt],
        disposition: Disposition,
        *,
        reason: str = "",
        headers: bytes = b"",
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        """Applies the settlements at once, and therefore never calls `on_lost`."""
        if self.is_closed:
            return
        dispatcher = self._dispatcher
        for message in receipts:
            assert isinstance(message, HeldMessage)
            if not message.is_unsettled:
                continue
            message.is_unsettled = False
            self._ledger.unsettled -= 1
            if dispatcher.targeted is not None:
                dispatcher.targeted.settled(message)
            if disposition is Disposition.ACKNOWLEDGE:
                self._ledger.acknowledged += 1
                self._storage.free(message)
            elif disposition is Disposition.REJECT:
                self._reject(message, reason, headers)
            elif disposition is Disposition.RETURN:
                message.deliveries -= 1
                dispatcher.ready.push(message)
            else:
                self._requeue(message)
        is_ready_again = disposition in (Disposition.REQUEUE, Disposition.RETURN)
        # Any settlement can unblock a message group or a takeover.
        if is_ready_again or dispatcher.targeted is not None:
            dispatcher.dispatch(self._loop.time())

    def _reject(self, message: HeldMessage, reason: str, headers: bytes) -> None:
        if reason in FINAL_REASONS:  # The caller has already discarded or dead-lettered it.
            cause, is_dead_letter = FINAL_REASONS[reason]
            self._ledger.count_removed(cause, 1, is_dead_letter=is_dead_letter)
            self._storage.free(message)
        else:
            self._dead_letters.add(message, pb.DEATH_REASON_REJECTED, headers, reason)

    def _requeue(self, message: HeldMessage) -> None:
        config = self._settings.config
        first_delay_ms, longest_delay_ms = self._settings.retry_delays_ms
        if message.is_postponed and not first_delay_ms:
            first_delay_ms, longest_delay_ms = POSTPONED_MS_MIN // 2, POSTPONED_MS_MAX
        message.is_postponed = False
        if config.HasField("delivery_limit") and message.deliveries > config.delivery_limit:
            self._dead_letters.add(message, pb.DEATH_REASON_DELIVERY_LIMIT)
        elif first_delay_ms:
            delay_ms = backoff_ms(message.deliveries - 1, first_delay_ms, longest_delay_ms)
            timer = self._loop.call_later(delay_ms / 1000, self._end_retry_delay, message)
            self._retry_timers[message] = timer
        else:
            self._dispatcher.ready.push(message)

    def _end_retry_delay(self, message: HeldMessage) -> None:
        del self._retry_timers[message]
        self.touch()
        self._dispatcher.ready.push(message)
        self._dispatcher.dispatch(self._loop.time())

    def enlist(
        self, receipts: Sequence[Receipt], disposition: Disposition
    ) -> AbstractContextManager[None]:
        """Takes no part in the transaction, whose caller settles these after the commit."""
        return nullcontext()

    async def reread(self, receipt: Receipt) -> bytes | None:
        """Returns the serialized record of an unsettled message, or None if it is lost."""
        assert isinstance(receipt, HeldMessage)
        if receipt.page is None:
            return receipt.data
        return await self._storage.fetch(receipt.page, receipt.index)

    async def quiesce(self) -> None:
        """Has nothing to do, because nothing is leased ahead."""

    async def flush(self) -> None:
        if self.is_closed and not self.target.is_mailbox:
            await self._host.await_removals()
