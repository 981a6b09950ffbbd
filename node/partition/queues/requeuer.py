"""Requeues or dead-letters the records whose lease has ended without an acknowledgement."""

from __future__ import annotations

from cluster import features
from node.partition.accounts.account import Cause
from node.partition.queues.old_versions import DEAD_LETTER_RETRY_MS, retries_dead_letters
from node.partition.queues.queue import Queue
from node.partition.queues.retry_rows import RetryRows
from node.partition.queues.rows import DeadLetters, History, Lease, Waiting
from node.partition.queues.suspects import after_loss
from node.partition.queues.turn import CLIENT_EXPIRED, FINAL_REASONS, QueueTurn


class Requeuer:
    """Applies the retry rules of one turn to records that the caller has removed from their row.

    A consumer may be lost with 100,000 leases, most of which have equal histories. The last history
    that was derived is therefore cached, and the new rows share it.
    """

    def __init__(self, queue: Queue, turn: QueueTurn, now_ms: int) -> None:
        self._queue = queue
        self._turn = turn
        self._now_ms = now_ms  # wall time
        self._machine_version = queue.context.machine_version
        is_crowded = 0 < turn.retry_rows_max <= len(queue.waiting)
        self._retry_rows = RetryRows(queue.waiting) if is_crowded else None
        self._last_failure: tuple[object, History] | None = None
        self._last_loss: tuple[object, tuple[History, bool]] | None = None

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
        if not 0 < self._turn.failed_attempts_max <= row.history.failed_attempts + 1:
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
        history, has_failed = lease.history, True
        if self._machine_version >= features.SUSPECTS and not self._turn.counts_every_delivery:
            key, has_limit = (history, held_records, is_alone), self._turn.failed_attempts_max > 0
            if self._last_loss is None or self._last_loss[0] != key:
                verdict = after_loss(
                    history, held_records=held_records, is_alone=is_alone, has_limit=has_limit
                )
                self._last_loss = key, verdict
            history, has_failed = self._last_loss[1]
        row = Waiting(lease.base_offset, bits, history, 0)
        if has_failed:
            self.fail(row, bits, reason)
        else:
            self.requeue(row, bits)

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
        """Turns records into dead letters. `Queue.is_backpressured` bounds their number."""
        letters, now_ms = self._queue.dead_letters, self._now_ms
        if self._machine_version < features.ACCOUNTS:
            cause = Cause.UNSPECIFIED
        elif cause is Cause.REJECTION and reason == CLIENT_EXPIRED:
            cause = Cause.TTL
        elif cause is Cause.REJECTION and reason in FINAL_REASONS:
            cause, is_kept = FINAL_REASONS[reason]
            self._queue.settled.add(row.base_offset, bits)
            self._queue.count_removed(cause, row.base_offset, bits, now_ms, is_dead_letter=is_kept)
            return
        if retries_dead_letters(letters.records, self._machine_version):
            self.requeue(row, bits, now_ms + DEAD_LETTER_RETRY_MS, reason if has_failed else None)
            return
        self._queue.context.counts.dead_letters += bits.bit_count()
        history = self._with_failure(row.history, reason) if has_failed else row.history
        number = letters.next_number
        letters.add(
            DeadLetters(row.base_offset, bits, history, number, now_ms, reason, headers, cause)
        )

    def _with_failure(self, history: History, reason: str) -> History:
        kept_reason = reason if self._turn.keeps_attempts else None
        key = history, kept_reason
        if self._last_failure is None or self._last_failure[0] != key:
            self._last_failure = key, history.failed(self._now_ms, kept_reason)
        return self._last_failure[1]
