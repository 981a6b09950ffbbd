"""Copies the messages of a temporary topic to its subscribers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

from node.api.queues.consuming import SourcedMessage
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import PacedWork
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.transient.owner import QueueOwner
from node.messaging.queues.transient.queue import ExclusiveQueue
from quorumq.v1.records_pb2 import Record

_STEP_US, _COPY_US, _COPIED_BYTES_PER_US = 100, 30, 500


class TemporaryTopic:
    """Implements `PushReceiver`. It copies what reaches the topic's queue to the mailbox of each
    subscriber. They all belong to the topic's connection, and are therefore on this node."""

    priority = 0
    is_auto_ack = True

    wake: Callable[[], None]  # of its consumption

    def __init__(self, queues: NamedQueues, work: PacedWork) -> None:
        self._subscribers: dict[ExclusiveQueue, Selector | None] = {}
        self._queues, self._work = queues, work
        self._is_copying = False

    def subscribe(self, owner: QueueOwner, selector: Selector | None) -> ExclusiveQueue:
        """Returns the subscriber's mailbox, which ends with its consumer."""
        mailbox = self._queues.open_mailbox(owner)
        self._subscribers[mailbox] = selector
        return mailbox

    def unsubscribe(self, mailbox: ExclusiveQueue) -> None:
        del self._subscribers[mailbox]

    def room(self) -> int:
        return 0 if self._is_copying else 1

    def deliver(self, message: SourcedMessage) -> None:
        self._is_copying = True
        self._work.start(self._copy(message.record))

    def _copy(self, record: Record) -> Iterator[int]:
        data, values = record.SerializeToString(), selector_lookup(record)
        has_yielded = False
        for mailbox, selector in list(self._subscribers.items()):
            if mailbox in self._subscribers and (selector is None or selector.selects(values)):
                # A subscriber whose mailbox is full misses the message.
                self._queues.transient.submit(mailbox.target, data, lambda _refused: None)
                values.spent_us += _COPY_US + len(data) // _COPIED_BYTES_PER_US
            if values.spent_us >= _STEP_US:
                has_yielded = True
                yield values.take_spent_us()
        self._is_copying = False
        if has_yielded:
            asyncio.get_running_loop().call_soon(self.wake)

    def cancelled(self, why: RequestRefused) -> None:
        for mailbox in list(self._subscribers):
            mailbox.close()
