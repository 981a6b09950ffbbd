"""Tracks producer sequences and epochs, so that a retried batch is stored only once.

A producer's sequence counts its records in this partition from 0, without gaps and across epochs.
Its *window* has its last PRODUCER_WINDOW_BATCHES batches with their offsets, so that a repeat gets
the original reply. An older repeat is refused as SEQUENCE_GAP with `already_stored`, because a
success without an offset would look like offset 0. A repeat must match one batch exactly: accepting
different boundaries would hide a broken client. A record with a dedup id takes no place in the
window, since dedup.py knows its offset.

An unknown id is accepted only at sequence 0, and only above the highest id that has expired here. A
lower id may have been forgotten, and its apparent first batch may be a repeat.

With the SequenceRules of Kafka's clients, a producer is *self-fencing*: it starts a higher epoch
simply by sending a batch, without OpenProducer. Its sequence restarts with each epoch, and wraps
at 2**31. Once it is forgotten, its repeats look like new batches, so it must be idle for longer
before it is evicted.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from node.partition.buckets import BucketTable
from node.partition.commands import (
    PRODUCER_IDLE_MS_MIN,
    PRODUCER_WINDOW_BATCHES,
    PRODUCERS_MAX,
    Appended,
    CommandRefused,
    ProducerOpened,
    ProducerSequence,
    Reason,
    SequenceRules,
)
from node.partition.state import VERSION_BYTE, SegmentReader

# By default, Kafka's Java client retries a batch for two minutes, and librdkafka for five.
RETRIES_END_MS = 360_000

_BATCH = struct.Struct("<QIQQ")  # base_sequence, record_count, base_offset, append_time_ms
_HEAD = struct.Struct("<QIQQQBH")  # id, epoch, next_sequence, last_offset + 1, log time, lengths
_PREFIX = b"producers/"
_BUCKETS = 256
_WINDOW_BYTES = PRODUCER_WINDOW_BATCHES * _BATCH.size
_SEQUENCE_WRAP = 1 << 31
_EVICTABLE = 0x80  # a bit in the stored number of batches, from features.CROWDED_PRODUCERS on


class KnownProducer(NamedTuple):
    """Holds one producer's state. It is immutable, so a checkpoint needs no copy."""

    epoch: int
    next_sequence: int
    last_offset: int  # -1 until a record is stored
    log_time_ms: int  # of its last activity
    window: bytes  # the latest batches as _BATCH structs, oldest first
    state: bytes  # the latest `producer_state` that was not empty, which `open` returns
    is_evictable: bool = False  # Its repeats would be refused even if it were forgotten.


class Producers(BucketTable[int, KnownProducer]):
    """Holds a partition's producers, in buckets by id. Beyond PRODUCERS_MAX, new ones are refused
    with QUOTA until the leader has expired idle ones."""

    def __init__(self) -> None:
        super().__init__(_PREFIX, _BUCKETS, encode=_encode, decode=_decode)
        self.highest_expired_id = 0

    def get(self, producer_id: int) -> KnownProducer | None:
        return self._rows(producer_id % _BUCKETS).get(producer_id)

    def put(self, producer_id: int, known: KnownProducer) -> None:
        """Stores a producer that has no batches here, or a named one from a backup."""
        self._change(producer_id % _BUCKETS)[producer_id] = known._replace(is_evictable=False)

    def check(
        self, sequence: ProducerSequence, record_count: int
    ) -> Appended | CommandRefused | None:
        """Returns the reply to the batch, or None if it is the producer's next one. In that case
        the caller stores it and calls `appended`."""
        known = self._rows(sequence.producer_id % _BUCKETS).get(sequence.producer_id)
        if sequence.rules:
            return self._check_self_fencing(sequence, known, record_count)
        if known is None:
            return self._check_unknown(sequence)
        if sequence.epoch != known.epoch:
            return _refuse_epoch(sequence, known)
        if sequence.base_sequence == known.next_sequence:
            return None
        if sequence.base_sequence > known.next_sequence:
            return _gap(sequence, known.next_sequence)
        return _answer_repeat(sequence, known, record_count)

    def appended(
        self,
        sequence: ProducerSequence,
        *,
        record_count: int,
        base_offset: int,
        append_time_ms: int,
        log_time_ms: int,
        producer_state: bytes,
        in_window: bool = True,
        is_evictable: bool = False,
    ) -> None:
        """Records a batch that `check` has accepted. `in_window` keeps it to answer repeats."""
        rows = self._change(sequence.producer_id % _BUCKETS)
        known = rows.get(sequence.producer_id)
        base_sequence = sequence.base_sequence
        batch = (
            _BATCH.pack(base_sequence, record_count, base_offset, append_time_ms)
            if in_window
            else b""
        )
        if known is None or known.epoch < sequence.epoch:
            assert base_sequence == 0 or sequence.rules, f"{sequence} is not a first batch"
            window = batch
        else:
            expected = known.next_sequence
            if sequence.rules:
                expected %= _SEQUENCE_WRAP
            assert base_sequence == expected, f"{sequence} does not fit {known}"
            window = known.window + batch
            if len(window) > _WINDOW_BYTES:
                window = window[_BATCH.size :]
            if not producer_state:
                producer_state = known.state
        rows[sequence.producer_id] = KnownProducer(
            sequence.epoch,
            base_sequence + record_count,
            base_offset + record_count - 1,
            log_time_ms,
            window,
            producer_state,
            is_evictable,
        )

    def open(
        self, producer_id: int, epoch: int, log_time_ms: int
    ) -> ProducerOpened | CommandRefused:
        """Activates an epoch. An expired producer starts again at sequence 0; the epoch fences any
        of its older appends that are still in flight."""
        bucket = producer_id % _BUCKETS
        known = self._rows(bucket).get(producer_id)
        if known is None:
            if self.count >= PRODUCERS_MAX:
                return _quota_exceeded()
            known = KnownProducer(epoch, 0, -1, log_time_ms, b"", b"")
        elif epoch < known.epoch:
            return _fenced(producer_id, epoch, known.epoch)
        self._change(bucket)[producer_id] = known._replace(epoch=epoch, log_time_ms=log_time_ms)
        stored = known.last_offset >= 0
        return ProducerOpened(
            epoch,
            known.next_sequence - 1 if stored else None,
            known.last_offset if stored else None,
            known.state,
        )

    def expire(self, producer_ids: tuple[int, ...], *, idle_ms: int, log_time_ms: int) -> int:
        """Removes those of the producers that have been idle long enough. Returns how many."""
        idle_since_ms = log_time_ms - max(idle_ms, PRODUCER_IDLE_MS_MIN)
        expired = 0
        for producer_id in producer_ids:
            bucket = producer_id % _BUCKETS
            known = self._rows(bucket).get(producer_id)
            if known is None or known.log_time_ms > idle_since_ms:
                continue
            del self._change(bucket)[producer_id]
            self.highest_expired_id = max(self.highest_expired_id, producer_id)
            expired += 1
        return expired

    def idle_in(self, bucket: int, idle_since_ms: int) -> list[int]:
        """Returns the sorted ids in one bucket that were last active at or before a log time."""
        known = self._rows(bucket)
        return sorted(
            producer_id
            for producer_id, producer in known.items()
            if producer.log_time_ms <= idle_since_ms
        )

    def evictable_in(self, bucket: int, log_time_ms: int) -> list[tuple[bool, int, int]]:
        """Returns (risks duplicates, last activity, id) for each producer that is idle enough to
        be evicted. Sorting these puts the safe ones first, and among them the longest idle."""
        evictable_until_ms = log_time_ms - PRODUCER_IDLE_MS_MIN
        others_until_ms = log_time_ms - RETRIES_END_MS
        return [
            (not known.is_evictable, known.log_time_ms, producer_id)
            for producer_id, known in self._rows(bucket).items()
            if known.log_time_ms <= (evictable_until_ms if known.is_evictable else others_until_ms)
        ]

    def _check_self_fencing(
        self, sequence: ProducerSequence, known: KnownProducer | None, record_count: int
    ) -> Appended | CommandRefused | None:
        """Implements `check` for a self-fencing producer. It reports a batch as stored only if the
        window has it: after a wrap or a resumption, a low sequence proves nothing."""
        if known is not None and sequence.epoch < known.epoch:
            return _fenced(sequence.producer_id, sequence.epoch, known.epoch)
        if known is None and self.count >= PRODUCERS_MAX:
            return _quota_exceeded()
        if known is None and sequence.rules is SequenceRules.RESUMING:
            return None
        window = b""
        expected = 0
        if known is not None and sequence.epoch == known.epoch:
            window = known.window
            expected = known.next_sequence % _SEQUENCE_WRAP
        if sequence.base_sequence == expected:
            return None
        for base_sequence, count, base_offset, append_time_ms in _BATCH.iter_unpack(window):
            if base_sequence == sequence.base_sequence and count == record_count:
                return Appended(base_offset, count, append_time_ms, duplicate=True)
        return _gap(sequence, expected)

    def _check_unknown(self, sequence: ProducerSequence) -> CommandRefused | None:
        if sequence.producer_id <= self.highest_expired_id:
            return CommandRefused(
                Reason.PRODUCER_EXPIRED,
                f"producer {sequence.producer_id} is not known any more; open it again",
            )
        if sequence.base_sequence != 0:
            return CommandRefused(
                Reason.SEQUENCE_GAP,
                f"producer {sequence.producer_id} is not known here and sent sequence "
                f"{sequence.base_sequence}, the next is 0",
                expected_sequence=0,
            )
        return _quota_exceeded() if self.count >= PRODUCERS_MAX else None


def _refuse_epoch(sequence: ProducerSequence, known: KnownProducer) -> CommandRefused:
    """Refuses a lower epoch as fenced, and a higher one until an OpenProducer activates it."""
    if sequence.epoch < known.epoch:
        return _fenced(sequence.producer_id, sequence.epoch, known.epoch)
    return CommandRefused(
        Reason.PRODUCER_EXPIRED,
        f"epoch {sequence.epoch} of producer {sequence.producer_id} was not opened in this "
        f"partition, {known.epoch} is; open it for this topic",
    )


def _gap(sequence: ProducerSequence, expected: int) -> CommandRefused:
    text = f"producer {sequence.producer_id} sent sequence {sequence.base_sequence}"
    return CommandRefused(Reason.SEQUENCE_GAP, f"{text}, the next is {expected}", expected)


def _fenced(producer_id: int, epoch: int, newer: int) -> CommandRefused:
    return CommandRefused(
        Reason.PRODUCER_FENCED, f"producer {producer_id} has epoch {newer}, yours is {epoch}"
    )


def _quota_exceeded() -> CommandRefused:
    return CommandRefused.partition_full("producers", PRODUCERS_MAX)


def _answer_repeat(
    sequence: ProducerSequence, known: KnownProducer, record_count: int
) -> Appended | CommandRefused:
    """Answers a batch below `next_sequence`, with the original reply if the window has that
    batch."""
    window = known.window
    base_sequence = sequence.base_sequence
    newest_first = range(len(window) - _BATCH.size, -1, -_BATCH.size)
    for at in newest_first:
        known_sequence, count, base_offset, append_time_ms = _BATCH.unpack_from(window, at)
        if known_sequence > base_sequence:
            continue
        if known_sequence == base_sequence and count == record_count:
            return Appended(base_offset, record_count, append_time_ms, duplicate=True)
        break
    end = base_sequence + record_count
    stored = end <= known.next_sequence
    return CommandRefused(
        Reason.SEQUENCE_GAP,
        f"producer {sequence.producer_id} sent sequences {base_sequence} to {end - 1}, "
        + ("all stored" if stored else "some stored")
        + f" but not as one batch that is remembered; the next is {known.next_sequence}",
        expected_sequence=known.next_sequence,
        already_stored=stored,
    )


def _encode(bucket: dict[int, KnownProducer]) -> bytes:
    parts = [VERSION_BYTE]
    for producer_id in sorted(bucket):
        known = bucket[producer_id]
        parts.append(
            _HEAD.pack(
                producer_id,
                known.epoch,
                known.next_sequence,
                known.last_offset + 1,
                known.log_time_ms,
                (len(known.window) // _BATCH.size) | (_EVICTABLE if known.is_evictable else 0),
                len(known.state),
            )
        )
        parts += (known.window, known.state)
    return b"".join(parts)


def _decode(name: bytes, data: bytes) -> dict[int, KnownProducer]:
    reader = SegmentReader(name, data)
    bucket: dict[int, KnownProducer] = {}
    for producer_id, epoch, next_sequence, end, time_ms, batches, size in reader.rows(_HEAD):
        window = reader.take((batches & ~_EVICTABLE) * _BATCH.size)
        state = reader.take(size)
        bucket[producer_id] = KnownProducer(
            epoch, next_sequence, end - 1, time_ms, window, state, bool(batches & _EVICTABLE)
        )
    return bucket
