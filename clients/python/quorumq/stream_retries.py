"""Reports the failed records of a stream subscription, and acts on the node's verdicts.

The consumer keeps a failed record until the node says to retry or to skip it. A node of release
0.9.0 accepts no reports, so the consumer then gives the verdict itself, after the retry's delay.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice

from quorumq.consumed import ACKED, HELD, OTHERWISE, Action, ConsumedRecord
from quorumq.errors import FeatureNotEnabled
from quorumq.stream_positions import AssignedPartition, FailureReport, StreamPositions
from quorumq.v1 import messaging_pb2 as pb

RETRY_S = 1.0
_REPORTS_MAX = 64  # in one request, since each may have 32 KiB of headers


class StreamRetries:
    """`give(record, is_first)` delivers a record again, and `rewind(partition, first)` a partition.
    `wake` is called when there is something to send."""

    def __init__(
        self,
        positions: StreamPositions,
        *,
        give: Callable[[ConsumedRecord, bool], None],
        rewind: Callable[[int, int], None],
        wake: Callable[[], None],
    ) -> None:
        self._positions = positions
        self._rewind = rewind
        self._give = give
        self._wake = wake

    def give_again(self, record: ConsumedRecord, action: Action) -> None:
        """Handles a release, a retry or a dead letter. Raises FeatureNotEnabled for a discard."""
        if action.dead_letter.discard:
            raise FeatureNotEnabled("a stream subscription cannot discard a record: acknowledge it")
        held, index = record.held, record.offset - record.held.first_offset
        if held.states[index] != HELD:  # It was lost while another thread settled it.
            return
        held.states[index] = OTHERWISE
        again = self.count_attempt(record, action)
        if self._positions.of(held.partition).is_transactional:
            # No later record could be committed before this one.
            self._rewind(held.partition, record.offset)
        elif action.HasField("release"):
            asyncio.get_running_loop().call_soon(self._offer, again, True)

    def count_attempt(self, record: ConsumedRecord, action: Action) -> ConsumedRecord:
        """Reports the attempt unless it is a release. Returns the record's next delivery."""
        at = self._positions.of(record.partition)
        has_failed = not action.HasField("release")
        count, failed = record.delivery_count + 1, record.failed_attempts + has_failed
        at.attempts[record.offset] = count, failed
        again = record._replace(delivery_count=count, failed_attempts=failed)
        if has_failed:
            at.reports[record.offset] = FailureReport(again, action)
            at.unsent[record.offset] = None
            at.unanswered.add(record.offset)
            self._wake()
        return again

    def next_request(self) -> pb.ConsumeRequest | None:
        for partition, at in self._positions.with_unsent_reports():
            if at.accepts_failures:
                return _take_reports(partition, at)
            self._time_locally(at)
        return None

    def answered(self, verdicts: pb.Verdicts) -> None:
        if (at := self._positions.current(verdicts.partition, verdicts.generation)) is None:
            return
        at.unanswered.difference_update(verdicts.offsets)
        if verdicts.verdict in (pb.VERDICT_RETRY, pb.VERDICT_SKIP):
            for report in filter(None, map(at.reports.get, verdicts.offsets)):
                self._end(at, report, is_skipped=verdicts.verdict == pb.VERDICT_SKIP)

    def _time_locally(self, at: AssignedPartition) -> None:
        loop = asyncio.get_running_loop()
        for offset in at.unsent:
            report = at.reports[offset]
            retry = report.action.retry
            delay_s = retry.delay_ms / 1000 if retry.HasField("delay_ms") else RETRY_S
            loop.call_later(delay_s, self._end, at, report)
        at.unsent.clear()
        at.unanswered.clear()

    def _end(self, at: AssignedPartition, report: FailureReport, is_skipped: bool = False) -> None:
        record = report.record
        is_assigned = self._positions.current(record.partition, at.generation) is at
        if not is_assigned or at.reports.get(record.offset) is not report:
            return
        del at.reports[record.offset]
        at.unsent.pop(record.offset, None)
        at.unanswered.discard(record.offset)
        if is_skipped:
            at.skipped.add(record.offset)
            _change_state(record, ACKED)
        else:
            self._offer(record, False)  # Retries that went first could starve other partitions.
        if at.paused is not None and not at.reports:
            first = min((held.first_offset for held in at.paused), default=at.next_offset)
            self._rewind(record.partition, first)
        self._wake()

    def _offer(self, record: ConsumedRecord, is_first: bool) -> None:
        if _change_state(record, HELD):
            record.held.again[record.offset] = record.delivery_count
            self._give(record, is_first)


def _change_state(record: ConsumedRecord, state: int) -> bool:
    """Returns False if the record's partition was revoked or rewound since it was given back."""
    held, index = record.held, record.offset - record.held.first_offset
    if held.states[index] != OTHERWISE:
        return False
    held.states[index] = state
    return True


def _take_reports(partition: int, at: AssignedPartition) -> pb.ConsumeRequest:
    failures = pb.RecordFailures(partition=partition, generation=at.generation)
    for offset in list(islice(at.unsent, _REPORTS_MAX)):
        del at.unsent[offset]
        record, action = at.reports[offset]
        failures.failures.add(
            offset=offset, failed_attempts=record.failed_attempts, settlement=action
        )
    return pb.ConsumeRequest(failures=failures)
