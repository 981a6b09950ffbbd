"""Copies one partition of a Kafka source: converts what is fetched, and stores it in order.

The end of the local partition is the only record of the position. The partition also stores a
*note*, which has the leader epoch of the last batch, by which the source detects a truncation, and
the number of offsets that were missed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from node.api.mirrors.log_sink import Command, PartitionSink
from node.api.mirrors.sources import MirrorRun, Progress, SourceError
from node.base.background.timing import RETRY_S, backoff_s
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.base.work.steps import Steps
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.protocols.kafka.log_offsets import EARLIEST, LATEST
from node.protocols.sources.kafka.batches import BatchConverter
from node.protocols.sources.kafka.connection import Brokers, code_name
from node.protocols.sources.kafka.topics import SourceTopic, list_offsets

logger = logging.getLogger(__name__)

NO_EPOCH = -1
_TRUNCATED = "truncated"  # replaces the epoch in the note, so that the stop outlasts a restart
_WRITES_MAX = 2  # One is converted while the other is replicated.
_WRITE_BYTES = 2 << 20
_RETRY_S_MAX = 2.0
_UNSTORABLE_RETRY_S = 30.0
_SAMPLES_MAX = 200


@dataclass(slots=True)
class _Write:
    """Holds commands that are stored together, after which the copy ends at `next_offset`."""

    commands: list[Command]
    next_offset: int
    size: int = 0
    time_ms: int = 0  # the latest timestamp
    epoch: int = NO_EPOCH  # the leader epoch of its batches


class _LagEstimator:
    """Derives the lag of a copy from the ends that the source's partition had at earlier times."""

    def __init__(self) -> None:
        self.complete_ms = 0  # The copy has all that the source had at this time.
        self._source_end = 0
        self._samples: deque[tuple[int, int]] = deque()  # unreached ends, with their times

    def add_sample(self, end: int, at_ms: int) -> None:
        self._source_end = end
        if len(self._samples) == _SAMPLES_MAX:  # Every other sample is dropped.
            self._samples = deque(list(self._samples)[::2])
        if self._samples and self._samples[-1][0] == end:
            self._samples.pop()
        self._samples.append((end, at_ms))

    def update(self, progress: Progress, next_offset: int, time_ms: int) -> None:
        """Sets the lag in `progress`. Until the copy has reached a sampled end, its age is taken
        from `time_ms`, the timestamp of its last record."""
        while self._samples and self._samples[0][0] <= next_offset:
            _, self.complete_ms = self._samples.popleft()
        progress.next_offset = next_offset
        progress.lag_records = max(0, self._source_end - next_offset)
        if self.complete_ms:
            is_current = not (progress.lag_records or progress.problem)
            progress.behind_since_ms = None if is_current else self.complete_ms
        elif self._samples and 0 < time_ms < self._samples[0][1]:
            progress.behind_since_ms = time_ms
        progress.is_copying = not self.complete_ms


@dataclass(slots=True)
class _Note:
    """Holds the partition's note as it will be when all queued writes are stored."""

    exists: bool = False
    epoch: int = NO_EPOCH
    is_truncated: bool = False  # The source has lost records that were copied.
    missed: int = 0  # offsets that the source deleted before they were copied
    missed_until: int = 0  # All missed offsets are below this.


@dataclass(slots=True)
class _Retry:
    """Describes the failures since the last success."""

    failures: int = 0
    due_at: float = 0.0  # No fetch begins earlier.
    is_unwritable: bool = False  # A write has failed, so a successful fetch proves nothing.


@dataclass(slots=True)
class QueuedBytes:
    """Counts what all partitions of a mirror have converted and not yet stored."""

    count: int = 0


@dataclass(eq=False, repr=False)
class PartitionCopy:
    """Receives fetched data from a fetcher, and queues it for its own task, which runs `store`.

    `position` is the next offset to fetch, or None while the end of the copy is not known.
    `changed` is called whenever it may have become ready for a fetch.
    """

    run: MirrorRun
    topic: SourceTopic
    index: int
    sink: PartitionSink
    queued: QueuedBytes

    def __post_init__(self) -> None:
        self.progress = Progress(f"{self.topic.local_name}:{self.index}", is_copying=True)
        self.position: int | None = None
        self.note = _Note()
        self.awaits_transaction = False  # An open transaction at the source holds back the rest.
        self.was_truncated: bool | None = None  # before this run; None until the note is read
        self.changed: Callable[[], object] = lambda: None
        self._writes: deque[_Write] = deque()  # The first stays here while it is being stored.
        self._has_writes = asyncio.Event()
        self._first_offset = 0  # where the copy begins once `_writes` are stored
        self._lag = _LagEstimator()
        self._retry = _Retry()
        self.progress.silence_ms = lambda: self.run.context.now_ms() - self._lag.complete_ms
        self.progress.behind_since_ms = self.run.context.now_ms()

    @property
    def is_busy(self) -> bool:
        return len(self._writes) >= _WRITES_MAX

    def is_ready(self, now: float) -> bool:
        is_stopped = self.position is None or self.note.is_truncated
        return not (is_stopped or self.is_busy) and self._retry.due_at <= now

    def has_reached(self, first: int, end: int) -> bool:
        """Returns whether the copy ends at `end`, and has deleted the records below `first`."""
        stored = self.sink.stored
        is_idle = self.position is not None and not (self._writes or self.progress.problem)
        return is_idle and stored.next_offset == end and stored.first_offset >= first

    def fail(self, problem: str, pause_s: float = 0.0) -> None:
        """Shows a problem until the next successful fetch, which it delays."""
        self._retry.failures += 1
        pause_s = pause_s or backoff_s(self._retry.failures, RETRY_S, _RETRY_S_MAX)
        self._retry.due_at = asyncio.get_running_loop().time() + pause_s
        self.progress.fail(problem, self.run.context.now_ms())

    # --- storing ---------------------------------------------------------------------------------

    async def store(self) -> None:
        """Writes until it is cancelled. After a failure, it asks the partition where it ends."""
        with self.run.showing(self.progress):
            while True:
                try:
                    await self.sink.open()
                    self._resume()
                    await self._write_queued()
                except RequestRefused as refused:
                    is_ending = self.run.current.revision != self.run.row.revision
                    # A repeated write is refused for its offset, which is no problem.
                    if refused.reason != "EXPECTED_OFFSET" and not is_ending:
                        self.fail(f"the copy cannot be written: {refused.error.message}")
                        self._retry.is_unwritable = True
                finally:
                    self.position = None
                    self.queued.count -= sum(write.size for write in self._writes)
                    self._writes.clear()
                await asyncio.sleep(backoff_s(self._retry.failures, RETRY_S, _RETRY_S_MAX))

    def _resume(self) -> None:
        """Takes the position and the note from the local partition."""
        stored = self.sink.stored
        self.position = stored.next_offset
        self._first_offset = stored.first_offset
        self.note = _Note(
            exists=bool(stored.lineage),
            epoch=int(stored.lineage) if stored.lineage.isdigit() else NO_EPOCH,
            is_truncated=stored.lineage == _TRUNCATED,
            missed=stored.missed_records,
            missed_until=stored.cursor_index,
        )
        if self.was_truncated is None:
            self.was_truncated = self.note.is_truncated
        self._update_progress()
        self.changed()

    async def _write_queued(self) -> None:
        while True:
            await self._has_writes.wait()
            self._has_writes.clear()
            while self._writes:
                write = self._writes[0]
                await self.sink.write(write.commands)
                if self.sink.stored.next_offset != write.next_offset:
                    return  # A former leader of the controller has written too.
                self._writes.popleft()
                self.queued.count -= write.size
                self._retry.is_unwritable = False
                self._update_progress(write.time_ms)
                self.changed()

    def _queue(self, write: _Write) -> None:
        self._writes.append(write)
        self.position = write.next_offset
        self.queued.count += write.size
        self._has_writes.set()

    def _note_command(self, lineage: object) -> Command:
        """Returns the command that stores the note. `lineage` is an epoch or `_TRUNCATED`."""
        self.note.exists = True
        return self.sink.note(str(lineage), self.note.missed_until, self.note.missed)

    def _update_progress(self, time_ms: int = 0) -> None:
        """Updates the partition's part of the mirror's status."""
        progress = self.progress
        stored = self.sink.stored
        self._lag.update(progress, stored.next_offset, time_ms)
        if stored.missed_records:
            progress.notice = (
                f"the source deleted {stored.missed_records} offsets below {stored.cursor_index}"
                " before they were copied"
            )
        if self.note.is_truncated:
            progress.fail(
                f"the source has lost records below offset {stored.next_offset} that were already"
                " copied; promote by force to keep this copy, or resume with --replace",
                self.run.context.now_ms(),
            )

    # --- fetched data ----------------------------------------------------------------------------

    async def receive(self, fetched: Any, position: int, asked_ms: int, brokers: Brokers) -> None:
        """Takes this partition's part of the answer to a fetch from `position`."""
        try:
            if self.position != position:
                return
            if fetched.error_code == KafkaCode.OFFSET_OUT_OF_RANGE:
                await self._handle_out_of_range(position, brokers)
            elif fetched.error_code:
                raise SourceError(f"it cannot be fetched: {code_name(fetched.error_code)}")
            elif (diverging := fetched.diverging_epoch) and diverging.end_offset >= 0:
                # The source's log does not match the noted epoch, and agrees up to `end_offset`.
                if diverging.end_offset < position:
                    self._stop_as_truncated(position)
                self.note.epoch = diverging.epoch
            else:
                stable_offset = fetched.last_stable_offset
                has_open_transaction = stable_offset < fetched.high_watermark
                self.awaits_transaction = has_open_transaction and position >= stable_offset
                self._sample(fetched.high_watermark, asked_ms)
                await self._accept(fetched, position)
        except SourceError as error:
            self.fail(str(error))

    def _sample(self, end: int, asked_ms: int) -> None:
        self._lag.add_sample(end, asked_ms)
        if not self._retry.is_unwritable or self.sink.stored.next_offset == end:
            self._retry.failures = 0
            self.progress.problem = ""
        self._update_progress()

    async def _accept(self, fetched: Any, position: int) -> None:
        """Queues the writes for the fetched records, for a new epoch and for deleted records."""
        writes: list[_Write] = []
        if fetched.records:
            await in_turns(self._convert(fetched, position, writes))
        if self.position != position:  # `store` has started over meanwhile.
            return
        for write in writes:
            if write.epoch != self.note.epoch or not self.note.exists:
                self.note.epoch = write.epoch
                write.commands.insert(0, self._note_command(self.note.epoch))
            self._queue(write)
        if not self.note.exists:
            self._queue(_Write([self._note_command(self.note.epoch)], position))
        if self._first_offset < fetched.log_start_offset <= self.position:
            self._first_offset = fetched.log_start_offset
            self._queue(_Write([self.sink.trim(self._first_offset)], self.position))

    def _convert(self, fetched: Any, position: int, writes: list[_Write]) -> Steps[None]:
        """Adds writes up to the first record that cannot be stored."""
        converter = BatchConverter(position)
        why = ""
        try:
            for _ in converter.steps(fetched.records, fetched.aborted_transactions or ()):
                yield
        except KafkaRefused as refused:
            why = str(refused)
        for _ in converter.flush():
            yield
        try:
            for epoch, batch in converter.batches:
                command = yield from self.sink.append(batch)
                if not writes or writes[-1].epoch != epoch or writes[-1].size > _WRITE_BYTES:
                    writes.append(_Write([], position, epoch=epoch))
                write = writes[-1]
                write.commands.append(command)
                write.next_offset = position = batch.next_offset
                write.size += len(batch.batch)
                write.time_ms = max(write.time_ms, batch.time_ms)
        except RequestRefused as refused:
            why = refused.error.message
        if why:
            text = f"a batch from offset {position} on cannot be stored: {why}"
            self.fail(text, _UNSTORABLE_RETRY_S)

    async def _handle_out_of_range(self, position: int, brokers: Brokers) -> None:
        """Handles OFFSET_OUT_OF_RANGE: stops after a truncation, and skips deleted records."""
        partition = self.topic, self.index
        first = (await list_offsets(brokers, [partition], EARLIEST))[partition]
        end = (await list_offsets(brokers, [partition], LATEST))[partition]
        if self.position != position:
            return
        if end < position:
            self._stop_as_truncated(position)
        elif first <= position:
            raise SourceError(f"the source refuses offset {position}, although it has it")
        else:
            if self.note.exists and first > self.note.missed_until:
                self.note.missed += first - max(position, self.note.missed_until)
                subject = self.progress.subject
                logger.warning("%s: offsets %d to %d were missed", subject, position, first - 1)
            self.note.missed_until = self._first_offset = first
            self.note.epoch = NO_EPOCH
            self._queue(
                _Write([self._note_command(NO_EPOCH), *self.sink.skip(position, first)], first)
            )

    def _stop_as_truncated(self, position: int) -> None:
        logger.warning("%s: the source was truncated below %d", self.progress.subject, position)
        self.note.is_truncated = True
        self._queue(_Write([self._note_command(_TRUNCATED)], position))
