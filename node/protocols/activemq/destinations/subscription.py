"""Represents one consumer of a connection, and the messages that it has yet to acknowledge.

A subscription merges one `Feed` for each queue or topic that it reads, and gives each delivery a
rising *tag*, by which the client settles it.

Unacknowledged deliveries are kept in a *ledger*. *Room* is the number of further messages that the
prefetch limit and the receiver allow. In a *pull*, a client without prefetch asks for one message.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import takewhile

from node.api.admin.connections.calls import ConsumerState
from node.api.queues.ack_timeouts import AckWatch
from node.api.queues.consuming import DISCARDED_EXPIRED, Disposition, SharedPrefetch
from node.api.queues.ledger import DeliveryLedger, Settlement, Tagged
from node.base.background.timing import wait_at_most
from node.base.filters.jms_fields import EXPIRED_CAUSE
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.protocols.activemq.destinations.errors import DestinationError, Problem, error_of
from node.protocols.activemq.destinations.feeds import Delivered, Feed, Receiver, SubscribeOptions
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.settling import Settlements, rejections
from node.protocols.activemq.destinations.transactions import Held, OpenTransactions, Transaction
from quorumq.v1.connections_pb2 import CONSUMER_KIND_PUSH

UNACKNOWLEDGED_MAX = 100_000
# `drain` gives up after this many consecutive waits of this length without a delivery.
_DRAIN_S = 0.25
_DRAIN_ATTEMPTS = 8
_FIRST_DELIVERY_S = 1.0
_DELETED = ("TOPIC_NOT_FOUND", "TOPIC_REPLACED", "SUBSCRIPTION_NOT_FOUND")


class _SubscriptionPhase(Enum):
    """A subscription only moves down this list, and may skip phases."""

    NEW = auto()  # Its feeds are attached, but it has no room until the first `wake`.
    RUNNING = auto()
    FAILED = auto()  # It has no feeds, but its deliveries can still be settled.
    CLOSED = auto()  # Its deliveries have returned to their queues.


_NEW, _RUNNING, _FAILED, _CLOSED = _SubscriptionPhase


@dataclass(eq=False, repr=False)
class Subscription:
    """Delivers to a `Receiver` from the first `wake` until `close`, and implements `FeedSink`.

    Settlements run in the background, and `Client.flush` waits for them. With `cumulative`, they
    include all earlier messages. They return the number of messages, which is 0 for an unknown tag.
    """

    options: SubscribeOptions
    receiver: Receiver
    parts: ClientParts
    settlements: Settlements
    transactions: OpenTransactions
    tags: Iterator[int]

    def __post_init__(self) -> None:
        self.prefetch = self.options.prefetch  # Call `wake` after changing it.
        self.feeds: dict[str, Feed] = {}  # by storage id
        self.on_stop: list[Callable[[], object]] = []  # run when it fails or closes
        self.on_close: list[Callable[[], object]] = []
        self._ledger: DeliveryLedger[Delivered] = DeliveryLedger()
        self._ack_watch = AckWatch(self._ledger, self._timed_out)
        self._phase = _NEW
        self._is_wake_due = False
        self._wakes = 0  # rotates the order in which the feeds are woken
        self._shared_prefetch: SharedPrefetch | None = None  # set with the second feed
        # Each event is created only when its method has to wait.
        self._start_event: asyncio.Event | None = None  # for `started`
        self._delivery_event: asyncio.Event | None = None  # for `drain`
        self._first_delivery_event: asyncio.Event | None = None  # for `start_and_await_delivery`

    @property
    def unacknowledged(self) -> int:
        """Counts the messages that are neither settled nor acknowledged in a transaction."""
        return len(self._ledger.outstanding)

    @property
    def is_stopped(self) -> bool:
        return self._phase in (_FAILED, _CLOSED)

    def wake(self) -> None:
        """Starts a new subscription, and tells the feeds that there may be room."""
        if self._phase is _NEW:
            self._phase = _RUNNING
        if self._start_event is not None:
            self._start_event.set()
        if len(self.feeds) == 1:
            next(iter(self.feeds.values())).wake()
        elif not self._is_wake_due:
            self._is_wake_due = True
            asyncio.get_running_loop().call_soon(self._wake_all)

    def resume(self) -> None:
        """Like `wake`, but does not start a new subscription."""
        if self._phase is _RUNNING:
            self.wake()

    def holds(self, tag: int) -> bool:
        return tag in self._ledger.outstanding

    def tag_of(self, message_id: str) -> int | None:
        """Finds an unacknowledged message, beginning with the oldest."""
        outstanding = self._ledger.outstanding.items()
        return next((tag for tag, held in outstanding if held.message_id == message_id), None)

    def settle(
        self,
        tag: int,
        disposition: Disposition = Disposition.ACKNOWLEDGE,
        *,
        cumulative: bool = False,
        first: int = 0,
        transaction: Hashable | None = None,
        cause: str = "",
    ) -> int:
        """Leaves out the tags below `first`. Rejected messages move to ActiveMQ.DLQ."""
        within = None if transaction is None else self.transactions.get(transaction)
        return self._settle(self._ledger.take(tag, cumulative, first), disposition, within, cause)

    def settle_each(
        self, tags: list[int], disposition: Disposition, transaction: Hashable | None, cause: str
    ) -> int:
        within = None if transaction is None else self.transactions.get(transaction)
        outstanding = self._ledger.outstanding
        taken = [(tag, outstanding.pop(tag)) for tag in tags if tag in outstanding]
        return self._settle(taken, disposition, within, cause)

    def _settle(
        self,
        taken: Tagged[Delivered],
        disposition: Disposition,
        within: Transaction | None,
        cause: str,
    ) -> int:
        if not taken:
            return 0
        if disposition is Disposition.REJECT:
            settlements = rejections(taken, cause)
        else:
            settlements = [Settlement(taken, disposition, "")]
        if within is None:
            for settlement in settlements:
                self.settlements.settle(*settlement)
        else:
            # The key is the function that takes the settlements back after a rollback.
            within.settlements.setdefault(self._restore, []).extend(settlements)
        self.resume()
        return len(taken)

    def expire(self, tag: int, *, cumulative: bool = False, first: int = 0) -> int:
        """Treats messages that have expired in the client like those that expire in their queue."""
        taken = self._ledger.take(tag, cumulative, first)
        for expired_tag, delivered in taken:
            cause = EXPIRED_CAUSE if delivered.feed.keeps_rejected() else DISCARDED_EXPIRED
            self.settlements.settle([(expired_tag, delivered)], Disposition.REJECT, cause)
        self.resume()
        return len(taken)

    async def drain(self, *, is_thorough: bool = False) -> None:
        """Serves a pull: returns when the receiver has no room or no message is ready for it.

        With `is_thorough`, it waits for elections, and for messages that were just requeued.
        """
        self._delivery_event = delivery = self._delivery_event or asyncio.Event()
        empty_waits = 0
        while empty_waits < _DRAIN_ATTEMPTS:
            delivery.clear()
            if self.room() <= 0 or not await self._may_have_more(is_thorough):
                return
            if self.room() <= 0:  # Messages may have arrived while the queues were asked.
                return
            await wait_at_most(_DRAIN_S, delivery.wait())
            empty_waits = 0 if delivery.is_set() else empty_waits + 1

    async def start_and_await_delivery(self) -> None:
        """Wakes a new subscription, and returns once it has delivered a message or its queues have
        none for it. A topic without a queue has nothing that was sent earlier."""
        self.wake()
        if self.room() <= 0 or not any(feed.may_have_more for feed in self.feeds.values()):
            return
        self._first_delivery_event = first = asyncio.Event()
        if (draining := self.parts.start(self.drain(), "first delivery")) is not None:
            draining.add_done_callback(lambda _: first.set())
            try:
                await wait_at_most(_FIRST_DELIVERY_S, first.wait())
            finally:
                self._first_delivery_event = None
                draining.cancel()

    async def withdraw(self) -> None:
        """Waits, after a pull that got nothing, until the queues know that the pull has ended.

        Otherwise they would set their next message aside for this receiver.
        """
        with suppress(RequestRefused):  # The next leader learns the window anyway.
            for feed in list(self.feeds.values()):
                if feed.origin.subscription:
                    await feed.source.quiesce()

    def close(self, *, last_seen_tag: int | None = None) -> None:
        """Stops deliveries, and returns the unacknowledged messages to their queues.

        Those above `last_seen_tag` do not count as delivered. Messages that an open transaction
        has acknowledged stay with it.
        """
        self._stop(_CLOSED)
        self.parts.api.ack_timeouts.remove(self._ack_watch)
        while self.on_close:
            self.on_close.pop()()
        taken = self._ledger.take_all()  # in the order of the tags
        seen = taken
        if last_seen_tag is not None:
            seen = list(takewhile(lambda tagged: tagged[0] <= last_seen_tag, taken))
        unseen = taken[len(seen) :]
        self.settlements.settle(seen, Disposition.REQUEUE)
        self.settlements.settle(unseen, Disposition.RETURN)

    def states(self) -> Iterator[ConsumerState]:
        """Describes the consumer to operators, once for each of its queues and topics."""
        options = self.options
        for feed in self.feeds.values():
            yield ConsumerState(
                CONSUMER_KIND_PUSH,
                name=options.name,
                namespace=self.parts.namespace,
                queue=feed.origin.queue,
                topic=feed.origin.topic,
                subscription=feed.origin.subscription,
                prefetch=self.prefetch,
                held_messages=None if options.is_auto_ack else feed.held,
                is_exclusive=options.is_exclusive,
                selector=options.selector,
                priority=max(0, min(options.priority, 255)),
            )

    # --- feeds -----------------------------------------------------------------------------------

    def add_feed(self, key: str, feed: Feed) -> None:
        if self.is_stopped:
            feed.stop()
            return
        self.feeds[key] = feed
        if not self.options.is_auto_ack:
            self.parts.api.ack_timeouts.add(self._ack_watch, feed)
            if len(self.feeds) > 1 and self._shared_prefetch is None:
                self._shared_prefetch = SharedPrefetch(self.feeds.values)
        if self._phase is _RUNNING:
            feed.wake()

    def room(self, feed: Feed | None = None) -> int:
        """Returns the room for the messages of one feed, or by default of any."""
        if self._phase is not _RUNNING:
            return 0
        limit = UNACKNOWLEDGED_MAX
        if self.prefetch is not None and not self.options.is_auto_ack:
            limit = min(limit, self.prefetch)
        room = limit - len(self._ledger.outstanding)
        wanted = self.receiver.room()
        if wanted < room:  # This runs for each message, and min() takes longer.
            room = wanted
        if self._shared_prefetch is not None and feed is not None:
            return self._shared_prefetch.room_for(feed, room)
        return room if room > 0 else 0

    def accept(self, message: Message, delivered: Delivered, redeliveries: int) -> None:
        tag = next(self.tags)
        if not self.options.is_auto_ack:
            self._ledger.outstanding[tag] = delivered
        if self._shared_prefetch is not None:
            self._shared_prefetch.count_delivery(delivered.feed)
        if self._delivery_event is not None:
            self._delivery_event.set()
        if self._first_delivery_event is not None:
            self._first_delivery_event.set()
        self.receiver.deliver(message, tag, redeliveries)

    def feed_ended(self, feed: Feed, why: RequestRefused) -> None:
        """Drops the feed, and fails unless an optional feed was merely deleted or denied."""
        for key in [key for key, other in self.feeds.items() if other is feed]:
            del self.feeds[key]
        if feed.origin.is_required or why.reason not in (*_DELETED, "PERMISSION_DENIED"):
            self.fail(error_of(why))

    async def started(self) -> None:
        if self._phase is not _RUNNING:
            self._start_event = asyncio.Event()
            await self._start_event.wait()

    def fail(self, error: DestinationError) -> None:
        """Stops deliveries. The earlier ones can still be settled."""
        if not self.is_stopped:
            self._stop(_FAILED)
            self.receiver.ended(error)

    # --- internals -------------------------------------------------------------------------------

    def _stop(self, phase: _SubscriptionPhase) -> None:
        self._phase = phase
        feeds, self.feeds = self.feeds, {}
        for feed in feeds.values():
            feed.stop()
            self.settlements.touch(feed.source)
        while self.on_stop:
            self.on_stop.pop()()

    def _timed_out(self, feed: Feed, timeout_ms: int) -> None:
        """Returns the messages at once, since a client that is stuck may not close the consumer."""
        text = f"a message of {feed.origin.destination} was not acknowledged within {timeout_ms} ms"
        self.fail(DestinationError(Problem.UNAVAILABLE, text))
        self.settlements.settle(self._ledger.take_all(), Disposition.REQUEUE)

    def _wake_all(self) -> None:
        self._is_wake_due = False
        self._wakes += 1
        feeds = deque(self.feeds.values())
        feeds.rotate(self._wakes)  # Otherwise the first would take all the room.
        for feed in feeds:
            feed.wake()

    async def _may_have_more(self, is_thorough: bool) -> bool:
        """Returns whether any feed may have a message ready. A feed without a leader has none."""

        async def ask(feed: Feed) -> bool:
            return bool(await (feed.may_have_more or feed.source.count_ready)())

        async def ask_after_settlements(feed: Feed, _context: object) -> bool:
            await feed.source.flush()
            return await ask(feed)

        async def ask_thoroughly(feed: Feed) -> bool:
            return await self.parts.retrying(partial(ask_after_settlements, feed))

        feeds = list(self.feeds.values())
        answers = await ask_all(feeds, ask_thoroughly if is_thorough else ask)
        return True in answers  # `any` would count a refusal as true.

    def _restore(self, held: Held) -> None:
        """Makes the messages of a rolled-back transaction unacknowledged again."""
        self._ledger.restore(held)
        if self._phase is _CLOSED:
            self.settlements.settle(self._ledger.take_all(), Disposition.REQUEUE)
