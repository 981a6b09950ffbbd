"""Keeps the entries of a shared group's log for as long as instances refer to their batches.

An instance leaves a large batch in the group's log instead of copying it. Two kinds of *page* (a
named value in the group's on-disk state) record that, one in each direction. Their names and
contents are:

    i  topic number u64, k, base offset u64  a Reference to the command that appended a batch
    k  entry index u64                       the entry's term and size, and its Referrers

Both kinds of page are written when the entry is applied, and never change. A replay or a catch-up
can therefore repeat them, which a reference count would not survive. An instance deletes a
reference with its index row. Each replica later deletes the entries that have none left.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from itertools import islice
from typing import NamedTuple

from cluster.interfaces import CorruptRow, Engine, EngineReader, Entry, WriteBatch
from node.store.storage import keys
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.log_meta import seal, unseal
from node.store.storage.log_sizes import STORED_OVERHEAD_BYTES
from node.store.storage.raft_log import RaftLog

# A smaller batch is cheaper to copy. Readers rely on this, so it must never be raised.
REFERENCED_BYTES_MIN = 4 << 10
# An entry is read and kept as a whole. References to it are therefore used only if it is at most
# this many times as large as the copies that they replace.
ENTRY_RATIO_MAX = 8
RETAINED = b"k"  # begins the name of a retained entry's page
INDEX_MAX = 2**64 - 1
_STEP_ENTRIES = 64  # about so many are checked by one `collect`
_REFERENCE = struct.Struct("<QQI")  # the fields of a Reference
_REFERRER = struct.Struct("<QQI")  # the fields of a Referrer
_RETAINED = struct.Struct("<QI")  # term, size


class Reference(NamedTuple):
    """Locates a command in the group's log: its entry, and its index in that entry."""

    entry_index: int
    term: int
    command_index: int

    def encode(self) -> bytes:
        return _REFERENCE.pack(*self)

    @classmethod
    def decode(cls, page: bytes) -> Reference:
        return cls(*_REFERENCE.unpack(page))


class Referrer(NamedTuple):
    """A batch of an instance, and the index of its command in the entry."""

    number: int  # of the instance's topic
    base_offset: int
    command_index: int

    @property
    def page_name(self) -> bytes:
        return b"i" + self.number.to_bytes(8) + keys.REFERENCE + self.base_offset.to_bytes(8)


class RetainedEntry(NamedTuple):
    """Lists all batches that have ever referred to an entry."""

    entry_index: int
    term: int
    size: int
    referrers: Sequence[Referrer]

    def reference_of(self, referrer: Referrer) -> Reference:
        return Reference(self.entry_index, self.term, referrer.command_index)

    def encode(self) -> bytes:
        referrers = [_REFERRER.pack(*referrer) for referrer in self.referrers]
        return _RETAINED.pack(self.term, self.size) + b"".join(referrers)

    @classmethod
    def decode(cls, name: bytes, page: bytes) -> RetainedEntry:
        term, size = _RETAINED.unpack_from(page)
        referrers = [Referrer(*fields) for fields in _REFERRER.iter_unpack(page[_RETAINED.size :])]
        return cls(int.from_bytes(name[-8:]), term, size, referrers)


def retained_name(index: int) -> bytes:
    return RETAINED + index.to_bytes(8)


def is_worth_a_reference(batch_bytes: int, copies: int, entry_bytes: int) -> bool:
    is_large = batch_bytes >= REFERENCED_BYTES_MIN
    return is_large and batch_bytes * copies * ENTRY_RATIO_MAX >= entry_bytes


class RetainedEntries:
    """The garbage collector for one replica's log entries. Its methods raise CorruptRow.

    An entry is checked for references once Raft no longer needs it (below `log.first_index`), and
    again whenever it loses one. The pending checks are only in memory, so all entries are checked
    after a restart or a catch-up.

    - `first_index` is the index of the first retained entry, or INDEX_MAX if there is none.
    - `referrers` collects the batches that refer to the entry being applied. `retain` stores them.
    """

    def __init__(self, engine: Engine, log: RaftLog, checkpoints: CheckpointStore) -> None:
        self.first_index = INDEX_MAX
        self.referrers: list[Referrer] = []
        self._engine = engine
        self._log = log
        self._checkpoints = checkpoints
        self._checked_end = 0  # The entries below have had their first check.
        self._released: list[tuple[int, int]] = []  # a heap of index ranges to check again

    def reset(self) -> None:
        """Starts over with the pages of a restored checkpoint."""
        self._checked_end = 0
        self._released = []
        self._find_first(0)

    def retain(self, batch: WriteBatch, entry: Entry) -> None:
        page = RetainedEntry(entry.index, entry.term, entry.size, self.referrers).encode()
        self.put(batch, entry.index, seal(page))
        self.referrers = []

    def put(self, batch: WriteBatch, index: int, sealed_page: bytes) -> None:
        batch.put(self._checkpoints.page_key(retained_name(index)), sealed_page)
        self.first_index = min(self.first_index, index)

    def release(self, first: int, end: int) -> None:
        """Notes that entries with first <= index < end may have lost references."""
        if first < self._checked_end:
            heappush(self._released, (first, min(end, self._checked_end)))

    def indexes(self, reader: EngineReader, above: int) -> Iterator[int]:
        bounds = retained_name(above + 1), retained_name(INDEX_MAX)
        for name, _ in self._checkpoints.pages(reader, *bounds):
            yield int.from_bytes(name[-8:])

    @property
    def has_unchecked(self) -> bool:
        if self.first_index == INDEX_MAX:
            return False  # Nothing is retained, so checkpoints delete all old entries.
        first_unchecked = max(self._checked_end, self.first_index)
        return bool(self._released) or first_unchecked < self._log.first_index

    def collect(self) -> None:
        """Checks some entries, and deletes those without references. No write batch of applied
        entries may be pending."""
        batch = self._engine.new_batch()
        if self._released:
            self._check_released(batch)
        else:
            self._check_next(batch)
        self._engine.write(batch)
        self._find_first(self.first_index)

    def _check_next(self, batch: WriteBatch) -> None:
        """Gives the next entries their first check. It also deletes the entries between them,
        to which nothing has ever referred."""
        first = max(self._checked_end, self.first_index)
        entries, end = self._read(first, self._log.first_index)
        used_sizes: dict[int, int] = {}
        for entry in entries:
            if not self._drop_unused(batch, entry):
                used_sizes[entry.entry_index] = entry.size
        self._log.delete_except(batch, first, end - 1, used_sizes)
        self._checked_end = end

    def _check_released(self, batch: WriteBatch) -> None:
        """Checks some of the entries that may have lost references."""
        entries = self._take_released()
        ranges: list[tuple[int, int, int]] = []  # (first index, last index, bytes)
        for entry in entries:
            if self._drop_unused(batch, entry):
                index = entry.entry_index
                ranges.append((index, index, entry.size + STORED_OVERHEAD_BYTES))
        if ranges:
            self._log.delete_ranges(batch, ranges)

    def _take_released(self) -> list[RetainedEntry]:
        """Removes one step's worth of ranges from `_released`, and returns their entries."""
        entries: list[RetainedEntry] = []
        for _ in range(_STEP_ENTRIES):
            first, end = self._pop_released_range()
            in_range, reached = self._read(first, end)
            entries += in_range
            if reached < end:
                heappush(self._released, (reached, end))
            if len(entries) >= _STEP_ENTRIES or not self._released:
                break
        return entries

    def _pop_released_range(self) -> tuple[int, int]:
        """Pops the lowest range, merged with all that overlap or touch it."""
        first, end = heappop(self._released)
        while self._released:
            next_first, next_end = self._released[0]
            if next_first > end:
                break
            heappop(self._released)
            end = max(end, next_end)
        return first, end

    def _read(self, first: int, end: int) -> tuple[list[RetainedEntry], int]:
        """Returns one step of the retained entries in a range, and the index at which it ends."""
        pages = self._checkpoints.scan_pages(retained_name(first), retained_name(end))
        entries = [RetainedEntry.decode(*page) for page in islice(pages, _STEP_ENTRIES)]
        if len(entries) == _STEP_ENTRIES:
            end = entries[-1].entry_index + 1
        return entries, end

    def _drop_unused(self, batch: WriteBatch, entry: RetainedEntry) -> bool:
        """Deletes the entry's page and returns True, unless a reference is left."""
        for referrer in entry.referrers:
            try:
                stored = self._engine.get(self._checkpoints.page_key(referrer.page_name))
                if stored and unseal(stored) == entry.reference_of(referrer).encode():
                    return False
            except CorruptRow, ValueError:
                return False  # A damaged reference may be live. The next read starts its repair.
        batch.delete(self._checkpoints.page_key(retained_name(entry.entry_index)))
        return True

    def _find_first(self, index: int) -> None:
        """Sets `first_index` to the first retained entry from `index` on."""
        pages = self._checkpoints.scan_pages(retained_name(index), retained_name(INDEX_MAX))
        self.first_index = next((int.from_bytes(name[1:]) for name, _ in pages), INDEX_MAX)
