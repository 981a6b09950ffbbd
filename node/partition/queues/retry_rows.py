"""Lets failed records share waiting rows when very many of them wait for a retry.

During a long downstream outage, each record fails on its own. A row for each would fill the queue,
which would then deliver nothing, not even untried records. Above `QueueTurn.retry_rows_max` rows,
similar records therefore share a row, and lose the times and reasons of their failed attempts.
"""

from __future__ import annotations

from dataclasses import replace

from node.partition.queues.rows import Waiting
from node.partition.queues.tables import WaitingTable

_OFFSETS_MAX = 4_096  # from the first to the last record of a row
_NEWEST_IDS = 256  # Candidates are chosen by id, so that every replica finds the same ones.
_MINUTE_MS = 60_000


class RetryRows:
    """Merges the records that fail during one turn into a queue's newest waiting rows."""

    def __init__(self, waiting: WaitingTable) -> None:
        self._waiting = waiting
        self._row_ids: dict[tuple[int, ...], int] | None = None  # by merge key

    def join(self, failed: Waiting, now_ms: int) -> bool:
        """Merges delayed records into an existing row, or returns False if the caller must add
        them. If no row fits, `failed` loses its attempts, so that later records can join it."""
        if failed.due_at_ms <= now_ms:
            return False
        next_id = self._waiting.ids.next
        if self._row_ids is None:
            rows = ((n, self._waiting.get(n)) for n in range(next_id - _NEWEST_IDS, next_id))
            self._row_ids = {_merge_key(row): n for n, row in rows if row and _is_shared(row)}
        key = _merge_key(failed)
        row_id = self._row_ids.get(key, 0)
        if (row := self._waiting.get(row_id)) is not None:
            first = min(row.base_offset, failed.base_offset)
            bits = row.bits << (row.base_offset - first)
            bits |= failed.bits << (failed.base_offset - first)
            if bits.bit_length() <= _OFFSETS_MAX:
                merged = replace(row, base_offset=first, bits=bits)
                self._waiting.enlarge(row_id, merged, failed.bits.bit_count())
                return True
        failed.history = replace(failed.history, attempts=())
        self._row_ids[key] = next_id  # The caller adds it under this id.
        return False


def _is_shared(row: Waiting) -> bool:
    """Returns whether the row has failed but keeps no details that could differ between records."""
    return row.history.failed_attempts > 0 and not row.history.attempts


def _merge_key(row: Waiting) -> tuple[int, ...]:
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
