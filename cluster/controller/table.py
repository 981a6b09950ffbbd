"""One table of the catalog: its rows by number, their indexes and its dirty blocks.

A table is divided into blocks of consecutive row numbers. Each block is one checkpoint segment, so
a change rewrites one small segment regardless of the cluster's size. Indexes are derived from the
rows and never stored.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from operator import attrgetter


class Table[Row]:
    """A table of immutable rows. A change replaces the row."""

    def __init__(
        self,
        name: str,
        row_type: type[Row],
        number: Callable[[Row], int] = attrgetter("number"),
        *,
        block_rows: int,
        rows_max: int = 0,
    ) -> None:
        """`block_rows` is the range of row numbers per segment, chosen so that a full segment
        serializes in far less than 5 ms. Beyond `rows_max` rows, the one with the lowest number is
        dropped; 0 means no limit."""
        self.name = name
        self.row_type = row_type
        self.block_rows = block_rows
        self.rows: dict[int, Row] = {}
        self._number = number
        self.rows_max = rows_max
        self._dirty: dict[int, None] = {}
        self._listeners: list[Callable[[Row | None, Row | None], None]] = []

    # --- indexes ---------------------------------------------------------------------------------

    def follow(self, listener: Callable[[Row | None, Row | None], None]) -> None:
        """Calls `listener(old, new)` for every change of a row. None stands for an absent row."""
        self._listeners.append(listener)

    def unique[Key: Hashable](self, key: Callable[[Row], Key]) -> dict[Key, Row]:
        """Returns an index on a unique key, which the table keeps up to date."""
        rows: dict[Key, Row] = {}

        def changed(old: Row | None, new: Row | None) -> None:
            if old is not None:
                del rows[key(old)]
            if new is not None:
                rows[key(new)] = new

        self.follow(changed)
        return rows

    def grouped[Key: Hashable](self, key: Callable[[Row], Key]) -> dict[Key, dict[int, Row]]:
        """Returns an index from a non-unique key to rows by number, which is kept up to date."""
        groups: dict[Key, dict[int, Row]] = {}

        def changed(old: Row | None, new: Row | None) -> None:
            if old is not None:
                group = groups[key(old)]
                del group[self._number(old)]
                if not group:
                    del groups[key(old)]
            if new is not None:
                groups.setdefault(key(new), {})[self._number(new)] = new

        self.follow(changed)
        return groups

    # --- rows ------------------------------------------------------------------------------------

    def put(self, row: Row) -> None:
        number = self._number(row)
        self._replace(number, row)
        self._dirty[number // self.block_rows] = None
        if 0 < self.rows_max < len(self.rows):
            self.drop(self.rows[min(self.rows)])

    def drop(self, row: Row) -> None:
        number = self._number(row)
        self._replace(number, None)
        self._dirty[number // self.block_rows] = None

    def load(self, row: Row) -> None:
        """Inserts a row from a checkpoint without marking it dirty."""
        self._replace(self._number(row), row)

    def _replace(self, number: int, new: Row | None) -> None:
        old = self.rows.get(number)
        if new is None:
            del self.rows[number]
        else:
            self.rows[number] = new
        for listener in self._listeners:
            listener(old, new)

    def sorted_rows(self) -> list[Row]:
        """Returns the rows by number. Dict order depends on history that a checkpoint loses."""
        return [self.rows[number] for number in sorted(self.rows)]

    # --- segments --------------------------------------------------------------------------------

    def segment_name(self, block: int) -> bytes:
        """Returns a name that sorts by table and then by block."""
        return f"{self.name}/{block:014x}".encode()

    def block(self, block: int) -> list[Row]:
        first = block * self.block_rows
        numbers = range(first, first + self.block_rows)
        return [self.rows[number] for number in numbers if number in self.rows]

    def blocks(self) -> list[int]:
        return sorted({number // self.block_rows for number in self.rows})

    def mark_all_dirty(self) -> None:
        self._dirty.update(dict.fromkeys(self.blocks()))

    def take_dirty(self) -> list[tuple[bytes, list[Row]]]:
        """Returns (name, rows) for each segment changed since the last call.

        A deleted segment has no rows. Rows are immutable, so they can be serialized later.
        """
        blocks = sorted(self._dirty)
        self._dirty.clear()
        return [(self.segment_name(block), self.block(block)) for block in blocks]
