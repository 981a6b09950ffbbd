"""Remembers the dedup ids of stateless callers, so that a repeated record is not stored again.

The window is bounded by count and, optionally, by age in log time. Ids are numbered on arrival and
kept in blocks of 1,024. A full block never changes, so a checkpoint writes only the blocks that
grew and deletes the expired ones. One number in the core segment marks the expired part of the
oldest block. A single ordered dict would have to be rewritten whenever its oldest id is dropped.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, pairwise

from node.partition import commands as c
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader, UnknownFormat

# A batch with ids becomes commands of at most this many records, which bounds the time of an apply.
COMMAND_RECORDS_MAX = 5_000

_PREFIX = b"dedup/"
_BLOCK_IDS = 1_024
_COUNT = struct.Struct("<I")

# One command drops at most this many ids, so that shrinking the window causes no long pause.
_DROPS_PER_COMMAND_MAX = 64


@dataclass(slots=True, eq=False)
class _Block:
    """Holds up to 1,024 ids as append-only columns, in the order of their numbers."""

    ids: list[bytes] = field(default_factory=list)
    offsets: array[int] = field(default_factory=lambda: array("Q"))
    append_times_ms: array[int] = field(default_factory=lambda: array("Q"))
    # The window of a drained record can have begun before the log.
    log_times_ms: array[int] = field(default_factory=lambda: array("q"))

    def copy(self) -> _Block:
        return _Block(self.ids[:], self.offsets[:], self.append_times_ms[:], self.log_times_ms[:])


class DedupWindow:
    """Holds the ids with `first` <= number < `next`."""

    def __init__(self) -> None:
        self.first = 0
        self.next = 0
        self._numbers: dict[bytes, int] = {}  # the latest number of each id
        self._blocks: dict[int, _Block] = {}  # by id number // _BLOCK_IDS
        self._dirty: dict[int, None] = {}  # blocks changed or deleted since the last checkpoint

    @property
    def count(self) -> int:
        return self.next - self.first

    @property
    def oldest_log_time_ms(self) -> int | None:
        """The log time at which the oldest id arrived, or None if the window is empty."""
        if self.first == self.next:
            return None
        return self._blocks[self.first // _BLOCK_IDS].log_times_ms[self.first % _BLOCK_IDS]

    def check(
        self, dedup_id: bytes, settings: c.Settings, log_time_ms: int
    ) -> c.Appended | c.CommandRefused | None:
        """Returns the reply to the record, or None if its id is new and `appended` may follow."""
        if settings.dedup_window_count == 0:
            text = "dedup_window_count of the topic is 0"
            return c.CommandRefused(c.Reason.FEATURE_NOT_ENABLED, text, feature="dedup_id")
        known = self.find(dedup_id, settings, log_time_ms)
        if known is not None:
            return known
        if settings.dedup_overflow is not c.DedupOverflow.REFUSE:
            return None
        self._drop(settings, log_time_ms, room=self.count)  # This drops only expired ids.
        if self.count < settings.dedup_window_count:
            return None
        text = f"{self.count} dedup ids are remembered, the topic's maximum"
        return c.CommandRefused(c.Reason.DEDUP_FULL, text)

    def find(self, dedup_id: bytes, settings: c.Settings, log_time_ms: int) -> c.Appended | None:
        """Returns the reply to the first record with this id, if that is still in the window."""
        number = self._numbers.get(dedup_id)
        if number is None:
            return None
        block = self._blocks[number // _BLOCK_IDS]
        at = number % _BLOCK_IDS
        if _has_expired(block.log_times_ms[at], settings, log_time_ms):
            return None
        return c.Appended(block.offsets[at], 1, block.append_times_ms[at], duplicate=True)

    def appended(
        self,
        dedup_id: bytes,
        settings: c.Settings,
        *,
        offset: int,
        append_time_ms: int,
        log_time_ms: int,
    ) -> None:
        """Remembers an id that `check` has accepted. With EVICT_OLDEST, it evicts old ones."""
        is_evicting = settings.dedup_overflow is c.DedupOverflow.EVICT_OLDEST
        room = settings.dedup_window_count - 1 if is_evicting else self.count
        self._drop(settings, log_time_ms, room=room)
        number = self.next
        block_number = number // _BLOCK_IDS
        block = self._blocks.get(block_number)
        if block is None:
            block = self._blocks[block_number] = _Block()
        block.ids.append(dedup_id)
        block.offsets.append(offset)
        block.append_times_ms.append(append_time_ms)
        block.log_times_ms.append(log_time_ms)
        assert len(block.ids) == number % _BLOCK_IDS + 1, f"dedup block {block_number} has holes"
        self._dirty[block_number] = None
        self._numbers[dedup_id] = number
        self.next = number + 1

    def remember(self, command: c.RememberIds, settings: c.Settings, now: c.Stamp) -> None:
        """Adds ids that were first used at another broker, dated by that use. Such an id may expire
        before the ids ahead of it, and `find` then ignores it until those are dropped."""
        for dedup_id, offset, sent_at_ms in zip(
            command.ids, command.offsets, command.sent_at_ms, strict=True
        ):
            since_ms = now.log_time_ms - max(0, now.wall_time_ms - sent_at_ms)
            if self.check(dedup_id, settings, now.log_time_ms) is None:
                self.appended(
                    dedup_id,
                    settings,
                    offset=offset,
                    append_time_ms=sent_at_ms,
                    log_time_ms=since_ms,
                )

    def accepts_all(self, ids: Sequence[bytes], settings: c.Settings) -> bool:
        """Returns True if every record has a new id and the window certainly holds them all."""
        room = settings.dedup_window_count
        if settings.dedup_overflow is c.DedupOverflow.REFUSE:
            room -= self.count
        distinct = set(ids)
        return (
            len(distinct) == len(ids) <= room
            and b"" not in distinct
            and self._numbers.keys().isdisjoint(ids)
        )

    def appended_all(
        self,
        ids: Sequence[bytes],
        settings: c.Settings,
        *,
        offset: int,
        append_time_ms: int,
        log_time_ms: int,
    ) -> None:
        """Remembers ids that `accepts_all` let pass, for consecutive records from `offset` on."""
        is_evicting = settings.dedup_overflow is c.DedupOverflow.EVICT_OLDEST
        room = settings.dedup_window_count - len(ids) if is_evicting else self.count
        self._drop(settings, log_time_ms, room=room, count_max=len(ids) + _DROPS_PER_COMMAND_MAX)
        self._numbers.update(zip(ids, range(self.next, self.next + len(ids)), strict=True))
        done = 0
        while done < len(ids):
            block_number, at = divmod(self.next, _BLOCK_IDS)
            if not at:
                self._blocks[block_number] = _Block()
            block = self._blocks[block_number]
            count = min(_BLOCK_IDS - at, len(ids) - done)
            block.ids += ids[done : done + count]
            block.offsets.extend(range(offset + done, offset + done + count))
            block.append_times_ms += array("Q", (append_time_ms,)) * count
            block.log_times_ms += array("q", (log_time_ms,)) * count
            self._dirty[block_number] = None
            self.next = self.next + count
            done = done + count

    def is_whole(self) -> bool:
        """Returns whether the restored blocks match the restored bounds."""
        kept_from = self.first - self.first % _BLOCK_IDS
        return sum(len(block.ids) for block in self._blocks.values()) == self.next - kept_from

    def _drop(
        self,
        settings: c.Settings,
        log_time_ms: int,
        *,
        room: int,
        count_max: int = _DROPS_PER_COMMAND_MAX,
    ) -> None:
        """Drops the oldest ids while they have expired or more than `room` remain."""
        for _ in range(count_max):
            if self.first == self.next:
                return
            block_number, at = divmod(self.first, _BLOCK_IDS)
            block = self._blocks[block_number]
            has_room = self.next - self.first <= room
            if has_room and not _has_expired(block.log_times_ms[at], settings, log_time_ms):
                return
            dedup_id = block.ids[at]
            # An id that expired before it was dropped may have been stored again since.
            if self._numbers[dedup_id] == self.first:
                del self._numbers[dedup_id]
            self.first += 1
            if at == _BLOCK_IDS - 1:
                del self._blocks[block_number]
                self._dirty[block_number] = None

    def mark_all_changed(self) -> None:
        self._dirty.update(dict.fromkeys(self._blocks))

    def freeze(self) -> list[FrozenSegment]:
        frozen: list[FrozenSegment] = []
        for number in self._dirty:
            name = _PREFIX + b"%016x" % number
            block = self._blocks.get(number)
            if block is None:
                frozen.append((name, None))
                continue
            snapshot = block if len(block.ids) == _BLOCK_IDS else block.copy()
            frozen.append((name, partial(_encode, snapshot)))
        self._dirty = {}
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        """Loads one block. Blocks arrive in ascending order, after `first` and `next` are set."""
        block_number = int(name.removeprefix(_PREFIX), 16)
        block = self._blocks[block_number] = _decode(name, data)
        for id_number, dedup_id in enumerate(block.ids, block_number * _BLOCK_IDS):
            if id_number >= self.first:
                self._numbers[dedup_id] = id_number


def _has_expired(log_time_ms: int, settings: c.Settings, now_ms: int) -> bool:
    window_ms = settings.dedup_window_ms
    return window_ms > 0 and now_ms - log_time_ms >= window_ms


def _encode(block: _Block) -> bytes:
    count = len(block.ids)
    return b"".join(
        (
            VERSION_BYTE,
            _COUNT.pack(count),
            struct.pack(f"<{count}Q", *block.offsets),
            struct.pack(f"<{count}Q", *block.append_times_ms),
            struct.pack(f"<{count}q", *block.log_times_ms),
            bytes(map(len, block.ids)),
            *block.ids,
        )
    )


def _decode(name: bytes, data: bytes) -> _Block:
    reader = SegmentReader(name, data)
    block = _Block()
    (count,) = reader.numbers(_COUNT)
    for column in (block.offsets, block.append_times_ms, block.log_times_ms):
        column.extend(reader.numbers(struct.Struct(f"<{count}{column.typecode}")))
    lengths = reader.take(count)
    ids = reader.take(sum(lengths))
    if not reader.is_at_end:
        raise UnknownFormat(f"segment {name!r} has bytes after its last id")
    block.ids = [ids[begin:end] for begin, end in pairwise(accumulate(lengths, initial=0))]
    return block
