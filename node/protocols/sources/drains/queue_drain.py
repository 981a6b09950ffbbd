"""Moves the messages of one queue in order, and acknowledges each after its commit here.

A source may drop a message that has returned to it too often: RabbitMQ's quorum queues do so after
20 returns. So a drain holds its messages while the queue here refuses them, reconnects only when
there is room, and does not take an unstorable message again by itself.

"Here" is this cluster: a `QueueReader` takes from the source, and a `QueueSink` stores here. The
*window* is the number of messages held without an acknowledgement. A message's *blocker* says why
it cannot be stored. `MirrorRun.is_draining` means that a planned promotion, which ends the
mirroring, waits for the source to become empty.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from enum import Enum, auto

from node.api.mirrors.queue_sink import QueueSink, UnstorableMessage
from node.api.mirrors.sources import Progress
from node.base.background.timing import QUICK_RETRY_S, SLOW_RETRY_S, backoff_s, wait_at_most
from node.base.rpc.errors import RequestRefused
from node.protocols.sources.drains.model import (
    FAILURES,
    QueueReader,
    SourceBroker,
    SourceQueue,
    TakenMessage,
)

logger = logging.getLogger(__name__)

WINDOW = 400
BATCH_MAX = 200
# A drain that a limit may slow down holds fewer messages than a quorum queue allows returns.
LIMITED_WINDOW = 10
_IDLE_S = 20.0
_PROMOTING_IDLE_S = 1.0
_FINISH_TIMEOUT_S = 3.0
_RECONNECT_S_MAX = 5.0
_QUIET_FAILURES = 4  # refusals in a row before the mirror's status shows them


class _State(Enum):
    DISCONNECTED = auto()  # at first, and after a failure in either other state
    READING = auto()
    EMPTY = auto()  # confirmed during a planned promotion; a new message leads back to READING


class QueueDrain:
    """Drains one queue until it is cancelled. `opening` limits concurrent connection attempts."""

    def __init__(
        self, broker: SourceBroker, queue: SourceQueue, opening: asyncio.Semaphore
    ) -> None:
        self._broker = broker
        self._run = broker.run
        self._queue = queue
        self._opening = opening
        # The queue's row in the mirror's status.
        self._progress = Progress(queue.name, self._run.context.now_ms(), queue.messages)
        self._sink: QueueSink | None = None  # created once, and kept across reconnections
        self._state = _State.DISCONNECTED
        self._was_refused = False  # The queue here has refused the last batch.
        self._failures = 0  # connections that have failed in a row

    @property
    def is_done(self) -> bool:
        """Whether nothing is left. The listing also counts messages that other clients hold."""
        return self._state is _State.EMPTY and not self._queue.messages

    def listed(self, queue: SourceQueue) -> None:
        """Takes the queue's entry in the latest listing of the source."""
        self._queue = queue
        if queue.messages and self._state is _State.DISCONNECTED:
            self._progress.lag_records = queue.messages

    async def run(self) -> None:
        with self._run.showing(self._progress):
            while True:
                try:
                    await self._connect_and_drain()
                except UnstorableMessage as error:
                    self._progress.lag_records = max(1, self._progress.lag_records)
                    self._fail(
                        f"a message stays at the source and stops the queue, because {error};"
                        " remove it or the cause, and resume the mirror"
                    )
                    await asyncio.Event().wait()  # until the drain is cancelled
                except FAILURES as error:
                    self._failures += 1
                    self._fail(self._broker.problem_of(error))
                    await asyncio.sleep(backoff_s(self._failures, QUICK_RETRY_S, _RECONNECT_S_MAX))

    def _fail(self, problem: str) -> None:
        if problem != self._progress.problem:
            logger.warning("mirror %s, queue %r: %s", self._run.row.name, self._queue.name, problem)
        self._progress.fail(problem, self._run.context.now_ms())

    async def _connect_and_drain(self) -> None:
        broker = self._broker
        name = self._queue.name
        async with AsyncExitStack() as stack:
            async with self._opening:
                name_here = await broker.create(name)
                sink = self._sink or QueueSink(broker.api, self._run, name_here)
                self._sink = sink
                window = await self._window(sink)
                reader = await stack.enter_async_context(broker.reader(self._queue, window))
            self._state = _State.READING
            self._progress.problem = ""
            try:
                while True:
                    await self._move_batch(reader, sink)
            finally:
                self._state = _State.DISCONNECTED

    async def _window(self, sink: QueueSink) -> int:
        """Returns how many messages to hold. Raises RequestRefused if none should be taken yet."""
        backlog = await self._broker.backlog(self._queue)
        source_config = backlog.config
        is_limited = await sink.has_limit()
        try:
            await sink.require_no_loss(backlog)
            if self._was_refused or backlog.messages:
                await sink.require_room()
        except RequestRefused:
            if not source_config.HasField("idle_expiry_ms"):
                raise
            # Without a consumer, the source would delete the whole queue as idle. So the drain
            # connects despite the refusal, but holds few messages.
            is_limited = True
        if not (is_limited or self._run.config.bytes_per_s):
            return WINDOW
        if source_config.HasField("delivery_limit"):  # The last of n messages may return n times.
            return max(1, min(LIMITED_WINDOW, source_config.delivery_limit))
        return LIMITED_WINDOW

    async def _move_batch(self, reader: QueueReader, sink: QueueSink) -> None:
        progress = self._progress
        batch = await _take_batch(reader, wait_s=0)
        if not batch:
            if not reader.waiting:  # The status shows no lag during the wait below.
                progress.behind_since_ms = None
                progress.lag_records = 0
            wait_s = _PROMOTING_IDLE_S if self._run.is_draining else _IDLE_S
            batch = await _take_batch(reader, wait_s)
        if batch:
            await self._move_all(reader, sink, batch)
        else:
            await self._note_idle(reader)

    async def _move_all(
        self, reader: QueueReader, sink: QueueSink, batch: list[TakenMessage]
    ) -> None:
        """Moves a batch. If its last message has a blocker, this then raises UnstorableMessage."""
        progress = self._progress
        self._state = _State.READING
        progress.notice = ""
        now_ms = self._run.context.now_ms()
        oldest_ms = batch[0].sent_at_ms or progress.behind_since_ms or now_ms
        progress.behind_since_ms = min(now_ms, oldest_ms)  # The sender's clock may be ahead.
        storable = batch[:-1] if batch[-1].blocker else batch
        moved = 0
        while moved < len(storable):
            progress.lag_records = reader.waiting + len(batch) - moved
            moved += await self._move_some(reader, sink, storable[moved:])
        progress.lag_records = reader.waiting + len(batch) - moved
        if batch[-1].blocker:
            raise UnstorableMessage(batch[-1].blocker)
        self._failures = 0
        # The rate limit is applied after the batch, so that its messages are not held meanwhile.
        await self._run.spend(sum(taken.record.ByteSize() for taken in batch))
        if self._run.config.bytes_per_s:
            await reader.keep()

    async def _note_idle(self, reader: QueueReader) -> None:
        self._failures = 0
        self._progress.lag_records = reader.waiting
        if self._run.is_draining and self._state is _State.READING:
            if await reader.is_empty():
                self._state = _State.EMPTY
            held = "the source has messages that are delayed, or that other consumers hold"
            self._progress.notice = "" if self._state is _State.EMPTY else held

    async def _move_some(
        self, reader: QueueReader, sink: QueueSink, messages: Sequence[TakenMessage]
    ) -> int:
        """Moves as many of the first messages as fit, and returns their number. While none can be
        stored, it retries and keeps its hold on them at the source."""
        failures = 0
        while True:
            try:
                await sink.require_no_loss(await self._broker.backlog(self._queue))
                fitting = await sink.fitting([taken.record for taken in messages])
                moved = await _commit(reader, sink, messages[:fitting])
            except RequestRefused as refused:
                self._was_refused = True
                failures += 1
                if failures > _QUIET_FAILURES:
                    self._fail(refused.error.message)
                await asyncio.sleep(backoff_s(failures, QUICK_RETRY_S, SLOW_RETRY_S))
                await reader.keep()
            else:
                self._was_refused = False
                self._progress.problem = ""
                return moved


async def _take_batch(reader: QueueReader, wait_s: float) -> list[TakenMessage]:
    """Waits for one message and adds those that are ready. A message with a blocker ends it."""
    batch = list[TakenMessage]()
    size = 0
    while len(batch) < BATCH_MAX and size < reader.batch_bytes_max:
        if (message := await reader.take(0 if batch else wait_s)) is None:
            break
        batch.append(message)
        size += message.record.ByteSize()
        if message.blocker:
            break
    return batch


async def _commit(reader: QueueReader, sink: QueueSink, messages: Sequence[TakenMessage]) -> int:
    """Stores messages here, acknowledges them at the source, and returns their number."""

    async def attempt() -> int:
        stored = await sink.store(
            [taken.record for taken in messages], [taken.history for taken in messages]
        )
        await reader.acknowledge(messages[:stored])
        return stored

    try:
        return await attempt()
    except asyncio.CancelledError:
        # Each pause, promotion or other change of the mirror cancels the drain. One more attempt
        # keeps it from leaving messages both here and at the source.
        with suppress(*FAILURES, UnstorableMessage):
            await wait_at_most(_FINISH_TIMEOUT_S, attempt())
        raise
