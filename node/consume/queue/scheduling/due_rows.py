"""When waiting rows of a queue may be leased.

Records that were produced with a delay share a row if they are due at about the same time, and the
farther away, the less exactly (`row_due_ms` of sorting.py). So there are some rows for each batch,
whatever the delays are. A row is due before the first of its records; then their times are read
again from what is stored. Rejected: a row for each time. 100,000 records with delays of their own
filled the queue, and nothing was delivered until one of them was due.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from heapq import heappop, heappush

from node.consume.queue.scheduling.sorting import due_times_ms, is_row_early
from node.partition.offset_bits import bits_at
from node.partition.queue import Queue
from node.partition.queue_rows import Waiting
from node.replica.store import PartitionStore

SHARED_RECORDS_MAX = 1_000  # in a row that is early: their times are read at once
_ROWS_AT_ONCE = 5_000  # 25 ms; a new leader finds up to 200,000 that are overdue


@dataclass(slots=True)
class _Later:
    """Records of a row that are not due: `bits` of all, and of those with the same time, the last
    ones first."""

    bits: int
    groups: list[tuple[int, int]]


class DueRows:
    """Of one queue, for its leader."""

    def __init__(self, queue: Queue, store: PartitionStore) -> None:
        self._queue = queue
        self._store = store
        self._times: list[tuple[int, int]] = []  # heap: wall time, id of a waiting row
        self._later: dict[int, _Later] = {}  # by row

    @property
    def next_at_ms(self) -> int | None:
        """The wall time at which a row is due."""
        return self._times[0][0] if self._times else None

    def add(self, row_id: int, due_at_ms: int) -> None:
        heappush(self._times, (due_at_ms, row_id))

    def take(self, wall_time_ms: int) -> Iterator[int]:
        """Rows with records that are due since they were taken last. Not all if they are many, or
        much has to be read: then `next_at_ms` is past. Raises CorruptRow."""
        read, rows_left = 0, _ROWS_AT_ONCE
        while rows_left and read < SHARED_RECORDS_MAX:
            if not self._times or self._times[0][0] > wall_time_ms:
                break
            rows_left -= 1
            _, row_id = self._times[0]
            row = self._queue.waiting.get(row_id)
            if row is not None and row_id not in self._later and is_row_early(row):
                read += row.bits.bit_count()
                self._later[row_id] = self._read_times(row)
            heappop(self._times)
            if row is None:
                self._later.pop(row_id, None)
            elif self._is_due(row_id, wall_time_ms):
                yield row_id

    def not_due(self, row_id: int) -> int:
        """The row's records that have to wait, as bits."""
        later = self._later.get(row_id)
        return 0 if later is None else later.bits

    def _is_due(self, row_id: int, wall_time_ms: int) -> bool:
        """Whether some of its records are, that were not before."""
        later = self._later.get(row_id)
        if later is None:
            return True
        before = later.bits
        while later.groups and later.groups[-1][0] <= wall_time_ms:
            later.bits ^= later.groups.pop()[1]
        if later.groups:
            self.add(row_id, later.groups[-1][0])
        else:
            del self._later[row_id]
        return later.bits != before

    def _read_times(self, row: Waiting) -> _Later:
        is_in_row = f"{row.bits:b}"[::-1]
        count = len(is_in_row)
        places: dict[int, list[int]] = {}
        for stored in self._store.index.rows(row.base_offset):
            first = stored.base_offset - row.base_offset
            if first >= count:
                break
            for place, due_ms in enumerate(due_times_ms(stored), first):
                if 0 <= place < count and is_in_row[place] == "1":
                    places.setdefault(due_ms, []).append(place)
        groups = ((due_ms, bits_at(its, count)) for due_ms, its in places.items())
        return _Later(row.bits, sorted(groups, reverse=True))
