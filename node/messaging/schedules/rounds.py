"""Publishes the due occurrences of one schedule, and then records its progress.

That is one *round*, and an *occurrence* is one scheduled message. The schedule stores the number of
the transaction for its next occurrences. The coordinator runs that transaction at most once and
remembers its outcome, so any node can repeat a round at any point.

A round publishes only the `batch_count` occurrences that the previous round has planned, so a
repeat has the same contents. It then plans the next transaction.

A schedule whose last round was refused is *blocked*, and keeps the error until a round succeeds.
A *pending* one still awaits the commit of the client's transaction that creates it.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass

from cluster.api import ClusterTime
from node.base.counters import NodeCounters
from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring, refused_of
from node.base.rpc.fan_out import for_each
from node.messaging.schedules.directory import Schedule
from node.messaging.schedules.occurrences import batch_count_max, occurrence
from node.messaging.schedules.pending import PENDING_MS_MAX
from node.messaging.schedules.service import ScheduleService
from node.messaging.schedules.timeline import Timeline, is_corrected, next_at_ms
from node.messaging.transactions.coordinators import Caller
from node.messaging.transactions.service import TransactionService
from node.partition.coordinator import rows
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.schedule_sessions import schedule_session
from node.v1.schedules_pb2 import ScheduleProgress
from quorumq.v1 import transactions_pb2 as pb
from quorumq.v1.errors_pb2 import REASON_NO_LEADER, Error
from quorumq.v1.records_pb2 import RecordBatch

# Checks and charges a batch of this size for the schedule's creator, or raises RequestRefused.
Admit = Callable[[Schedule, int], None]

# Listings of transactions show this as the principal.
PRINCIPAL = "$schedules"
_REQUEST_TIMEOUT_S = 5.0
_ERROR_BYTES_MAX = 400
_CONCLUDED_AT_ONCE = 64
_CLOCK_SKEW_MS = 10_000  # The node that runs the rounds may be this far ahead.


@dataclass(eq=False)
class RoundRunner:
    """Holds no state, so rounds of the same schedule may overlap on different nodes."""

    service: ScheduleService
    access: CatalogAccess
    transactions: TransactionService
    admit: Admit
    time: ClusterTime
    counters: NodeCounters

    async def run(self, schedule: Schedule) -> bool:
        """Runs a round. Returns False if the schedule is blocked or still pending, and raises
        RequestRefused."""
        # A node that is cut off from the controller must not publish for a cancelled schedule.
        await self.access.current(Deadline(_REQUEST_TIMEOUT_S))
        if not self.service.is_current(schedule) or self.service.directory.is_read_only(schedule):
            return True
        if schedule.is_pending:
            is_abandoned = abs(self.time.now_ms() - schedule.planned_at_ms) > PENDING_MS_MAX
            return await self.service.resolve(schedule, self._write_deadline(), aborts=is_abandoned)
        before = schedule.stored.progress
        try:
            progress = await self._publish_due(schedule)
        except Exception as failure:  # One schedule must not stop the others.
            progress = self._blocked(before, refused_of(failure).error)
        if progress != before and await self._store_progress(schedule, progress):
            counters = self.counters
            counters.schedule_occurrences += progress.published_count - before.published_count
            counters.schedule_skipped_occurrences += progress.skipped_count - before.skipped_count
        return not progress.blocked_at_ms

    async def conclude_handed_over(self, deadline: Deadline) -> None:
        """Records what interrupted rounds have stored in the topics that a standby takes over, so
        that it does not repeat those occurrences. Raises RequestRefused."""
        directory = self.service.directory
        due_ms = self.time.date_ms() + _CLOCK_SKEW_MS

        async def conclude(key: str) -> None:
            while True:
                schedule = directory.get(key)
                if schedule is None or not directory.is_read_only(schedule):
                    return
                topic = self.access.catalog.topic_by_id(schedule.row.topic_id)
                is_handed_over = topic is not None and not topic.mirror
                if not is_handed_over or await self._conclude(schedule, deadline):
                    return

        possibly_interrupted = [
            key
            for key, schedule in directory.all().items()
            if schedule.is_pending or 0 < schedule.next_at_ms <= due_ms
        ]
        await for_each(possibly_interrupted, conclude, _CONCLUDED_AT_ONCE)

    async def _conclude(self, schedule: Schedule, deadline: Deadline) -> bool:
        """Aborts the schedule's transaction, or records its occurrences if it has committed.
        Returns False if the schedule has changed meanwhile."""
        if schedule.is_pending:
            with ignoring("READ_ONLY"):  # An aborted one cannot be deleted, and is not copied.
                await self.service.resolve(schedule, deadline, aborts=True)
            return True
        stored = deepcopy(schedule.stored)
        step = pb.TransactRequest(number=stored.progress.transaction, end=pb.TRANSACTION_END_ABORT)
        caller = Caller(schedule_session(schedule.row), PRINCIPAL)
        response = await self.transactions.steps.transact(caller, step, (), deadline)
        if response.state not in rows.COMMITS:
            return True
        timeline = Timeline(stored.timing, stored.progress)
        for _ in range(stored.progress.batch_count):
            timeline.take()
        stored.progress.CopyFrom(self._plan_next(schedule, timeline, has_published=True))
        return await self.service.update(schedule, stored, deadline)

    async def _publish_due(self, schedule: Schedule) -> ScheduleProgress:
        """Commits the planned occurrences, and returns the new progress. It aborts instead if they
        are to be skipped, or if the clock was set back."""
        stored = schedule.stored
        before_batch = Timeline(stored.timing, stored.progress)
        after_batch = Timeline(stored.timing, stored.progress)
        batch = batch_of(
            [occurrence(stored, *after_batch.take()) for _ in range(stored.progress.batch_count)]
        )
        step = pb.TransactRequest(number=stored.progress.transaction)
        now_ms = self.time.now_after_ms(stored.progress.planned_at_ms)
        # If rounds could skip twice in a row, slow ones might never publish.
        skips = not stored.progress.has_skipped and before_batch.has_missed(now_ms)
        if skips or is_corrected(stored.progress.planned_at_ms, now_ms):
            # An earlier round may have committed it, which the answer to an abort reveals.
            step.end = pb.TRANSACTION_END_ABORT
        else:
            self.admit(schedule, len(batch))
            step.end = pb.TRANSACTION_END_COMMIT
            records = step.records.add(topic=schedule.topic, topic_id=schedule.row.topic_id)
            records.batch.CopyFrom(RecordBatch.FromString(batch))
        caller = Caller(schedule_session(schedule.row), PRINCIPAL)
        try:
            response = await self.transactions.steps.transact(
                caller, step, (), self._write_deadline()
            )
        except RequestRefused as refused:
            return await self._progress_after_failure(caller, stored.progress, refused)
        is_committed = response.state in rows.COMMITS
        timeline = after_batch if is_committed else before_batch
        if is_committed:
            timeline.progress.ClearField("blocked")
            timeline.progress.blocked_at_ms = 0
        return self._plan_next(schedule, timeline, has_published=is_committed)

    async def _progress_after_failure(
        self, caller: Caller, before: ScheduleProgress, refused: RequestRefused
    ) -> ScheduleProgress:
        """Returns a blocked progress. It keeps the transaction's number, unless that transaction is
        known to have ended."""
        if refused.reason == "TRANSACTION_ABORTED":
            progress = self._blocked(before, _cause_of(refused.error))
            # A single occurrence may fit where the batch did not.
            progress.transaction = before.transaction + 1
            progress.batch_count = 1
            return progress
        progress = self._blocked(before, refused.error)
        if refused.reason == "OUTCOME_UNKNOWN" and not refused.error.retriable:
            session = await self.transactions.inspector.one(
                caller.key,
                transaction_id="",
                is_visible=lambda _: True,
                deadline=Deadline(_REQUEST_TIMEOUT_S),
            )
            if any(commit.number > before.transaction for commit in session.row.commits):
                # A forced recovery has set the catalog back. Nothing says which occurrences the
                # later transactions have stored, so they are repeated rather than lost.
                progress.transaction = session.row.transaction.client.number + 1
        return progress

    def _plan_next(
        self, schedule: Schedule, timeline: Timeline, *, has_published: bool
    ) -> ScheduleProgress:
        """Returns the progress with the next round's transaction and number of occurrences."""
        progress = timeline.progress
        now_ms = self.time.now_after_ms(progress.planned_at_ms)
        timeline.plan(now_ms)
        has_skipped = progress.skipped_count > schedule.stored.progress.skipped_count
        # The flag makes the next round publish, once a round has only skipped and has caught up.
        progress.has_skipped = has_skipped and not (has_published or timeline.has_missed(now_ms))
        topic = self.access.catalog.topic_by_id(schedule.row.topic_id)
        count_max = batch_count_max(schedule.stored, topic) if topic else 1
        progress.batch_count = max(1, timeline.count_due(now_ms, count_max))
        progress.transaction += 1
        return progress

    def _blocked(self, before: ScheduleProgress, error: Error) -> ScheduleProgress:
        """Marks the progress as blocked. An error with the same reason is not replaced, so that a
        repeated refusal needs no write."""
        progress = deepcopy(before)
        if progress.blocked.reason != error.reason:
            message = error.message.encode()[:_ERROR_BYTES_MAX].decode(errors="ignore")
            progress.blocked.CopyFrom(Error(reason=error.reason, message=message))
            if error.HasField("limit"):
                progress.blocked.limit.CopyFrom(error.limit)
        progress.blocked_at_ms = progress.blocked_at_ms or self.time.now_ms()
        progress.has_skipped = False
        return progress

    async def _store_progress(self, schedule: Schedule, progress: ScheduleProgress) -> bool:
        """Stores the progress. Returns False if the schedule has changed meanwhile."""
        stored = deepcopy(schedule.stored)
        stored.progress.CopyFrom(progress)
        if not next_at_ms(progress):  # The schedule has finished.
            stored.record = b""
            # The digest serves to recognize a repeated creation. Without one, nothing is needed.
            if not stored.digest:
                return await self.service.remove(schedule, self._write_deadline())
        return await self.service.update(schedule, stored, self._write_deadline())

    def _write_deadline(self) -> Deadline:
        return self.service.router.write_deadline(_REQUEST_TIMEOUT_S)


def _cause_of(aborted: Error) -> Error:
    """Converts a TRANSACTION_ABORTED error to the error that caused the abort."""
    cause = deepcopy(aborted)
    cause.reason = aborted.cause or REASON_NO_LEADER
    cause.message = aborted.message.removeprefix("the transaction was aborted: ")
    return cause
