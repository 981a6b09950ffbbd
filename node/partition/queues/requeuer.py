"""Requeues or dead-letters the records whose lease has ended without an acknowledgement.

To *give up* records is to make them dead letters. A *row* is a lease or a group of waiting records,
which share one *history* of deliveries and failures. The methods take a row and the `bits` of some
of its records: bit i stands for the row's base offset + i. `after_loss` explains *suspects*.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from node.partition.accounts.account import Cause
from node.partition.queues.old_versions import DEAD_LETTER_RETRY_MS, retries_dead_letters
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DeadLetters, History, Lease, Waiting, with_expiry
from node.partition.queues.update import (
    CLIENT_EXPIRED,
    FINAL_REASONS,
    LEASE_EXPIRED,
    STORED_BY_ADAPTER,
    QueueUpdate,
)

# Isolation costs a round trip per record, and most losses are not caused by a record. A larger
# window is therefore redelivered normally once before its records become suspects.
SUSPECTS_AT_FIRST_LOSS_MAX = 256

_OFFSETS_MAX = 4_096  # from the first to the last record of a row
_NEWEST_IDS = 256  # Rows to merge into are chosen by id, so that every replica finds the same ones.
_MINUTE_MS = 60_000

SEPARATE_LETTER_ROWS_MAX = 10_000  # Beyond these, similar dead letters share rows.


class Requeuer:
    """Applies the retry rules of one update to records that the caller has removed from their row.

    A consumer may be lost with 100,000 leases, most of which have equal histories. The last history
    that was derived is therefore cached, and the new rows share it.
    """

    def __init__(self, queue: Queue, update: QueueUpdate, now_ms: int) -> None:
        self._queue = queue
        self._update = update
        self._now_ms = now_ms  # wall time
        self._machine_version = queue.context.machine_version
        self._disconnected = frozenset(update.disconnected)
        is_crowded = 0 < update.retry_rows_max <= len(queue.waiting)
        self._retry_rows = RetryRows(queue, update) if is_crowded else None
        # The caches of `_with_failure` and `after_loss`: the last arguments, and their result.
        self._failure_key: tuple[History, str | None] | None = None
        self._failure_result: History | None = None
        self._loss_key: tuple[History, int, bool] | None = None
        self._loss_result: tuple[History, bool] | None = None

    def requeue(
        self, row: Lease | Waiting, bits: int, due_at_ms: int = 0, reason: str | None = None
    ) -> None:
        """Makes records wait. Any `reason`, even an empty one, counts as a failed attempt."""
        history = row.history if reason is None else self._with_failure(row.history, reason)
        waiting = Waiting(row.base_offset, bits, history, due_at_ms)
        if reason is None:
            self._queue.context.counts.released_records += bits.bit_count()
        elif self._retry_rows is not None and self._retry_rows.join(waiting, self._now_ms):
            return
        self._queue.waiting.add(waiting)

    def fail(
        self,
        row: Lease | Waiting,
        bits: int,
        reason: str,
        due_at_ms: int = 0,
        *,
        cause: Cause = Cause.DELIVERY_LIMIT,
    ) -> None:
        """Counts a failed attempt, and gives the records up if it was their last."""
        counts = self._queue.context.counts
        counts.failed_records += bits.bit_count()
        is_last_attempt = 0 < self._update.failed_attempts_max <= row.history.failed_attempts + 1
        if not is_last_attempt:
            self.requeue(row, bits, due_at_ms, reason)
            return
        if self._machine_version >= features.DROP_COUNTS:
            self._queue.dropped.attempt_limit += bits.bit_count()
            counts.attempt_limit_dropped_records += bits.bit_count()
        self.give_up(row, bits, reason, cause=cause)

    def take_from_lost(
        self, lease: Lease, bits: int, reason: str, held_records: int, *, is_alone: bool
    ) -> None:
        """Requeues or gives up records of a lost consumer that held `held_records` in all."""
        history = lease.history
        has_failed = True
        if self._machine_version >= features.SUSPECTS and not self._blames_all(lease.session):
            key = (history, held_records, is_alone)
            has_limit = self._update.failed_attempts_max > 0
            if self._loss_result is None or self._loss_key != key:
                self._loss_result = after_loss(
                    history, held_records=held_records, is_alone=is_alone, has_limit=has_limit
                )
                self._loss_key = key
            history, has_failed = self._loss_result
        row = Waiting(lease.base_offset, bits, history, 0)
        if has_failed:
            self.fail(row, bits, reason)
        else:
            self.requeue(row, bits)

    def _blames_all(self, session: int) -> bool:
        """Returns whether the loss of a session is a failed attempt for each of its records."""
        update = self._update
        if self._machine_version < features.UNSEEN_RECORDS or not update.failed_attempts_max:
            return update.counts_every_delivery
        return update.counts_every_delivery and session not in self._disconnected

    def discard(self, row: Waiting, bits: int, reason: str, cause: Cause) -> None:
        """Gives up records that have not failed, or settles them if `reason` is empty."""
        if reason:
            self.give_up(row, bits, reason, cause=cause, has_failed=False)
        else:
            self._queue.settled.add(row.base_offset, bits)
            self._queue.count_removed(cause, row.base_offset, bits, self._now_ms)

    def give_up(
        self,
        row: Lease | Waiting,
        bits: int,
        reason: str,
        headers: bytes = b"",
        *,
        cause: Cause = Cause.REJECTION,
        has_failed: bool = True,
    ) -> None:
        """Turns records into dead letters. `Queue.is_backpressured` bounds their rows."""
        letters = self._queue.dead_letters
        now_ms = self._now_ms
        if self._machine_version < features.ACCOUNTS:
            cause = Cause.UNSPECIFIED
        elif cause is Cause.REJECTION and reason == CLIENT_EXPIRED:
            cause = Cause.TTL
        elif cause is Cause.REJECTION and self._is_final(reason):
            cause, is_kept = FINAL_REASONS[reason]
            self._queue.settled.add(row.base_offset, bits)
            self._queue.count_removed(cause, row.base_offset, bits, now_ms, is_dead_letter=is_kept)
            return
        if retries_dead_letters(letters.records, self._machine_version):
            # Old machine versions limit the dead letters here, and let further records wait.
            self.requeue(row, bits, now_ms + DEAD_LETTER_RETRY_MS, reason if has_failed else None)
            return
        self._queue.context.counts.dead_letters += bits.bit_count()
        history = self._with_failure(row.history, reason) if has_failed else row.history
        number = letters.next_number
        added = DeadLetters(row.base_offset, bits, history, number, now_ms, reason, headers, cause)
        is_crowded = len(letters) >= SEPARATE_LETTER_ROWS_MAX
        # The leader looks for expired leases among new rows, to answer late settlements.
        may_join = self._machine_version >= features.OWED_LETTERS and reason != LEASE_EXPIRED
        if not (is_crowded and may_join and letters.join_last(added)):
            letters.add(added)

    def _is_final(self, reason: str) -> bool:
        """Returns whether a protocol adapter has rejected the record as needing no dead letter."""
        if reason == STORED_BY_ADAPTER:
            return self._machine_version < features.DEAD_LETTER_OUTCOMES
        return reason in FINAL_REASONS

    def _with_failure(self, history: History, reason: str) -> History:
        kept_reason = reason if self._update.keeps_attempts else None
        key = history, kept_reason
        if self._failure_result is None or self._failure_key != key:
            self._failure_result = history.failed(self._now_ms, kept_reason)
            self._failure_key = key
        return self._failure_result


def after_loss(
    history: History, *, held_records: int, is_alone: bool, has_limit: bool
) -> tuple[History, bool]:
    """Returns the new history of a lost consumer's lease, and whether the attempt has failed.

    `held_records` counts the consumer's records in this partition. `is_alone` means that it is
    known to have held no other record in any partition. `has_limit` refers to failed attempts.

    A consumer that dies holding many records does not reveal which one killed it. Charging all of
    them would dead-letter the whole window. They become suspects instead: the leader leases each
    one to a consumer that holds nothing else, so that the next loss identifies the record.
    """
    if history.is_suspect or (is_alone and has_limit):
        return replace(history, was_lost=True, is_suspect=True), True
    is_suspect = history.was_lost or (has_limit and held_records <= SUSPECTS_AT_FIRST_LOSS_MAX)
    # Without a limit, a charge cannot dead-letter an innocent record.
    return replace(history, was_lost=True, is_suspect=is_suspect), not has_limit


class RetryRows:
    """Merges the records that fail during one turn into a queue's newest waiting rows.

    During a long downstream outage, each record fails on its own. A row for each would fill the
    queue, which would then deliver nothing, not even untried records. Above
    `QueueUpdate.retry_rows_max` rows, similar records therefore share a row, and lose the times and
    reasons of their failed attempts.
    """

    def __init__(self, queue: Queue, update: QueueUpdate) -> None:
        self._waiting = queue.waiting
        self._shares_expiries = queue.context.machine_version >= features.SHARED_EXPIRIES
        # The leader has planned changes of these rows, without the records that would join.
        planned = (*update.dropped, *(sorting.source for sorting in update.sorted))
        self._closed = set(planned if self._shares_expiries else ())
        self._row_ids: dict[tuple[int, ...], int] | None = None  # by merge key

    def join(self, failed: Waiting, now_ms: int) -> bool:
        """Merges delayed records into an existing row, or returns False if the caller must add
        them. If no row fits, `failed` loses its attempts, so that later records can join it."""
        if failed.due_at_ms <= now_ms:
            return False
        next_id = self._waiting.ids.next
        if self._row_ids is None:
            self._row_ids = self._index_newest_rows(next_id)
        key = self._merge_key(failed)
        row_id = self._row_ids.get(key, 0)
        if (row := self._waiting.get(row_id)) is not None:
            first = min(row.base_offset, failed.base_offset)
            bits = row.bits << (row.base_offset - first)
            bits |= failed.bits << (failed.base_offset - first)
            if bits.bit_length() <= _OFFSETS_MAX:
                earliest_ms = min(row.history.expires_at_ms, failed.history.expires_at_ms)
                merged = replace(with_expiry(row, earliest_ms), base_offset=first, bits=bits)
                self._waiting.enlarge(row_id, merged, failed.bits.bit_count())
                return True
        failed.history = replace(failed.history, attempts=())
        self._row_ids[key] = next_id  # The caller adds it under this id.
        return False

    def _index_newest_rows(self, next_id: int) -> dict[tuple[int, ...], int]:
        """Returns the ids of the newest rows that other records can join, by merge key."""
        row_ids = {}
        for row_id in range(next_id - _NEWEST_IDS, next_id):
            row = self._waiting.get(row_id)
            if row and _is_shared(row) and row_id not in self._closed:
                row_ids[self._merge_key(row)] = row_id
        return row_ids

    def _merge_key(self, row: Waiting) -> tuple[int, ...]:
        history = row.history
        return (
            history.delivery_count,
            history.failed_attempts,
            history.failed_at_ms // _MINUTE_MS,
            history.priority,
            bool(history.expires_at_ms) if self._shares_expiries else history.expires_at_ms,
            history.tenant,
            row.due_at_ms,
        )


def _is_shared(row: Waiting) -> bool:
    """Returns whether the row has failed but keeps no details that could differ between records."""
    return row.history.failed_attempts > 0 and not row.history.attempts
