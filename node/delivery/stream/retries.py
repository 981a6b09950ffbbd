"""Decides what a stream consumer does next with each record whose failure it has reported.

The consumer keeps the record, and this node times its retry. So the backoff, a pause and a
cancellation need no code in the client libraries.

    consumer                this node                        the partition's leader
    record 7 has failed ──► reports it ────────────────────► counts it, or gives it up
    WAIT               ◄─── ◄─────────────────────────────── view of the failures
    RETRY              ◄─── when the delay is over
    or SKIP            ◄─── when a view has 7 as skipped
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from cluster import features
from cluster.tasks import TaskGroup
from node.base.background.coalescer import batch_length
from node.base.background.timing import RETRY_S, SLOW_RETRY_S, wait_at_most
from node.base.records.ingest import NUMBER_MAX
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.delivery.consumer_stream import WINDOW_RECORDS_MAX
from node.delivery.queue.session.settlement_plan import check_failure
from node.delivery.stream.failure_leader import FailureLeader
from node.delivery.stream.feed import OwnedPartition, StreamFeed
from node.delivery.stream.known_failures import KnownFailures
from node.delivery.stream.member import StreamMember
from node.partition.accounts.account import Cause
from node.partition.queues.update import backoff_ms
from node.partition.queues.update_applier import PROCESSING_FAILED
from node.store.metadata.topics.subscription_settings import with_defaults
from node.v1 import stream_failures_pb2 as own
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb

_REPORTS_MAX = 1_000  # in one call to the leader
_REPORT_BYTES_MAX = 256 << 10
_UNREPORTED_BYTES_MAX = 16 << 20  # A consumer with this much is not read further.
_REPORT_OVERHEAD_BYTES = 200
_VERDICTS_MAX = 5_000  # So many offsets fit into the smallest message.
_ASK_TIMEOUT_S = 2.0
_PACE_S = 0.02  # Failures and retries within this time share their messages and log entries.


class _Report(NamedTuple):
    """Holds a failure, the loop time at which its retry is due, and its size in memory."""

    failure: own.Failure
    due_at: float
    size: int


@dataclass(slots=True, eq=False)
class _FailedRecords:
    """Holds the records of one owned partition that await a verdict."""

    owned: OwnedPartition
    unreported: deque[_Report] = field(default_factory=deque)
    waiting: dict[int, float] = field(default_factory=dict)  # by offset: when its retry is due
    has_old_view: bool = False
    woken: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def needs_leader(self) -> bool:
        """Dead letters that wait are tried again only when the leader is asked."""
        return bool(self.unreported or self.has_old_view or self.owned.failures.letters)


class StreamRetries:
    """Runs a task for each partition of one session that has such records, or waiting letters."""

    def __init__(
        self,
        member: StreamMember,
        feed: StreamFeed,
        leader: FailureLeader,
        tasks: TaskGroup,
    ) -> None:
        self._member = member
        self._feed = feed
        self._leader = leader
        self._tasks = tasks
        self._now: Callable[[], float] = asyncio.get_running_loop().time
        self._failed: dict[OwnedPartition, _FailedRecords] = {}
        self._unreported_bytes = 0
        self._reported = asyncio.Event()  # only pulsed

    async def add(self, request: pb.RecordFailures) -> None:
        """Takes a consumer's report, and blocks while too many wait. Raises RequestRefused."""
        failures = [_checked(one, f"failures[{n}]") for n, one in enumerate(request.failures)]
        await self._member.stream.until_responses_drain()
        while self._unreported_bytes >= _UNREPORTED_BYTES_MAX:
            await self._reported.wait()
        owned = self._feed.owned.get(request.partition)
        if owned is None or owned.generation != request.generation or not failures:
            return
        failed = self._failed_of(owned)
        if len(failed.waiting) > 2 * WINDOW_RECORDS_MAX:
            raise bad_request("failures", "name more records than a consumer can hold")
        settings = self._settings()
        for failure, given in zip(failures, request.failures, strict=True):
            due_at = self._now() + self._delay_ms(owned, given, settings) / 1000
            report = _Report(failure, due_at, failure.ByteSize() + _REPORT_OVERHEAD_BYTES)
            failed.unreported.append(report)
            self._unreported_bytes += report.size
        self._feed.hold_up(owned, max(failure.offset for failure in failures))

    def refresh(self, owned: OwnedPartition) -> None:
        """Asks the partition's leader for its view."""
        self._failed_of(owned).has_old_view = True

    def wake(self) -> None:
        """Sends the verdicts that have become due with the end of a pause."""
        for failed in self._failed.values():
            failed.woken.set()

    def _failed_of(self, owned: OwnedPartition) -> _FailedRecords:
        if (failed := self._failed.get(owned)) is None:
            failed = self._failed[owned] = _FailedRecords(owned)
            self._tasks.start(self._serve(failed), name=f"retries of {owned.partition}")
        failed.woken.set()
        return failed

    def _settings(self) -> admin.SubscriptionConfig:
        return with_defaults(admin.SUBSCRIPTION_KIND_STREAM, self._member.subscription.settings)

    def _delay_ms(
        self, owned: OwnedPartition, failure: pb.RecordFailure, settings: admin.SubscriptionConfig
    ) -> int:
        retry = failure.settlement.retry
        delay_ms = retry.delay_ms
        if not retry.HasField("delay_ms"):
            earlier = failure.failed_attempts - 1
            delay_ms = backoff_ms(earlier, settings.retry_delay_ms, settings.retry_delay_ms_max)
        known = owned.failures.failing.get(failure.offset)
        if known is not None and known.failed_attempts == failure.failed_attempts:
            # The consumer has reconnected, and repeats its report.
            delay_ms -= max(0, self._member.stream.wall_ms() - known.failed_at_ms)
        return delay_ms

    async def _serve(self, failed: _FailedRecords) -> None:
        """Returns when no record waits, or the partition is lost."""
        owned = failed.owned
        while self._feed.owns(owned) and (failed.needs_leader or failed.waiting):
            failed.woken.clear()
            if failed.needs_leader:
                await self._ask_leader(failed)
            next_at = self._send_verdicts(failed)
            await asyncio.sleep(_PACE_S)
            if not (failed.unreported or failed.has_old_view):
                await wait_at_most(next_at - self._now(), failed.woken.wait())
        del self._failed[owned]
        self._release(failed.unreported)

    async def _ask_leader(self, failed: _FailedRecords) -> None:
        """Reports the first failures. Unless the subscription has a dead-letter topic, they only
        inform operators, and their retries do not wait for a leader."""
        sizes = (report.size for report in failed.unreported)
        count = batch_length(sizes, _REPORTS_MAX, _REPORT_BYTES_MAX)
        reports = [failed.unreported.popleft() for _ in range(count)]
        failed.has_old_view = False
        try:
            await self._update_view(failed.owned, [report.failure for report in reports])
        except RequestRefused as refused:
            may_pass = refused.error.retriable or not refused.error.outcome_known
            if may_pass and self._settings().dead_letter_topic:
                failed.unreported.extendleft(reversed(reports))
                await asyncio.sleep(RETRY_S)
                return
        self._release(reports)
        due = {report.failure.offset: report.due_at for report in reports}
        failed.waiting.update(due)
        unfinished = [offset for offset in due if not failed.owned.failures.is_done(offset)]
        self._send(failed.owned, pb.VERDICT_WAIT, unfinished)

    async def _update_view(self, owned: OwnedPartition, failures: list[own.Failure]) -> None:
        member = self._member
        if member.router.catalog.counters.machine_version < features.STREAM_FAILURES:
            return  # The leader may be of an older release.
        request = own.ReportFailuresRequest(
            subscription_id=member.consumer.subscription_id,
            generation=owned.generation,
            failures=failures,
        )
        deadline = Deadline(_ASK_TIMEOUT_S)
        view = await member.router.ask(owned.group_id, self._leader.report, request, deadline)
        if view.version >= owned.failures.version:  # A deposed leader may know less.
            self._feed.update_failures(owned, KnownFailures(view))
            member.invalidate_heartbeat_keys()

    def _release(self, reports: Iterable[_Report]) -> None:
        self._unreported_bytes -= sum(report.size for report in reports)
        self._reported.set()
        self._reported.clear()

    def _send_verdicts(self, failed: _FailedRecords) -> float:
        """Sends those that are due, and returns when to look again."""
        known = failed.owned.failures
        now = self._now()
        next_at = now + SLOW_RETRY_S
        skipped = []
        retried = []
        for offset, due_at in failed.waiting.items():
            if known.is_done(offset):
                skipped.append(offset)
            elif self._feed.is_suspended or offset in known.letters:
                continue
            elif due_at <= now:
                retried.append(offset)
            else:
                next_at = min(next_at, due_at)
        for offset in (*skipped, *retried):
            del failed.waiting[offset]
        self._send(failed.owned, pb.VERDICT_SKIP, skipped)
        self._send(failed.owned, pb.VERDICT_RETRY, retried)
        return next_at

    def _send(self, owned: OwnedPartition, verdict: pb.Verdict, offsets: list[int]) -> None:
        offsets.sort()
        for start in range(0, len(offsets), _VERDICTS_MAX):
            verdicts = pb.Verdicts(
                partition=owned.partition,
                generation=owned.generation,
                verdict=verdict,
                offsets=offsets[start : start + _VERDICTS_MAX],
            )
            self._member.stream.send(verdicts=verdicts)


def _checked(failure: pb.RecordFailure, name: str) -> own.Failure:
    """Converts a consumer's report. Raises RequestRefused."""
    check_within(f"{name}.offset", failure.offset, 0, NUMBER_MAX)
    if not failure.failed_attempts:
        raise bad_request(f"{name}.failed_attempts", "must be at least 1")
    settlement = failure.settlement
    headers = check_failure(settlement, f"{name}.settlement")
    checked = own.Failure(offset=failure.offset, failed_attempts=failure.failed_attempts)
    if settlement.HasField("dead_letter"):
        checked.reason = settlement.dead_letter.reason
        checked.cause = Cause.REJECTION
        checked.headers = headers
    else:
        checked.reason = settlement.retry.reason or PROCESSING_FAILED
    return checked
