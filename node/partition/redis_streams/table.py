"""Holds the state that lets a partition serve as a Redis stream, whose *entries* are its records.

None of it grows with their number. A *writer* is an id under which a node sends numbered changes.
The entry id `ms`-`seq` is held as the number `ms << 64 | seq`.
"""

from __future__ import annotations

import struct
from functools import partial
from typing import NamedTuple

from node.partition.redis_streams.expiry import EXPIRY_NAME, Expiry
from node.partition.redis_streams.ids import ID_BYTES, pack_id, pack_range, unpack_id
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader
from node.partition.time_corrections import TimeCorrections
from node.partition.transactions import Key

WRITERS_MAX = 1_024

_HEAD_NAME = b"entries/head"
_TIMES_NAME = b"entries/times"
_WRITER_PREFIX = b"entries/writer/"
_UNDECIDED_NAME = b"entries/undecided"
# last_id, max_deleted_id, added_shift, added_end, and the partition's end at the upgrade
_HEAD = struct.Struct("<16s16sqQQ")
_UNDECIDED = struct.Struct("<QQ16s")  # a transaction's producer id, number and highest entry id
_WRITER_HEAD = struct.Struct("<QQ")  # of a LatestChange, whose result follows
_EMPTY_HEAD = VERSION_BYTE + bytes(_HEAD.size)


class LatestChange(NamedTuple):
    number: int  # given by the writer
    entry_index: int  # in the Raft log
    result: bytes  # a serialized EntryResult


class EntryTable:
    """The ids and counters of a stream. It is inactive and empty below machine version 13.

    - `last_id` is at least the id of every record, including those of open transactions.
    - `added_shift` is what XSETID has added to the count of all entries ever.
    - `added_end` is the offset after the last record that XADD has stored.
    - `writers` has the latest change of each writer, so that a repeat gets the same result.
    - `undecided` has the highest id of each open transaction whose abort may lower `last_id`.
    """

    def __init__(self, *, is_active: bool) -> None:
        self.is_active = is_active
        self.last_id = 0
        self.max_deleted_id = 0
        self.added_shift = 0
        self.added_end = 0
        self.writers: dict[int, LatestChange] = {}
        self.undecided: dict[Key, int] = {}
        self.expiry = Expiry()
        self._decided_id = 0  # It is valid only while `undecided` has rows.
        self._is_undecided_changed = False
        # Records from before the upgrade derive their ids from their append times. Ids must not
        # change, so they use the clock corrections as of the upgrade.
        self._end_at_upgrade = 0
        self._corrections_at_upgrade = TimeCorrections()
        self._changed_writers: dict[int, None] = {}
        self._stored_head = _EMPTY_HEAD

    def activate(self, next_offset: int, wall_time_ms: int, corrections: TimeCorrections) -> None:
        """Applies the upgrade to machine version 13. New ids follow those of existing records."""
        self.is_active = True
        if next_offset:
            self.last_id = (wall_time_ms << 64) | (next_offset - 1)
            self._end_at_upgrade = next_offset
            self._corrections_at_upgrade = corrections.copy()

    def implied_id(self, offset: int, stored_time_ms: int) -> int:
        """Returns the id of a record whose index row names none."""
        if offset < self._end_at_upgrade:
            stored_time_ms = self._corrections_at_upgrade.append_time_ms(offset, stored_time_ms)
        return stored_time_ms << 64 | offset

    def take_next(self, count: int) -> bytes:
        """Returns the range of ids that directly follows the last one."""
        self.last_id += count
        return pack_range(self.last_id - count + 1, count)

    @property
    def decided_id(self) -> int:
        """What `last_id` will be if all open transactions abort."""
        return self._decided_id if self.undecided else self.last_id

    def note_undecided(self, transaction: Key, decided_id: int) -> None:
        """Notes that an open transaction took the last id, given the earlier `decided_id`."""
        self.undecided[transaction] = self.last_id
        self._decided_id = decided_id
        self._is_undecided_changed = True

    def note_decided(self) -> None:
        """Notes that no abort can free the last id, and therefore none below it."""
        self._is_undecided_changed |= bool(self.undecided)
        self.undecided.clear()

    def end_transaction(self, transaction: Key, *, is_committed: bool) -> None:
        """An abort frees the transaction's ids, so that its retry can use them."""
        if (highest_id := self.undecided.pop(transaction, None)) is None:
            return
        self._is_undecided_changed = True
        if is_committed:
            self._decided_id = max(self._decided_id, highest_id)
        else:
            self.last_id = max([self._decided_id, *self.undecided.values()])

    def note_change(self, writer: int, change: LatestChange) -> None:
        """Remembers a writer's change. Beyond WRITERS_MAX, the least recent writer is forgotten."""
        self.writers[writer] = change
        self._changed_writers[writer] = None
        if len(self.writers) > WRITERS_MAX:
            oldest = min(self.writers, key=lambda one: (self.writers[one].entry_index, one))
            del self.writers[oldest]
            self._changed_writers[oldest] = None

    def mark_all_changed(self) -> None:
        self._stored_head = _EMPTY_HEAD
        self._is_undecided_changed |= bool(self.undecided)
        self._corrections_at_upgrade.mark_all_changed()
        self.expiry.mark_all_changed()
        self._changed_writers.update(dict.fromkeys(self.writers))

    def freeze(self) -> list[FrozenSegment]:
        """Returns each changed segment with a function that encodes it, or None to delete it."""
        frozen: list[FrozenSegment] = [
            (_TIMES_NAME, encode_times) for _, encode_times in self._corrections_at_upgrade.freeze()
        ]
        ids = pack_id(self.last_id), pack_id(self.max_deleted_id)
        head = VERSION_BYTE + _HEAD.pack(
            *ids, self.added_shift, self.added_end, self._end_at_upgrade
        )
        if head != self._stored_head:
            self._stored_head = head
            frozen.append((_HEAD_NAME, None if head == _EMPTY_HEAD else lambda: head))
        if self._is_undecided_changed:
            self._is_undecided_changed = False
            rows = partial(_encode_undecided, self._decided_id, self.undecided.copy())
            frozen.append((_UNDECIDED_NAME, rows if self.undecided else None))
        changed, self._changed_writers = self._changed_writers, {}
        for writer in changed:
            change = self.writers.get(writer)
            encode = None if change is None else partial(_encode, change)
            frozen.append((_WRITER_PREFIX + b"%016x" % writer, encode))
        return frozen + self.expiry.freeze()

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        if name == _TIMES_NAME:
            self._corrections_at_upgrade.restore(name, data)
        elif name == EXPIRY_NAME:
            self.expiry.restore(reader)
        elif name == _HEAD_NAME:
            last, deleted, *numbers = reader.numbers(_HEAD)
            self.last_id = unpack_id(last)
            self.max_deleted_id = unpack_id(deleted)
            self.added_shift, self.added_end, self._end_at_upgrade = numbers
            self._stored_head = data
        elif name == _UNDECIDED_NAME:
            self._decided_id = unpack_id(reader.take(ID_BYTES))
            self.undecided = {
                (producer_id, number): unpack_id(highest_id)
                for producer_id, number, highest_id in reader.rest(_UNDECIDED)
            }
        else:
            number, index = reader.numbers(_WRITER_HEAD)
            writer = int(name.removeprefix(_WRITER_PREFIX), 16)
            result = data[len(VERSION_BYTE) + _WRITER_HEAD.size :]
            self.writers[writer] = LatestChange(number, index, result)


def _encode_undecided(decided_id: int, highest_ids: dict[Key, int]) -> bytes:
    rows = (_UNDECIDED.pack(*key, pack_id(highest_id)) for key, highest_id in highest_ids.items())
    return VERSION_BYTE + pack_id(decided_id) + b"".join(rows)


def _encode(change: LatestChange) -> bytes:
    return VERSION_BYTE + _WRITER_HEAD.pack(change.number, change.entry_index) + change.result
