"""Passes the messages of a temporary topic to its subscribers, through the live fan-out."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from node.api.queues.consuming import SourcedMessage
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector
from node.base.rpc.errors import RequestRefused
from node.messaging.live.model import LiveMessage, LiveSubscription, Space, SpaceKind
from node.messaging.live.service import LiveFanOut
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.transient.owner import QueueOwner
from node.messaging.queues.transient.queue import ExclusiveQueue
from node.messaging.queues.transient.service import TransientQueues


@dataclass(slots=True, eq=False)
class _MailboxSubscriber:
    """Copies matching messages into a subscriber's mailbox, which drops them when it is full."""

    transient: TransientQueues
    mailbox: ExclusiveQueue
    selector: Selector | None

    def deliver_live(self, message: LiveMessage, _matches: Sequence[LiveSubscription], /) -> int:
        values = message.derived  # the record's values for selectors
        is_selected = self.selector is None or self.selector.selects(values)
        if is_selected:
            self.transient.submit(self.mailbox.target, message.data, lambda _refused: None)
        return is_selected


class TemporaryTopic:
    """Consumes an exclusive queue as a `PushReceiver`, and fans out one message at a time.

    Senders write to that queue, where messages await their transaction or delay. Each subscriber
    has a *mailbox*, an exclusive queue of its own. All subscribers belong to the connection that
    created the topic, so they are on this node.
    """

    priority = 0
    is_auto_ack = True

    wake: Callable[[], None]  # asks the queue for more messages; set by DestinationApi

    def __init__(self, queues: NamedQueues, live: LiveFanOut, storage_id: str) -> None:
        self._subscriptions: dict[ExclusiveQueue, LiveSubscription] = {}
        self._queues = queues
        self._live = live
        # In a space of its own, its costly selectors delay no other topic.
        self._space = Space(SpaceKind.TEMPORARY_TOPIC, storage_id)
        self._is_delivering = False
        self._is_waiting = False  # The fan-out outlasted `deliver`, so its end must call `wake`.

    def subscribe(self, owner: QueueOwner, selector: Selector | None) -> ExclusiveQueue:
        """Returns the subscriber's mailbox, which ends with its consumer."""
        mailbox = self._queues.open_mailbox(owner)
        subscriber = _MailboxSubscriber(self._queues.transient, mailbox, selector)
        self._subscriptions[mailbox] = LiveSubscription(self._space, "", False, subscriber)
        self._live.subscribe(self._subscriptions[mailbox])
        return mailbox

    def unsubscribe(self, mailbox: ExclusiveQueue) -> None:
        if (subscription := self._subscriptions.pop(mailbox, None)) is not None:
            self._live.unsubscribe(subscription)

    def room(self) -> int:
        return 0 if self._is_delivering else 1

    def deliver(self, message: SourcedMessage) -> None:
        record = message.record
        self._is_delivering = True
        data = record.SerializeToString()
        values = selector_lookup(record)
        self._live.deliver(LiveMessage(self._space, "", data, values), self._delivered)
        self._is_waiting = self._is_delivering

    def _delivered(self, _count: int) -> None:
        if self._is_waiting:
            asyncio.get_running_loop().call_soon(self.wake)
        self._is_delivering = False
        self._is_waiting = False

    def cancelled(self, why: RequestRefused) -> None:
        for mailbox in list(self._subscriptions):
            self.unsubscribe(mailbox)
            mailbox.close()
