"""Tracks the transactions that are open in a partition, and the last that each producer has ended.

A transaction opens with its first command and ends with EndTransaction. The numbers of a producer's
transactions increase, so a command whose number is not above the last ended one is late, and is
refused. The partition remembers a bounded number of producers. It also refuses to open a
transaction that started no later than one it has forgotten, since that may be the forgotten one.

The *stable offset* is that of the first record of any open transaction, or else the partition's
end.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from node.partition.commands import (
    ENDED_PRODUCERS_MAX,
    OPEN_BATCHES_MAX,
    OPEN_TRANSACTIONS_MAX,
    Appended,
    CommandRefused,
    Reason,
    TransactionRef,
)
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader, UnknownFormat

# This is longer than any transaction, so forgetting an idle producer refuses no current one.
ENDED_MEMORY_MS = 2 * 3_600_000

_OPEN_SEGMENT = b"transactions/open"
_ENDED_SEGMENT = b"transactions/ended"
# Producer id, number, start; index; log and wall time; records; lengths of name, ranges and
# batches.
_OPEN = struct.Struct("<QQQQQQQHII")
_RANGE = struct.Struct("<QQQ")  # first offset, next offset, stored bytes
_BATCH = struct.Struct("<QQIQ")  # number, base offset, record count, append time
_ENDED_HEAD = struct.Struct("<QQ")  # the latest forgotten start + 1, and `removals`
_ENDED = struct.Struct("<QQQQ?QIQ")  # the producer id, and the fields of _Ended

Key = tuple[int, int]  # a producer id and a transaction number


@dataclass(slots=True)
class OpenTransaction:
    """Describes a transaction that the entry at `index` opened here, at wall time `opened_ms`.

    `packed_ranges` has a _RANGE struct for each range of its offsets, in ascending order. `batches`
    maps the number of a batch to its base offset, record count and append time, with which a repeat
    is answered.
    """

    ref: TransactionRef
    index: int
    opened_log_ms: int
    opened_ms: int
    records: int = 0
    packed_ranges: bytearray = field(default_factory=bytearray)
    batches: dict[int, tuple[int, int, int]] = field(default_factory=dict)

    @property
    def first_offset(self) -> int | None:
        """The offset of its first record, or None if it has none here."""
        return int(_RANGE.unpack_from(self.packed_ranges)[0]) if self.packed_ranges else None

    @property
    def row_count(self) -> int:
        """The ranges and numbered batches that it keeps, which count towards OPEN_BATCHES_MAX."""
        return len(self.packed_ranges) // _RANGE.size + len(self.batches)

    def ranges(self) -> Iterator[tuple[int, int, int]]:
        """Yields the first offset, the next offset and the stored bytes of each range."""
        return _RANGE.iter_unpack(bytes(self.packed_ranges))

    def holds(self, offset: int) -> bool:
        return any(first <= offset < end for first, end, _ in self.ranges())


class _Ended(NamedTuple):
    """Describes a producer's last ended transaction. The last three fields are the reply to the
    append that committed it, if one did."""

    number: int
    started_ms: int
    log_time_ms: int
    is_committed: bool
    base_offset: int = 0
    record_count: int = 0
    append_time_ms: int = 0


class Transactions:
    """The open and the recently ended transactions. Callers must not modify the attributes.

    - `open` has the open transactions, in the order of their opening.
    - `writing` has those of them with records, in the order of their first offsets.
    - `removals` counts the changes that aborts have made to the partition's removed offsets.
    """

    def __init__(self) -> None:
        self.open: dict[Key, OpenTransaction] = {}
        self.writing: dict[Key, OpenTransaction] = {}
        self.removals = 0
        self._open_rows = 0  # the sum of `row_count` over all open transactions
        self._ended: OrderedDict[int, _Ended] = OrderedDict()  # by producer id, oldest first
        self._forgotten_start_ms = -1  # the latest start that was dropped from `_ended`, if any
        self._is_open_changed = False
        self._is_ended_changed = False

    def blocking(self) -> OpenTransaction | None:
        """Returns the transaction whose first record is at the stable offset."""
        return next(iter(self.writing.values()), None)

    def stable_offset(self, next_offset: int) -> int:
        """Returns the first offset of the oldest open transaction, or else `next_offset`."""
        for oldest in self.writing.values():
            return int(_RANGE.unpack_from(oldest.packed_ranges)[0])
        return next_offset

    def get(self, ref: TransactionRef) -> OpenTransaction | None:
        return self.open.get((ref.producer_id, ref.number))

    def has_ended(self, key: Key) -> bool:
        """Returns whether the transaction is known to have ended, which a forgotten one is not."""
        producer_id, number = key
        ended = self._ended.get(producer_id)
        return key not in self.open and ended is not None and number <= ended.number

    def check(self, ref: TransactionRef) -> CommandRefused | None:
        """Returns None if the transaction is open or may be opened."""
        if (ref.producer_id, ref.number) in self.open:
            return None
        if self.has_ended((ref.producer_id, ref.number)):
            text = f"transaction {ref.number} of producer {ref.producer_id} has ended"
            return CommandRefused(Reason.TRANSACTION_NOT_OPEN, text)
        if ref.started_ms <= self._forgotten_start_ms:
            text = "the transaction is older than those that the partition remembers"
            return CommandRefused(Reason.TRANSACTION_NOT_OPEN, text)
        if len(self.open) >= OPEN_TRANSACTIONS_MAX:
            return CommandRefused.partition_full("open transactions", OPEN_TRANSACTIONS_MAX)
        return None

    def check_room(self) -> CommandRefused | None:
        """Returns None if another batch fits."""
        if self._open_rows < OPEN_BATCHES_MAX:
            return None
        return CommandRefused(
            Reason.QUOTA,
            f"the partition's open transactions have {OPEN_BATCHES_MAX} batches, the maximum",
            limit=("open_batches_per_partition", OPEN_BATCHES_MAX),
        )

    def repeated_batch(self, ref: TransactionRef, number: int) -> Appended | None:
        """Returns the original reply if the open transaction has stored this batch."""
        transaction = self.get(ref)
        reply = transaction.batches.get(number) if transaction is not None else None
        return None if reply is None else Appended(*reply, duplicate=True)

    def repeated_commit(self, ref: TransactionRef) -> Appended | None:
        """Returns the original reply if an append has committed the transaction."""
        ended = self._ended.get(ref.producer_id)
        if ended is None or ended.number != ref.number or not ended.record_count:
            return None
        return Appended(ended.base_offset, ended.record_count, ended.append_time_ms, duplicate=True)

    def outcome(self, ref: TransactionRef) -> bool | None:
        """Returns whether the transaction was committed, or None unless it is the last ended."""
        ended = self._ended.get(ref.producer_id)
        return ended.is_committed if ended is not None and ended.number == ref.number else None

    def last_ended(self) -> Key | None:
        """Returns the transaction that has ended last, by which a backup notices any end."""
        for producer_id in reversed(self._ended):
            return producer_id, self._ended[producer_id].number
        return None

    # --- changes ---------------------------------------------------------------------------------

    def join(
        self, ref: TransactionRef, *, index: int, log_time_ms: int, wall_time_ms: int
    ) -> OpenTransaction:
        """Returns a transaction that `check` has accepted, and opens it if necessary."""
        if (transaction := self.get(ref)) is None:
            transaction = OpenTransaction(ref, index, log_time_ms, wall_time_ms)
            self.open[ref.producer_id, ref.number] = transaction
            self._is_open_changed = True
        return transaction

    def add_batch(
        self, transaction: OpenTransaction, reply: Appended, stored_bytes: int, number: int | None
    ) -> None:
        """Adds a stored batch. Its `number`, if it has one, identifies repeats."""
        self._open_rows -= transaction.row_count
        first = reply.base_offset
        end = reply.base_offset + reply.record_count
        packed_ranges = transaction.packed_ranges
        if not packed_ranges:
            self.writing[transaction.ref.producer_id, transaction.ref.number] = transaction
        else:
            last_first, last_end, last_bytes = _RANGE.unpack_from(
                packed_ranges, len(packed_ranges) - _RANGE.size
            )
            if last_end == first:  # The batch extends the last range.
                first = last_first
                stored_bytes += last_bytes
                del packed_ranges[-_RANGE.size :]
        packed_ranges += _RANGE.pack(first, end, stored_bytes)
        if number is not None:
            transaction.batches[number] = (
                reply.base_offset,
                reply.record_count,
                reply.append_time_ms,
            )
        transaction.records += reply.record_count
        self._open_rows += transaction.row_count
        self._is_open_changed = True

    def end(
        self,
        ref: TransactionRef,
        is_committed: bool,
        *,
        log_time_ms: int,
        wall_time_ms: int,
        reply: Appended | None = None,
    ) -> OpenTransaction | None:
        """Records the end, and returns the transaction if it was open. `reply` is that of the
        append which commits it."""
        key = ref.producer_id, ref.number
        if (transaction := self.open.pop(key, None)) is not None:
            self.writing.pop(key, None)
            self._open_rows -= transaction.row_count
            self._is_open_changed = True
            ref = transaction.ref
        last = self._ended.get(ref.producer_id)
        if last is None or last.number < ref.number:
            # The entry also stands for the producer's earlier transactions.
            latest_start_ms = max(ref.started_ms, last.started_ms if last else 0)
            # A start in the future would, once forgotten, refuse all transactions until then.
            started_ms = min(latest_start_ms, wall_time_ms)
            reply_fields = (
                (reply.base_offset, reply.record_count, reply.append_time_ms) if reply else ()
            )
            self._ended[ref.producer_id] = _Ended(
                ref.number, started_ms, log_time_ms, is_committed, *reply_fields
            )
            self._ended.move_to_end(ref.producer_id)
            self._forget_old(log_time_ms)
        self._is_ended_changed = True
        return transaction

    def _forget_old(self, log_time_ms: int) -> None:
        """Drops expired and surplus entries. The one just added is recent, and ends the loop."""
        while True:
            oldest = next(iter(self._ended.values()))
            is_recent = oldest.log_time_ms > log_time_ms - ENDED_MEMORY_MS
            if is_recent and len(self._ended) <= ENDED_PRODUCERS_MAX:
                return
            self._ended.popitem(last=False)
            self._forgotten_start_ms = max(self._forgotten_start_ms, oldest.started_ms)

    def correct_time(self, wall_time_ms: int) -> None:
        """Lowers the starts that a wrong clock has dated after the corrected wall time."""
        if self._ended:
            self._forgotten_start_ms = min(self._forgotten_start_ms, wall_time_ms - ENDED_MEMORY_MS)
            self._forgotten_start_ms = max(self._forgotten_start_ms, -1)
            for producer_id, ended in self._ended.items():
                if ended.started_ms > wall_time_ms:
                    self._ended[producer_id] = ended._replace(started_ms=wall_time_ms)
            self._is_ended_changed = True

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        self._is_open_changed |= bool(self.open)
        self._is_ended_changed |= bool(self._ended or self.removals)

    def freeze(self) -> list[FrozenSegment]:
        frozen: list[FrozenSegment] = []
        if self._is_open_changed:
            copies = [
                replace(one, packed_ranges=one.packed_ranges.copy(), batches=one.batches.copy())
                for one in self.open.values()
            ]
            frozen.append((_OPEN_SEGMENT, partial(_encode_open, copies) if copies else None))
        if self._is_ended_changed:
            head = _ENDED_HEAD.pack(self._forgotten_start_ms + 1, self.removals)
            frozen.append((_ENDED_SEGMENT, partial(_encode_ended, head, list(self._ended.items()))))
        self._is_open_changed = False
        self._is_ended_changed = False
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        if name == _ENDED_SEGMENT:
            forgotten_end_ms, self.removals = reader.numbers(_ENDED_HEAD)
            self._forgotten_start_ms = forgotten_end_ms - 1
            self._ended = OrderedDict((row[0], _Ended(*row[1:])) for row in reader.rest(_ENDED))
        elif name == _OPEN_SEGMENT:
            self.open = {(one.ref.producer_id, one.ref.number): one for one in _decode_open(reader)}
            writing = (item for item in self.open.items() if item[1].packed_ranges)
            self.writing = dict(sorted(writing, key=lambda item: item[1].first_offset or 0))
            self._open_rows = sum(one.row_count for one in self.open.values())
        else:
            raise UnknownFormat(f"unknown segment {name!r}")


def _encode_open(transactions: list[OpenTransaction]) -> bytes:
    parts = [VERSION_BYTE]
    for transaction in transactions:
        ref = transaction.ref
        name = transaction.ref.name.encode()
        numbers = ref.producer_id, ref.number, ref.started_ms, transaction.index
        lengths = len(name), len(transaction.packed_ranges), len(transaction.batches)
        parts.append(
            _OPEN.pack(
                *numbers,
                transaction.opened_log_ms,
                transaction.opened_ms,
                transaction.records,
                *lengths,
            )
        )
        parts += (name, bytes(transaction.packed_ranges))
        parts += [_BATCH.pack(number, *reply) for number, reply in transaction.batches.items()]
    return b"".join(parts)


def _decode_open(reader: SegmentReader) -> Iterator[OpenTransaction]:
    for head in reader.rows(_OPEN):
        producer_id, number, started_ms, *fields, name_bytes, range_bytes, batch_count = head
        ref = TransactionRef(producer_id, number, started_ms, reader.text(name_bytes))
        transaction = OpenTransaction(ref, *fields)
        transaction.packed_ranges += reader.take(range_bytes)
        rows = _BATCH.iter_unpack(reader.take(batch_count * _BATCH.size))
        transaction.batches = {row[0]: row[1:] for row in rows}
        yield transaction


def _encode_ended(head: bytes, rows: list[tuple[int, _Ended]]) -> bytes:
    return VERSION_BYTE + head + b"".join([_ENDED.pack(key, *ended) for key, ended in rows])
