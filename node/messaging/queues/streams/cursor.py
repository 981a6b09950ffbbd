"""Delivers a stream queue to one consumer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from node.base.background.timing import wait_at_most
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector
from node.base.rpc.call import Call, Deadline
from node.delivery.push.source import NO_OPTIONS, ConsumerOptions, PushReceiver
from node.messaging.queues.following.buffer import ReadBatch
from node.messaging.queues.following.readers import Positions, TopicCursor
from node.messaging.queues.replicated.views import BrokerCall
from node.messaging.queues.streams.options import StartKind, StreamOptions, StreamStart
from node.messaging.queues.streams.views import StreamViews
from node.store.metadata.topics.model import Topic
from quorumq.v1.records_pb2 import Record

# If a cursor that is catching up gets nothing for this long, the remaining records may be gone.
_STALLED_S = 0.05


class StreamCursor(TopicCursor):
    """A consumer's position in a stream, beginning at `offset`. Messages do not expire here."""

    skips_deleted = True  # As in RabbitMQ. The consumer sees the offset of each message.

    def __init__(
        self,
        views: StreamViews,
        topic: Topic,
        offset: int,
        options: StreamOptions,
        selector: Selector | None,
        call: Call,
    ) -> None:
        super().__init__(views.readers, topic, (offset,), selector, self._end, call.restricted_user)
        self._views = views
        self._options = options
        self.redelivers = options.redelivers
        # As in RabbitMQ, a consumer that names a future offset gets nothing before it.
        self._first_offset = options.start.value if options.start.kind is StartKind.OFFSET else 0
        self._has_worked = asyncio.Event()

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        self._views.add_consumer(self.topic.topic_id)
        await super().attach(receiver, is_exclusive=is_exclusive)

    def detach(self, receiver: PushReceiver) -> None:
        if self._receiver is not None:
            self._views.remove_consumer(self.topic.topic_id)
        super().detach(receiver)

    async def catch_up(self, room: Callable[[], int]) -> None:
        """Waits until the cursor has passed all messages stored so far, or the client has no
        `room`. Unlike the receiver's room, that does not drop to 0 while a quota pauses delivery.

        Raises RequestRefused.
        """
        (end,) = await self._end()
        while self._receiver and room() > 0 and self._next_offset < end:
            self._has_worked.clear()
            await wait_at_most(_STALLED_S, self._has_worked.wait())
            is_active = self._has_worked.is_set() or self._buffer.batches
            is_stalled = not is_active and self._next_offset < end
            # Only aborted or deleted records may remain, for which no work is scheduled.
            if is_stalled and not await self._readers.has_record(self.topic, self._next_offset):
                return

    def work(self) -> None:
        self._has_worked.set()
        super().work()

    @property
    def _next_offset(self) -> int:
        return self._next_positions()[0]

    async def _end(self) -> Positions:
        offset = await self._views.offset_of(self.topic, StreamStart(), Deadline.of(BrokerCall()))
        return (offset,)

    def _wants(self, batch: ReadBatch, offset: int, record: Record) -> bool:
        value_filter = self._options.value_filter
        condition = self._options.condition
        return (
            offset >= self._first_offset
            and (value_filter is None or value_filter.selects(record))
            and (condition is None or condition(record))
            and (self._selector is None or self._selector.selects(selector_lookup(record)))
        )
