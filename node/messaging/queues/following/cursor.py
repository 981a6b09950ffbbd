"""Offers the new records of a topic to one pushed consumer."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from itertools import zip_longest

from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector
from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.push.source import (
    NO_OPTIONS,
    ConsumerOptions,
    PushReceiver,
    ReadOnlySource,
    SourcedMessage,
)
from node.messaging.queues.following.readers import Positions, ReadBatch, TopicReader, TopicReaders
from node.store.metadata.topics.model import Topic

# A cursor takes no further batch while it has this much to deliver.
BUFFER_BYTES_MAX = 256 << 10
# These estimate the cost of a delivery, and bound the work of one step.
_RECORD_US, _HEADER_US, _STEP_US = 25, 2, 2_500


class TopicCursor(ReadOnlySource):
    """Implements `MessageSource` for one receiver, and `Follower`.

    Its backlog is the topic itself. It delivers each record once, so settlements have no effect.
    """

    def __init__(
        self,
        readers: TopicReaders,
        topic: Topic,
        start: Positions,
        selector: Selector | None,
        find_end: Callable[[], Awaitable[Positions]],
        restricted_user: str,
    ) -> None:
        self.topic = topic
        self.restricted_user = restricted_user
        self.reader: TopicReader | None = None
        self._readers = readers
        self._positions = start  # while it has no reader
        self._selector = selector
        self._find_end = find_end
        self._receiver: PushReceiver | None = None
        self._batches: deque[ReadBatch] = deque()
        self._next = 0  # the place in the first batch
        self._buffered_bytes = 0

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        self._receiver = receiver
        self._readers.join(self, self._positions)

    def detach(self, receiver: PushReceiver) -> None:
        self._receiver = None
        self._batches.clear()
        self._readers.leave(self)

    def wake(self, receiver: PushReceiver) -> None:
        if self._batches:
            self._readers.schedule(self)

    async def take(self) -> tuple[SourcedMessage | None, int]:
        raise bad_request("topic", "has no single next message: attach a consumer")

    async def count_ready(self) -> int:
        """Returns an upper bound, since the selector may leave out any record."""
        end = await self._find_end()
        positions = self._positions if self.reader is None else self.reader.positions
        unread = sum(max(0, last - at) for last, at in zip_longest(end, positions, fillvalue=0))
        return unread + sum(len(batch.records) for batch in self._batches) - self._next

    # --- following -------------------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        return self._buffered_bytes >= BUFFER_BYTES_MAX

    def add(self, batch: ReadBatch) -> None:
        if batch.records:
            self._batches.append(batch)
            self._buffered_bytes += batch.size_bytes
            self._readers.schedule(self)

    def left_behind(self, positions: Positions) -> None:
        self._positions = positions

    def fail(self, why: RequestRefused) -> None:
        if self._receiver is not None:
            self._receiver.cancelled(why)

    def work(self) -> int:
        selector, now_ms, spent_us = self._selector, self._readers.wall_ms(), 1
        while self._batches and (receiver := self._receiver) is not None and receiver.room() > 0:
            if spent_us > _STEP_US:
                self._readers.schedule(self)
                break
            batch = self._batches[0]
            offset, record = batch.records[self._next]
            self._step(batch)
            spent_us += 1
            ends_ms = (
                batch.append_time_ms + record.ttl_ms if record.ttl_ms else record.expires_at_ms
            )
            is_wanted = not 0 < ends_ms <= now_ms
            if is_wanted and selector is not None:
                is_wanted = selector.selects(values := selector_lookup(record))
                spent_us += values.spent_us
            if is_wanted:
                spent_us += _RECORD_US + _HEADER_US * len(record.headers)
                receiver.deliver(SourcedMessage(record, 1, (batch.partition, offset)))
        return spent_us

    def _step(self, batch: ReadBatch) -> None:
        self._next += 1
        if self._next == len(batch.records):
            self._batches.popleft()
            self._next = 0
            self._buffered_bytes -= batch.size_bytes
            if self.reader is None:
                if not self._batches:
                    self._readers.join(self, self._positions)
            elif not self.is_full:
                self.reader.has_room.set()
