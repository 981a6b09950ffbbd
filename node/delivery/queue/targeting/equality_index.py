"""Lets a new selector that tests equality skip the records that other selectors have read.

Request/reply clients use a new selector for each request. The index is a by-product of their
searches, so it reads nothing itself and stays empty on a queue without such selectors. Records are
addressed by a *block*, which is a range of offsets, and an offset delta in it. In a set of records,
bit n stands for offset delta n. A record that the index does not know is evaluated as usual.

An *identifier* is a header or property that a selector names, and a *fingerprint* is a 32-bit hash
of its value. A record cannot match `id = 'x'` if its fingerprint for `id` differs from that of 'x'.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass, field
from itertools import compress

from node.base.filters.selector import Selector, Values
from node.base.filters.selector.equalities import fingerprint
from node.partition.offset_bits import bits_at

IDENTIFIERS_MAX = 8
BYTES_MAX = 32 << 20

# These estimate memory.
_COLUMN_BYTES = 1_000
_RECORD_BYTES = 6
_FEW_FINGERPRINTS = 16  # Up to this many are searched for as bytes.
# Records that have left the queue stay indexed. They are dropped when the index exceeds this
# multiple of what it needs, plus one of the allowances below.
_STALE_FACTOR = 4
_STALE_RECORDS_MAX = 100
_STALE_BYTES_MAX = 64 << 10


@dataclass(slots=True)
class _Column:
    """Holds one identifier's fingerprints in one block, in the order in which they were read."""

    known: int = 0  # has a bit for each of `deltas`
    deltas: array[int] = field(default_factory=lambda: array("H"))
    fingerprints: array[int] = field(default_factory=lambda: array("I"))

    @property
    def size_bytes(self) -> int:
        return _COLUMN_BYTES + _RECORD_BYTES * len(self.deltas)


class EqualityIndex:
    """Holds the fingerprints of one queue's records for the most recently used identifiers."""

    def __init__(self) -> None:
        self.size_bytes = 0
        # By identifier, the least recently used first, and then by block.
        self.columns: dict[str, dict[int, _Column]] = {}

    def use(self, name: str) -> None:
        """Makes an identifier the most recently used, and evicts the oldest if there are too
        many."""
        self.columns[name] = self.columns.pop(name, {})
        if len(self.columns) > IDENTIFIERS_MAX:
            dropped = self.columns.pop(next(iter(self.columns)))
            self.size_bytes -= sum(column.size_bytes for column in dropped.values())

    def add(self, name: str, block: int, delta: int, values: Values) -> None:
        """Indexes one identifier of a record, unless it was evicted or the index is full."""
        columns = self.columns.get(name)
        if columns is None or self.size_bytes >= BYTES_MAX:
            return
        if (column := columns.get(block)) is None:
            column = columns[block] = _Column()
            self.size_bytes += _COLUMN_BYTES
        if not (column.known >> delta) & 1:
            column.known |= 1 << delta
            column.deltas.append(delta)
            column.fingerprints.append(fingerprint(values[name]))
            self.size_bytes += _RECORD_BYTES

    def forget(self, block: int) -> None:
        for columns in self.columns.values():
            if (column := columns.pop(block, None)) is not None:
                self.size_bytes -= column.size_bytes

    def prune(self, block: int, records: int) -> None:
        """Forgets a block if it indexes far more than the `records` that are left in it."""
        columns = (by_block[block] for by_block in self.columns.values() if block in by_block)
        deltas_max = _STALE_FACTOR * records + _STALE_RECORDS_MAX
        if any(len(column.deltas) > deltas_max for column in columns):
            self.forget(block)

    def trim(self, records: int) -> None:
        """Clears the index if it is far larger than the queue's `records` need. This replaces
        `prune` for a queue that does not track its blocks."""
        bytes_per_identifier = _STALE_FACTOR * _RECORD_BYTES * records + _STALE_BYTES_MAX
        if self.size_bytes > len(self.columns) * bytes_per_identifier:
            self.columns = {name: {} for name in self.columns}
            self.size_bytes = 0


class IndexedSelector:
    """Evaluates one selector, and shares what it reads with the other selectors of its queue."""

    def __init__(self, selector: Selector, index: EqualityIndex) -> None:
        self.selector = selector
        self._index = index
        equalities = selector.equalities[:IDENTIFIERS_MAX]
        # By identifier: a matching record has one of these fingerprints.
        self._wanted = {equality.name: equality.fingerprints() for equality in equalities}
        for name in self._wanted:
            index.use(name)
        # `excluded` caches its result for one block. Columns only grow, so it searches just their
        # new entries: `_searched` has each identifier's column, and its length at the last call.
        self._block = 0
        self._excluded = 0
        self._searched: dict[str, tuple[_Column, int]] = {}

    def selects(self, block: int, delta: int, values: Values) -> bool:
        """Works like `Selector.selects`. A match is not indexed, because it is about to leave."""
        if self.selector.selects(values):
            return True
        for name in self._wanted:
            self._index.add(name, block, delta, values)
        return False

    def excluded(self, block: int) -> int:
        """Returns the offset deltas of a block whose records are known not to match, as bits."""
        if block != self._block:
            self._block = block
            self._excluded = 0
            self._searched = {}
        # First exclude in bulk the new entries of each column that has no wanted fingerprint there.
        undecided = []
        for name, wanted in self._wanted.items():
            if (column := self._index.columns.get(name, {}).get(block)) is None:
                continue
            searched_column, start = self._searched.get(name, (column, 0))
            if searched_column is not column:  # The block was forgotten and indexed again.
                start = 0
            self._searched[name] = column, len(column.deltas)
            deltas = column.deltas[start:]
            if not deltas:
                continue
            fingerprints = column.fingerprints[start:]
            if self._may_contain(fingerprints, wanted):
                undecided.append((deltas, fingerprints, wanted, column.known))
            else:
                self._excluded |= _bits(deltas) if start else column.known
        # Comparing record by record is slow, and needless if another identifier has excluded them
        # all.
        for deltas, fingerprints, wanted, known in undecided:
            if known & ~self._excluded:
                differs = [value not in wanted for value in fingerprints]
                self._excluded |= _bits(array("H", compress(deltas, differs)))
        return self._excluded

    def _may_contain(self, fingerprints: array[int], wanted: frozenset[int]) -> bool:
        """Searches without a loop over the records. Bytes can also match across two fingerprints,
        so only False is certain."""
        if len(wanted) > _FEW_FINGERPRINTS:
            return not wanted.isdisjoint(fingerprints)
        data = fingerprints.tobytes()
        return any(array("I", [value]).tobytes() in data for value in wanted)


def _bits(deltas: array[int]) -> int:
    return bits_at(deltas, max(deltas) + 1) if deltas else 0
