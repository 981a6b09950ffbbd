"""Batches that are filled, sent and answered, the queue of those for one partition, and the future
of each record. Plain state, no IO.

A record's future is no asyncio.Future: those cost 180 ns to make, as much to resolve, and most are
never looked at one by one. It is a view of its batch, which is resolved once for all of them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator, Sequence
from enum import Enum
from typing import Any
from zlib import crc32

from quorumq import wire
from quorumq.connection import Link
from quorumq.errors import (
    ACCESS_ERRORS,
    DeliveryTimeout,
    NotSent,
    OutcomeUnknown,
    QuorumqError,
    from_message,
)
from quorumq.partitioner import hashed_bytes
from quorumq.records import RecordMetadata, decompressed, zstd_compressed
from quorumq.v1 import messaging_pb2, records_pb2

RECORDS_MAX = 100_000  # in a batch, by the contract
# This library's limit for a batch with dedup ids. Nodes accept RECORDS_MAX with or without them.
DEDUP_RECORDS_MAX = 1_000
PASSING_BYTES = 60_000  # A batch of this size is expected to pass any proxy.


class BatchState(Enum):
    """OPEN -> SEALED -> SENT <-> WAITING; each of them -> DONE. WAITING -> SEALED when it is
    certain that it is not stored; SEALED -> CUT -> DONE when it became too large for its topic, or
    the topic got more partitions."""

    OPEN = "open"  # takes records
    SEALED = "sealed"  # full, never sent
    SENT = "sent"  # on a link, unanswered
    WAITING = "waiting"  # was sent, is to be sent again
    CUT = "cut"  # its pieces are sent in its place
    DONE = "done"  # stored or given up


class Batch:
    """Records of one partition, in order, stored as one or not at all."""

    __slots__ = (
        "abandoned",
        "append_time_ms",
        "attempt",
        "base_offset",
        "base_sequence",
        "body",
        "count",
        "created_at",
        "duplicate",
        "error",
        "error_read",
        "features",
        "gave_up",
        "in_doubt",
        "is_open",
        "is_stale",
        "key_hashes",
        "parts",
        "pieces",
        "pinned",
        "places",
        "queue",
        "refusal",
        "refusals",
        "results",
        "sent_at",
        "size",
        "state",
        "waiters",
        "was_cut",
        "was_first",
    )

    def __init__(self, queue: PartitionQueue, created_at: float) -> None:
        self.queue = queue
        self.created_at = created_at  # loop time of its first record
        self.parts: list[bytes] = []  # of the serialised RecordList
        self.key_hashes: list[int] = []  # of the records that have a key
        self.count = 0
        self.size = 0  # bytes in `parts`; records of nothing count a little more
        self.features = 0
        self.state = BatchState.OPEN
        self.is_open = True  # state is OPEN, for the hot path
        self.body = b""  # the serialised RecordBatch, once sealed
        self.base_sequence = -1  # given when first sent, never another one while in doubt
        self.attempt = 0  # of sending; tells late answers from the awaited one
        self.sent_at = 0.0
        self.in_doubt = False  # some attempt may have stored it, or may yet
        self.was_cut = False  # an attempt may have ended at a proxy's body limit
        self.is_stale = False  # the last attempt ended with STALE_PARTITIONS
        self.was_first = False  # when it was sent last, all before it was acknowledged
        self.refusals = 0  # for backoff
        self.refusal: QuorumqError | None = None  # why no node will ever take it as it is
        self.pieces: list[Batch] = []  # in order, once it is CUT
        self.places: list[tuple[Batch, int]] = []  # then the piece and index of each record
        self.pinned: set[int] = set()  # indexes of records whose partition overrides their hash
        self.gave_up = False  # its records were told DeliveryTimeout, but it must still be stored
        self.abandoned = 0  # records whose senders have timed out
        self.base_offset = -1
        self.append_time_ms = 0
        self.duplicate = False
        self.results: Sequence[messaging_pb2.ProduceResult] = ()
        self.error: QuorumqError | None = None
        self.error_read = False
        self.waiters: list[Callable[[], object]] = []

    @property
    def resolved(self) -> bool:
        """Whether its records' futures are done."""
        return self.state is BatchState.DONE or self.gave_up

    @property
    def is_stored(self) -> bool:
        """Also if its records were told that it may not be."""
        return self.base_offset >= 0 or (
            bool(self.pieces) and all(piece.is_stored for piece in self.pieces)
        )

    def seal(self, *, compress: bool) -> None:
        """Take no more records; build the RecordBatch."""
        assert self.state is BatchState.OPEN, f"seal a batch in {self.state}"
        assert self.count, "seal an empty batch"
        self.state = BatchState.SEALED
        self.is_open = False
        records = b"".join(self.parts)
        # The leader of a queue that is ordered by key need not look into the records then.
        hashes = self.key_hashes if len(self.key_hashes) == self.count else ()
        self.parts, self.key_hashes = [], []
        assert len(records) <= self.size, f"{len(records)} bytes, {self.size} counted"
        if compress:
            compressed = zstd_compressed(records)
            if len(compressed) < len(records):
                self.body = wire.compressed_batch(
                    compressed,
                    count=self.count,
                    features=self.features | 1 << records_pb2.FEATURE_COMPRESSION,
                    codec=records_pb2.CODEC_ZSTD,
                    uncompressed_bytes=len(records),
                    key_hashes=hashes,
                )
                return
        self.body = wire.record_batch(
            records, count=self.count, features=self.features, key_hashes=hashes
        )

    def cut(self, *, bytes_max: int, compress: bool) -> list[Batch]:
        """Sealed batches of its records, in order, of at most `bytes_max` unless a record is larger
        by itself. Whoever has a future of it is told when all of them are resolved."""
        for record in self._records():
            framed = wire.framed_record(record.SerializeToString())
            if not self.pieces or self.pieces[-1].size + len(framed) > bytes_max:
                self.pieces.append(Batch(self.queue, self.created_at))
            self._move_next(framed, self.pieces[-1])
        return self._seal_pieces(compress=compress)

    def reroute(
        self, queue_of: Callable[[bytes, bool], PartitionQueue], *, compress: bool
    ) -> list[Batch]:
        """Like `cut`, but with one piece for each queue that the records' `hashed_bytes` now
        select. Records without any, or with an explicit partition, stay in this batch's queue."""
        pieces: dict[PartitionQueue, Batch] = {}
        for index, record in enumerate(self._records()):
            has_key, queue = record.HasField("key"), self.queue
            if index not in self.pinned and (hashed := hashed_bytes(record)) is not None:
                queue = queue_of(hashed, has_key)
            if queue not in pieces:
                pieces[queue] = Batch(queue, self.created_at)
            self._move_next(wire.framed_record(record.SerializeToString()), pieces[queue])
            if has_key:
                pieces[queue].key_hashes.append(crc32(record.key))
        if self.queue in pieces:
            pieces[self.queue].in_doubt = self.in_doubt
        self.pieces = list(pieces.values())
        return self._seal_pieces(compress=compress)

    def _records(self) -> Sequence[records_pb2.Record]:
        assert self.state is BatchState.SEALED, f"cut a batch in {self.state}"
        body = records_pb2.RecordBatch.FromString(self.body)
        if not body.compressed:
            return body.records.records
        text = decompressed(body.compressed, uncompressed_bytes=body.uncompressed_bytes)
        return records_pb2.RecordList.FromString(text).records

    def _move_next(self, framed: bytes, piece: Batch) -> None:
        if len(self.places) in self.pinned:
            piece.pinned.add(piece.count)
        self.places.append((piece, piece.count))
        piece.parts.append(framed)
        piece.size += len(framed)
        piece.count += 1

    def _seal_pieces(self, *, compress: bool) -> list[Batch]:
        self.state = BatchState.CUT
        self.body = b""
        for piece in self.pieces:
            piece.features = self.features
            piece.waiters.append(self._piece_resolved)
            piece.seal(compress=compress)
        return self.pieces

    def _piece_resolved(self) -> None:
        if all(piece.resolved for piece in self.pieces):
            self._done()

    def wait(self) -> asyncio.Future[None]:
        """Returns a future that is done when the batch is resolved. Each caller gets its own, so
        that cancelling one does not affect the others."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def wake() -> None:
            if not waiter.done():
                waiter.set_result(None)

        self.waiters.append(wake)
        return waiter

    def stored(self, answer: messaging_pb2.ProduceResponse) -> None:
        self.base_offset = answer.base_offset
        self.append_time_ms = answer.append_time_ms
        self.duplicate = answer.duplicate
        self.results = answer.results
        self._done()

    def failed(self, error: QuorumqError) -> None:
        if not self.gave_up:
            self.error = error
        self._done()

    def give_up(self, error: QuorumqError) -> None:
        """Tell its records, though the batch itself stays to be sent."""
        self.error = error
        self.gave_up = True
        self._tell()

    def outcome(self, index: int) -> RecordMetadata:
        """Of one record. Raises why it failed."""
        if self.error is not None:
            self.error_read = True
            raise self.error.with_traceback(None)
        assert self.state is BatchState.DONE
        if self.places:
            piece, index = self.places[index]
            try:
                return piece.outcome(index)
            finally:
                self.error_read |= piece.error_read
        queue = self.queue
        if self.results:
            result = self.results[index]
            if result.HasField("error"):
                self.error_read = True
                raise from_message(result.error)
            return RecordMetadata(
                queue.topic,
                result.partition,
                result.offset,
                result.append_time_ms,
                result.duplicate,
            )
        return RecordMetadata(
            queue.topic,
            queue.partition,
            self.base_offset + index,
            self.append_time_ms,
            self.duplicate,
        )

    def first_error(self) -> QuorumqError | None:
        """Of the batch or of any of its records."""
        if self.error is not None:
            return self.error
        if self.pieces:
            return next(filter(None, (piece.first_error() for piece in self.pieces)), None)
        for result in self.results:
            if result.HasField("error"):
                return from_message(result.error)
        return None

    def failed_records(self) -> int:
        """Returns how many of its records have an error."""
        if self.error is not None:
            return self.count
        if self.pieces:
            return sum(piece.failed_records() for piece in self.pieces)
        return sum(result.HasField("error") for result in self.results)

    def _done(self) -> None:
        self.state = BatchState.DONE
        self.is_open = False
        self.body = b""
        self.parts = []
        if not self.gave_up:
            self._tell()

    def _tell(self) -> None:
        waiters, self.waiters = self.waiters, []
        for waiter in waiters:
            waiter()


class PartitionQueue:
    """What a producer has for one partition: the open batch, the full ones, and those under way.

    With an identity, sequences are dense: a batch gets its own when it is first sent and keeps it
    for as long as any copy of it may still be stored. Numbering in-doubt batches anew would let an
    old copy be stored beside the new one.

    `identity`: (producer_id, epoch), None without. `repeatable`: a batch that may be stored may
    be sent again: it has an identity, or its records have dedup ids. `records_max`: in a batch."""

    def __init__(
        self,
        topic: str,
        topic_id: str,
        partition: int,
        *,
        identity: tuple[int, int] | None,
        next_sequence: int,
        repeatable: bool,
        records_max: int = RECORDS_MAX,
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.identity = identity
        self.repeatable = repeatable
        self.records_max = records_max
        self.next_sequence = next_sequence
        self.open: Batch | None = None
        self.due = False  # the open batch has lingered long enough
        self.sealed: deque[Batch] = deque()
        self.outstanding: deque[Batch] = deque()  # SENT and WAITING, in order of sequence
        self.sent = 0  # how many of them are SENT, all on `link`
        self.link: Link | None = None
        self.passing_bytes = PASSING_BYTES  # or the size of the largest acknowledged batch
        self.leader_epoch = 0  # what was known when `link` was chosen
        self.retry_at = 0.0  # loop time; nothing is sent before
        self.trouble = ""  # why the last attempt failed, "" if it did not
        self.has_refused = False  # a batch of it has a `refusal`, see Delivery
        self.is_stuck = False  # what is sent is not answered: it does not count for the window
        self.listed = False  # it is in Delivery's list of queues with work
        self.is_timed = False  # it is offered again soon, see Delivery
        self._head = wire.request_head(topic, topic_id, partition)

    def batches(self) -> list[Batch]:
        """All that are not done, oldest first."""
        return [*self.outstanding, *self.sealed, *([self.open] if self.open else ())]

    def has_work(self) -> bool:
        """Whether something is to be sent, be it now possible or not."""
        if self.sealed or (self.due and self.open is not None):
            return True
        return len(self.outstanding) > self.sent

    def has_doubt_first(self) -> bool:
        """Whether a batch before the first refused one may be stored and one there waits to be sent
        again. Its answer settles the doubt, without which those behind can not be numbered anew."""
        in_doubt = waits = False
        for batch in self.outstanding:
            if batch.refusal is not None:
                break
            in_doubt |= batch.in_doubt
            waits |= batch.state is BatchState.WAITING
        return in_doubt and waits

    def has_doubt(self) -> bool:
        """Returns whether it is unknown which records earlier attempts have stored."""
        return any(b.in_doubt and not b.is_stale for b in (*self.outstanding, *self.sealed))

    def note_stale(self, stale: Batch, results: Sequence[messaging_pb2.ProduceResult]) -> None:
        """Handles STALE_PARTITIONS. A partition looks for repeats first, so the error proves that
        no copy of the batch or of a later sequence is stored, or ever will be. Dedup ids have
        results of their own. Those that are stored must stay in the partition that knows them."""
        if self.identity is not None:
            for batch in self.outstanding:
                batch.in_doubt &= batch.base_sequence < stale.base_sequence
        stored = {index for index, result in enumerate(results) if not result.HasField("error")}
        stale.pinned |= stored
        stale.in_doubt, stale.is_stale = bool(stored), True

    def next_goes_alone(self) -> bool:
        """Returns whether a proxy's body limit may be too low for the batch to send next."""
        if len(self.outstanding) > self.sent:
            batch = next(b for b in self.outstanding if b.state is BatchState.WAITING)
        elif (first := self.sealed[0] if self.sealed else self.open) is not None:
            batch = first
        else:
            return False
        return batch.was_cut or batch.size > self.passing_bytes

    def take_all(self, *, compress: bool) -> list[Batch]:
        """Empties a queue that has nothing in flight or in doubt, and frees its sequences."""
        self.take_back()
        if self.open is not None:
            self.seal_open(compress=compress)
        batches, self.sealed = list(self.sealed), deque()
        return batches

    def seal_open(self, *, compress: bool) -> None:
        assert self.open is not None
        self.open.seal(compress=compress)
        self.sealed.append(self.open)
        self.open = None
        self.due = False

    def next_to_send(self, *, compress: bool) -> Batch | None:
        """The first that waits to be sent again, else the first new one."""
        if len(self.outstanding) > self.sent:
            return next(b for b in self.outstanding if b.state is BatchState.WAITING)
        if not self.sealed and self.due and self.open is not None:
            self.seal_open(compress=compress)
        if not self.sealed:
            return None
        batch = self.sealed.popleft()
        if self.identity is not None:
            batch.base_sequence = self.next_sequence
            self.next_sequence += batch.count
        self.outstanding.append(batch)
        return batch

    def request(self, batch: Batch, partition_epoch: int) -> bytes:
        """The ProduceRequest, without request_id."""
        producer = None if self.identity is None else (*self.identity, batch.base_sequence)
        return wire.produce_request(self._head, batch.body, producer, partition_epoch)

    def mark_sent(self, batch: Batch, now: float) -> int:
        """Returns the attempt's number."""
        batch.state = BatchState.SENT
        batch.is_stale = False
        batch.was_first = self.outstanding[0] is batch
        batch.sent_at = now
        batch.attempt += 1
        self.sent += 1
        return batch.attempt

    def mark_waiting(self, batch: Batch) -> None:
        assert batch.state is BatchState.SENT, f"{batch.state}"
        batch.state = BatchState.WAITING
        self.sent -= 1

    def remove(self, batch: Batch) -> None:
        """It is stored or given up: the caller resolves it."""
        if batch.state is BatchState.SENT:
            self.sent -= 1
        (self.sealed if batch.state is BatchState.SEALED else self.outstanding).remove(batch)

    def oldest_sent_at(self) -> float | None:
        return next((b.sent_at for b in self.outstanding if b.state is BatchState.SENT), None)

    def expire(self, created_before: float, message: str) -> bool:
        """Tell the records of batches that are too old. Those that may be stored stay to be sent,
        for a later one must not be stored without them. Returns whether any batch was too old."""
        if self.outstanding and self.outstanding[0].created_at < created_before:
            self.take_back()
        overdue = [b for b in self.outstanding if b.created_at < created_before and not b.gave_up]
        for batch in overdue:
            batch.give_up(DeliveryTimeout(message))
        done: list[Batch] = []
        while self.sealed and self.sealed[0].created_at < created_before:
            done.append(self.sealed.popleft())
        if self.open is not None and self.open.created_at < created_before:
            done.append(self.open)
            self.open = None
            self.due = False
        for batch in done:
            batch.failed(DeliveryTimeout(message, outcome_known=not batch.in_doubt))
        return bool(overdue or done)

    def abandon_record(self, batch: Batch, message: str) -> None:
        """Notes that a sender has timed out. With its last sender, the batch expires early."""
        batch.abandoned += 1
        if batch.abandoned < batch.count:
            return
        if batch in self.outstanding:
            self.take_back()
        if batch is self.open:
            self.open = None
            self.due = False
        elif batch in self.sealed:
            self.sealed.remove(batch)
        else:
            batch.give_up(DeliveryTimeout(message))
            return
        batch.failed(DeliveryTimeout(message, outcome_known=not batch.in_doubt))

    def abort(self, error: QuorumqError) -> None:
        """Give everything up, because of `error`."""
        batches = self.batches()
        self.outstanding.clear()
        self.sealed.clear()
        self.open = None
        self.due = False
        self.sent = 0
        for batch in batches:
            why = f"given up: {error}"
            in_doubt = batch.in_doubt or batch.state is BatchState.SENT
            if isinstance(error, ACCESS_ERRORS):
                batch.failed(type(error)(error.message, outcome_known=not in_doubt))
            elif in_doubt:
                batch.failed(OutcomeUnknown(why))
            else:
                batch.failed(NotSent(why))

    def take_back(self) -> bool:
        """Make batches under way unsent ones, sequences and all, if none of them can be stored any
        more, or if a later one does not depend on them."""
        if self.sent:
            return False
        if self.identity is not None and self.outstanding:
            if any(batch.in_doubt for batch in self.outstanding):
                return False
            self.next_sequence = self.outstanding[0].base_sequence
        while self.outstanding:
            batch = self.outstanding.pop()
            batch.state = BatchState.SEALED
            batch.base_sequence = -1
            self.sealed.appendleft(batch)
        return True


class RecordFuture:
    """The pending result of `Producer.send` or `Producer.put`.

    Awaiting it returns the `RecordMetadata`, or raises the error with which delivery failed.
    Cancelling a waiting task affects neither the record nor other waiters. A failure that the
    program does not retrieve is raised by `Producer.flush`.
    """

    __slots__ = ("_index", "batch")

    def __init__(self, batch: Batch, index: int) -> None:
        self.batch = batch
        self._index = index

    def __await__(self) -> Generator[Any, None, RecordMetadata]:
        batch = self.batch
        if not batch.resolved:
            yield from batch.wait()
        return batch.outcome(self._index)

    def done(self) -> bool:
        """Returns whether the record has been stored or has failed."""
        return self.batch.resolved

    def result(self) -> RecordMetadata:
        """Returns the record's position or raises its error, without waiting.

        Raises asyncio.InvalidStateError if the future is not done.
        """
        if not self.batch.resolved:
            raise asyncio.InvalidStateError("the record is not yet acknowledged")
        return self.batch.outcome(self._index)

    def exception(self) -> QuorumqError | None:
        """Returns the record's error, or None if it was stored.

        Raises asyncio.InvalidStateError if the future is not done.
        """
        try:
            self.result()
        except QuorumqError as error:
            return error
        return None

    def _peek(self) -> RecordMetadata | QuorumqError:
        """Returns the outcome without marking an error as read, so that `flush` still raises it."""
        batch, index = self.batch, self._index
        while batch.error is None and batch.places:
            batch, index = batch.places[index]
        was_read = batch.error_read
        try:
            return batch.outcome(index)
        except QuorumqError as error:
            return error
        finally:
            batch.error_read = was_read

    def add_done_callback(self, callback: Callable[[RecordFuture], object]) -> None:
        """Schedules `callback(future)` on the event loop as soon as the future is done."""
        loop = asyncio.get_running_loop()
        if self.batch.resolved:
            loop.call_soon(callback, self)
        else:
            self.batch.waiters.append(lambda: loop.call_soon(callback, self))
