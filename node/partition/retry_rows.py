"""Where very many records wait for a retry, those that failed alike share a row.

When what a program depends on is away for an hour, each of its records fails alone. A row for each
would fill the queue, and then it delivers nothing, not even what has not been tried. So above a
number of rows they share them, and it is forgotten when and why the single attempts failed.
"""

from __future__ import annotations

from dataclasses import replace

from node.partition.queue_rows import ROWS_PER_BLOCK, Waiting

_OFFSETS_MAX = 4_096  # from the first to the last record of a row
_NEWEST = 256  # ids of rows that may be joined: every replica has to find the same ones
_MINUTE_MS = 60_000

_Fate = tuple[int, ...]


class RetryRows:
    """Merges failed records into a queue's waiting rows once there are `rows_max` of them.

    An instance serves one turn and updates the queue's `waiting` and `changed_blocks` in place.
    """

    def __init__(
        self, waiting: dict[int, Waiting], changed_blocks: dict[int, None], rows_max: int
    ) -> None:
        self._waiting = waiting
        self._changed_blocks = changed_blocks
        self._is_off = not rows_max or len(waiting) < rows_max
        self._rows: dict[_Fate, int] | None = None

    def join(self, failed: Waiting, now_ms: int, next_id: int) -> bool:
        """Put its records into a row that is there. Where there is none, and there are many, what
        it keeps of its attempts goes, so that others can join it."""
        if self._is_off or failed.due_at_ms <= now_ms:
            return False
        if self._rows is None:
            newest = range(max(1, next_id - _NEWEST), next_id)
            rows = ((row_id, self._waiting.get(row_id)) for row_id in newest)
            self._rows = {_fate(row): row_id for row_id, row in rows if row and _is_shared(row)}
        fate = _fate(failed)
        row_id = self._rows.get(fate, 0)
        row = self._waiting.get(row_id)
        if row is not None:
            first = min(row.base_offset, failed.base_offset)
            bits = row.bits << (row.base_offset - first)
            bits |= failed.bits << (failed.base_offset - first)
            if bits.bit_length() <= _OFFSETS_MAX:
                self._waiting[row_id] = replace(row, base_offset=first, bits=bits)
                self._changed_blocks[row_id // ROWS_PER_BLOCK] = None
                return True
        failed.history = replace(failed.history, attempts=())
        self._rows[fate] = next_id  # it will be this one
        return False


def _is_shared(row: Waiting) -> bool:
    """Nothing is known of the attempts of its records that may differ."""
    return row.history.failed_attempts > 0 and not row.history.attempts


def _fate(row: Waiting) -> _Fate:
    history = row.history
    return (
        history.delivery_count,
        history.failed_attempts,
        history.failed_at_ms // _MINUTE_MS,
        history.priority,
        history.expires_at_ms,
        history.tenant,
        row.due_at_ms,
    )
