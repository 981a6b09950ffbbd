"""Remembers which records at or beyond a stream's position have failed, and which are skipped.

A position cannot say that record 7 is done while record 5 still fails, nor how often 5 has failed.
This table can. A record moves through it like this:

    failing ──attempt limit, or dead_letter──► given up ──its letter is stored──► skipped
       └────────────────────────── cancelled ────────────────────────────────────────┘

A record that is given up has a *letter number*, by which the dead-letter topic recognizes a repeat.
If that topic is unset meanwhile, the record is retried, and its next failure withdraws the letter.
Rows leave the table when the position passes them (stream_skips.py).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from node.partition.accounts.account import Cause
from node.partition.buckets import SUBSCRIPTION_BUCKETS, BucketTable, subscription_bucket
from node.partition.queues.rows import DeadLetters, History
from node.partition.queues.stored_failures import decode_failures, encode_failure
from node.partition.queues.tables import SKIPPED_LETTER_NUMBERS
from node.partition.state import VERSION_BYTE, SegmentReader
from node.v1.stream_failures_pb2 import Failure, FailuresChange

# Only the first failing records have rows, since all may fail during an outage. The consumer counts
# the attempts of the others.
FAILING_MAX = 100

_PREFIX = b"failures/"
# Lengths of the id, the wait reason and the failing rows; skipped records; version; next number.
_HEAD = struct.Struct("<HHIIQQ")
_SKIPPED = struct.Struct("<QB")  # offset and cause


class FailingRecord(NamedTuple):
    """Describes the failures of one record. `reason` is the latest one, in full. A record with a
    `letter_number` is given up for the `cause`, and its dead letter gets the `headers`."""

    history: History
    reason: str
    letter_number: int = 0
    cause: Cause = Cause.UNSPECIFIED
    headers: bytes = b""

    @property
    def failed_at_ms(self) -> int:
        """The wall time of the latest failure."""
        return self.history.attempts[-1].at_ms

    def as_letter(self, offset: int) -> DeadLetters:
        """Returns the row that a queue would have for this dead letter."""
        history, reason, number, cause, headers = self
        return DeadLetters(offset, 1, history, number, self.failed_at_ms, reason, headers, cause)


@dataclass(slots=True)
class StreamFailures:
    """Holds the rows of one subscription, by ascending offset. It is replaced, never modified.

    `version` rises with each change by a command. `wait_reason` says why letters are not stored.
    """

    failing: dict[int, FailingRecord] = field(default_factory=dict)
    skipped: dict[int, Cause] = field(default_factory=dict)
    version: int = 0
    next_number: int = 1
    wait_reason: str = ""

    def letters(self) -> list[DeadLetters]:
        """Returns the dead letters that are not stored yet, in the order of their numbers."""
        rows = [row.as_letter(offset) for offset, row in self.failing.items() if row.letter_number]
        return sorted(rows, key=lambda row: row.first_number)

    def changed(self, change: FailuresChange, now_ms: int) -> StreamFailures:
        """Returns the rows after a change, which may name offsets below the position."""
        new = replace(self, failing=dict(self.failing), skipped=dict(self.skipped))
        new.version += 1
        for failure in change.failures:
            new._add_failure(failure, now_ms)
        for offset, row in self.failing.items():
            if 0 < row.letter_number < change.moved_below:
                new._skip(offset, row.cause)
        for offset in change.cancelled:
            new._skip(offset, Cause.CANCELLATION)
        if change.HasField("wait_reason"):
            new.wait_reason = change.wait_reason
        return new

    def from_position(self, position: int) -> StreamFailures:
        """Returns the rows from `position` on, sorted and within FAILING_MAX."""
        offsets = sorted(offset for offset in self.failing if offset >= position)
        failing = {
            offset: self.failing[offset]
            for rank, offset in enumerate(offsets)
            if rank < FAILING_MAX or self.failing[offset].letter_number
        }
        skipped = {at: cause for at, cause in sorted(self.skipped.items()) if at >= position}
        has_letters = any(row.letter_number for row in failing.values())
        wait_reason = self.wait_reason if has_letters else ""
        return replace(self, failing=failing, skipped=skipped, wait_reason=wait_reason)

    def without_rows(self) -> StreamFailures:
        return StreamFailures(version=self.version, next_number=self.next_number)

    def _add_failure(self, failure: Failure, now_ms: int) -> None:
        row = self.failing.get(failure.offset) or FailingRecord(History(), "")
        history = row.history
        is_new = failure.failed_attempts > history.failed_attempts
        is_retried = is_new and not failure.cause  # Its dead-letter topic is no longer set.
        if (row.letter_number and not is_retried) or failure.offset in self.skipped:
            return
        if is_new:
            history = history.failed(now_ms, failure.reason)
            history.failed_attempts = failure.failed_attempts
        row = FailingRecord(history, failure.reason)
        if failure.cause:
            cause = Cause(failure.cause)
            row = row._replace(letter_number=self.next_number, cause=cause, headers=failure.headers)
            self.next_number += 1
        self.failing[failure.offset] = row

    def _skip(self, offset: int, cause: Cause) -> None:
        self.failing.pop(offset, None)
        self.skipped.setdefault(offset, cause)


_NO_FAILURES = StreamFailures()


class FailureTable(BucketTable[str, StreamFailures]):
    """Maps subscription ids to their failures. An entry without rows stays for its numbers."""

    def __init__(self) -> None:
        super().__init__(_PREFIX, SUBSCRIPTION_BUCKETS, encode=_encode, decode=_decode)

    def of(self, subscription_id: str) -> StreamFailures:
        if self.is_empty:  # Every commit comes here.
            return _NO_FAILURES
        return self._rows(subscription_bucket(subscription_id)).get(subscription_id, _NO_FAILURES)

    def put(self, subscription_id: str, failures: StreamFailures) -> None:
        self._change(subscription_bucket(subscription_id))[subscription_id] = failures

    def drop(self, subscription_ids: Iterable[str]) -> None:
        for subscription_id in subscription_ids:
            bucket = subscription_bucket(subscription_id)
            if subscription_id in self._rows(bucket):
                del self._change(bucket)[subscription_id]

    def renamed(self, ids: Mapping[str, str]) -> FailureTable:
        """Returns the entries of the subscriptions that have a new id."""
        table = FailureTable()
        for old_id, failures in self.items():
            if old_id in ids:
                table.put(ids[old_id], failures)
        return table

    def skip_numbers(self, *, includes_pending: bool) -> None:
        """Avoids the letter numbers that a mirror's source may have used."""
        for subscription_id, failures in self.items():
            failing = dict(failures.failing)
            for offset, row in failures.failing.items():
                if includes_pending and row.letter_number:
                    number = row.letter_number + SKIPPED_LETTER_NUMBERS
                    failing[offset] = row._replace(letter_number=number)
            next_number = failures.next_number + SKIPPED_LETTER_NUMBERS
            self.put(subscription_id, replace(failures, failing=failing, next_number=next_number))


def _encode(bucket: dict[str, StreamFailures]) -> bytes:
    parts = [VERSION_BYTE]
    for subscription_id in sorted(bucket):
        one = bucket[subscription_id]
        name = subscription_id.encode()
        reason = one.wait_reason.encode()
        rows = b"".join(encode_failure(row.as_letter(at)) for at, row in one.failing.items())
        sizes = len(name), len(reason), len(rows), len(one.skipped)
        parts += (_HEAD.pack(*sizes, one.version, one.next_number), name, reason, rows)
        parts += [_SKIPPED.pack(offset, cause) for offset, cause in one.skipped.items()]
    return b"".join(parts)


def _decode(name: bytes, data: bytes) -> dict[str, StreamFailures]:
    reader = SegmentReader(name, data)
    bucket: dict[str, StreamFailures] = {}
    for id_bytes, reason_bytes, rows_bytes, skipped_count, version, number in reader.rows(_HEAD):
        one = bucket[reader.text(id_bytes)] = StreamFailures(version=version, next_number=number)
        one.wait_reason = reader.text(reason_bytes)
        for _, row in decode_failures(VERSION_BYTE + reader.take(rows_bytes)):
            one.failing[row.base_offset] = FailingRecord(
                row.history, row.reason, row.first_number, row.cause, row.headers
            )
        for _ in range(skipped_count):
            offset, cause = reader.numbers(_SKIPPED)
            one.skipped[offset] = Cause(cause)
    return bucket
