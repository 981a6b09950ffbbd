"""Who produced what: sequences, epochs and the window of known batches (house §4.10, rule R16).

A producer's sequence counts its records in this partition, dense from 0, through all its epochs.
The last PRODUCER_WINDOW_BATCHES batches are remembered with their offsets, so that a repeat gets
the original answer. A repeat that is older than the window is not stored again either, but its
offset is forgotten: it is refused as SEQUENCE_GAP with `stored: true`: an answer without an offset
would look like offset 0. Rejected: remembering runs instead of batches, which would answer a repeat
that was cut differently from the original, and so hide a broken client. A record with a dedup id
takes no place in the window: its id says where it is (dedup.py).

An unknown id is accepted at sequence 0 only, and only above the highest id ever expired here: one
below may have been forgotten, and its "first" batch be a repeat.

Self-fencing producers, such as Kafka's, follow other rules: see SequenceRules.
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

_BATCH = struct.Struct("<QIQQ")  # base_sequence, record_count, base_offset, append_time_ms
_HEAD = struct.Struct("<QIQQQBH")  # id, epoch, next_sequence, last_offset + 1, log time, lengths
_PREFIX = b"producers/"
_BUCKETS = 256
_WINDOW_BYTES = PRODUCER_WINDOW_BATCHES * _BATCH.size
_SEQUENCE_WRAP = 1 << 31


class KnownProducer(NamedTuple):
    """What is known of one producer. Immutable: an append replaces it, so freezing needs no copy.
    `window`: the latest batches, packed, oldest first. `last_offset` is -1 when nothing is stored;
    then `next_sequence` is 0."""

    epoch: int
    next_sequence: int
    last_offset: int
    log_time_ms: int
    window: bytes
    state: bytes


class Producers(BucketTable[int, KnownProducer]):
    """All producers of a partition, in buckets by id so that a checkpoint writes changed ones only.
    Bounded by PRODUCERS_MAX: one more is refused (QUOTA) until the leader had idle ones expired."""

    def __init__(self) -> None:
        super().__init__(_PREFIX, _BUCKETS, encode=_encode, decode=_decode)
        self.highest_expired_id = 0

    def get(self, producer_id: int) -> KnownProducer | None:
        return self._rows(producer_id % _BUCKETS).get(producer_id)

    def put(self, producer_id: int, known: KnownProducer) -> None:
        """Stores a producer from a backup."""
        self._change(producer_id % _BUCKETS)[producer_id] = known

    def check(
        self, sequence: ProducerSequence, record_count: int
    ) -> Appended | CommandRefused | None:
        """None: the batch is the producer's next one, `appended` must follow. Else the answer."""
        known = self._rows(sequence.producer_id % _BUCKETS).get(sequence.producer_id)
        if sequence.rules:
            return self._check_self_fencing(sequence, known, record_count)
        if known is None:
            return self._check_unknown(sequence)
        if sequence.epoch != known.epoch:
            return _other_epoch(sequence, known)
        if sequence.base_sequence == known.next_sequence:
            return None
        if sequence.base_sequence > known.next_sequence:
            return _gap(sequence, known.next_sequence)
        return _repeat(sequence, known, record_count)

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
    ) -> None:
        """Count a batch that `check` let pass. `in_window`: repeats are answered from it."""
        bucket = sequence.producer_id % _BUCKETS
        known = self._rows(bucket).get(sequence.producer_id)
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
            assert base_sequence == _expected(sequence, known), f"{sequence} does not fit {known}"
            window = known.window + batch
            if len(window) > _WINDOW_BYTES:
                window = window[_BATCH.size :]
            if not producer_state:
                producer_state = known.state
        self._change(bucket)[sequence.producer_id] = KnownProducer(
            sequence.epoch,
            base_sequence + record_count,
            base_offset + record_count - 1,
            log_time_ms,
            window,
            producer_state,
        )

    def open(
        self, producer_id: int, epoch: int, log_time_ms: int
    ) -> ProducerOpened | CommandRefused:
        """Make the epoch real. An expired producer begins anew at sequence 0: what its older epochs
        still have in flight is refused by the epoch."""
        bucket = producer_id % _BUCKETS
        known = self._rows(bucket).get(producer_id)
        if known is None:
            if self.count >= PRODUCERS_MAX:
                return _too_many()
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
        """Forget those idle long enough; returns how many."""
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
        """Ids in one of `bucket_count` buckets, last active at or before that log time."""
        known = self._rows(bucket)
        return sorted(i for i, p in known.items() if p.log_time_ms <= idle_since_ms)

    def _check_self_fencing(
        self, sequence: ProducerSequence, known: KnownProducer | None, record_count: int
    ) -> Appended | CommandRefused | None:
        """Never reports a batch as stored unless the window has it: after a wrap or a resumption,
        a low sequence proves nothing."""
        if known is not None and sequence.epoch < known.epoch:
            return _fenced(sequence.producer_id, sequence.epoch, known.epoch)
        if known is None and self.count >= PRODUCERS_MAX:
            return _too_many()
        if known is None and sequence.rules is SequenceRules.RESUMING:
            return None
        window, expected = b"", 0
        if known is not None and sequence.epoch == known.epoch:
            window, expected = known.window, _expected(sequence, known)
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
        return _too_many() if self.count >= PRODUCERS_MAX else None


def _expected(sequence: ProducerSequence, known: KnownProducer) -> int:
    return known.next_sequence % _SEQUENCE_WRAP if sequence.rules else known.next_sequence


def _other_epoch(sequence: ProducerSequence, known: KnownProducer) -> CommandRefused:
    """A lower epoch was fenced. A higher one is not real before an OpenProducer in this log."""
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


def _too_many() -> CommandRefused:
    return CommandRefused(
        Reason.QUOTA,
        f"the partition has {PRODUCERS_MAX} producers, the maximum",
        limit=("producers_per_partition", PRODUCERS_MAX),
    )


def _repeat(
    sequence: ProducerSequence, known: KnownProducer, record_count: int
) -> Appended | CommandRefused:
    """The answer to a batch below next_sequence: the original one if it is a whole known batch."""
    window, base_sequence = known.window, sequence.base_sequence
    for at in range(len(window) - _BATCH.size, -1, -_BATCH.size):
        sequence_there, count, base_offset, append_time_ms = _BATCH.unpack_from(window, at)
        if sequence_there > base_sequence:
            continue
        if sequence_there == base_sequence and count == record_count:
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
                len(known.window) // _BATCH.size,
                len(known.state),
            )
        )
        parts += (known.window, known.state)
    return b"".join(parts)


def _decode(name: bytes, data: bytes) -> dict[int, KnownProducer]:
    reader = SegmentReader(name, data)
    bucket: dict[int, KnownProducer] = {}
    for producer_id, epoch, next_sequence, end, time_ms, batches, size in reader.rows(_HEAD):
        window, state = reader.take(batches * _BATCH.size), reader.take(size)
        bucket[producer_id] = KnownProducer(epoch, next_sequence, end - 1, time_ms, window, state)
    return bucket
