"""Starts the rounds of due schedules while this node leads the controller.

Leadership only avoids wasted work: `rounds.py` is safe on any number of nodes at once.

A *round* publishes the due occurrences of one schedule. The timer queues rounds by topic, and a
bounded number of worker tasks run them.

A schedule whose `next_at_ms` is 0 has *finished*, and the same workers delete it after a while. A
*pending* schedule awaits the commit of the transaction that creates it.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import NamedTuple

from cluster.api import Cluster, ClusterTime, TokenBucket
from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.background.timing import RETRY_S, backoff_s, wait_at_most
from node.base.counters import NodeCounters, ScheduleGauges
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.schedules.directory import Schedule
from node.messaging.schedules.pending import GRACE_MS
from node.messaging.schedules.rounds import RoundRunner
from node.messaging.schedules.service import ScheduleService
from node.messaging.schedules.timeline import is_corrected
from node.store.metadata.objects.model import SCHEDULE_KIND
from node.store.metadata.partition_router import PartitionRouter

# A finished schedule stays this long, so that a repeat of its creation finds it.
FINISHED_MS = 300_000
FINISHED_MAX = 10_000
# Every node applies each round's write. One that is larger than _ROUND_BYTES counts as several.
ROUNDS_PER_S = 200
_ROUND_BYTES = 8 << 10
# A topic without a leader holds up its rounds, and must leave room for those of other topics.
_WORKERS_MAX = 256
_WORKERS_PER_TOPIC_MAX = 16
_ROUNDS_PER_WORKER = 20
RETRY_S_MAX = 10.0
# The wall clock can jump without a change of the catalog.
_POLL_S = 0.25
# Searches for due schedules are spaced, so that they take a bounded share of the event loop.
_PAUSE_S = 0.005
_PAUSE_S_PER_SCHEDULE = 0.000_02

_NEXT_AT = attrgetter("next_at_ms")
_MODIFIED_AT = attrgetter("row.modified_at_ms")


class _Retry(NamedTuple):
    at: float  # in the event loop's time
    failures: int


@dataclass(eq=False, repr=False)
class ScheduleTimer:
    """Exists on every node, and has no timer while the cluster has no schedules."""

    cluster: Cluster
    router: PartitionRouter
    service: ScheduleService
    rounds: RoundRunner
    counters: NodeCounters
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog
        self._now = asyncio.get_running_loop().time
        self._rate = TokenBucket(ROUNDS_PER_S, ROUNDS_PER_S)
        self._changed = asyncio.Event()
        self._due: dict[str, deque[Schedule]] = {}  # by topic id, oldest first
        self._running: set[int] = set()  # Like `_retries`, it identifies schedules by `row.number`.
        self._worker_counts = Counter[str]()  # by topic id
        self._retries: dict[int, _Retry] = {}
        self._is_stopped = False
        self.router.watch_edits(self._changed.set)
        self.tasks.start(while_leading(self.cluster.machine, self._run), name="schedules")

    def stop(self) -> None:
        """Starts no more rounds. The next leader repeats those that are interrupted."""
        self._is_stopped = True
        self._due = {}

    async def _run(self) -> None:
        try:
            while not self._is_stopped:
                self._changed.clear()
                next_search = Deadline(self._search(self.service.directory.writable()))
                schedule_count = self._catalog.count_objects(SCHEDULE_KIND)
                wait_s = None
                if schedule_count:
                    await asyncio.sleep(_PAUSE_S + schedule_count * _PAUSE_S_PER_SCHEDULE)
                    wait_s = next_search.left_s()
                await wait_at_most(wait_s, self._changed.wait())
        finally:
            self._search(())  # This resets the gauges and drops the queued rounds.

    def _search(self, schedules: Collection[Schedule]) -> float:
        """Queues the due schedules, and returns the seconds until the next search."""
        time = self.cluster.time
        now_ms = time.now_ms()
        if time.ignored.ahead_ms:
            schedules = [_in_cluster_time(schedule, time) for schedule in schedules]
        unresolved = _pending_too_long(schedules, now_ms)
        committed = [schedule for schedule in schedules if not schedule.is_pending]
        unfinished = [schedule for schedule in committed if schedule.next_at_ms]
        due = [schedule for schedule in unfinished if schedule.next_at_ms <= now_ms]
        due.sort(key=_NEXT_AT)
        self.counters.schedules = ScheduleGauges(
            count=len(unfinished),
            blocked=sum(1 for one in due if one.blocked_at_ms),
            overdue_ms=now_ms - due[0].next_at_ms if due else 0,
        )
        misplanned = _planned_by_wrong_clock(committed, now_ms)
        self._queue([*due, *misplanned, *unresolved, *_expired(committed, now_ms)])
        self._start_workers()
        later_ms = (one.next_at_ms - now_ms for one in unfinished if one.next_at_ms > now_ms)
        return min(_POLL_S, min(later_ms, default=math.inf) / 1000)

    def _queue(self, due: list[Schedule]) -> None:
        """Replaces the queues with the due schedules that are neither running nor backing off, and
        forgets the failures of schedules that are no longer due."""
        now = self._now()
        retries = self._retries
        self._due = {}
        self._retries = {}
        for schedule in due:
            number = schedule.row.number
            if (retry := retries.get(number)) is not None:
                self._retries[number] = retry
            if number not in self._running and (retry is None or retry.at <= now):
                self._due.setdefault(schedule.row.topic_id, deque()).append(schedule)

    def _start_workers(self) -> None:
        room = _WORKERS_MAX - self._worker_counts.total()
        for topic_id, waiting in self._due.items():
            count = min(len(waiting), _WORKERS_PER_TOPIC_MAX - self._worker_counts[topic_id], room)
            room -= count
            for _ in range(count):
                self._worker_counts[topic_id] += 1
                self.tasks.start(self._work(topic_id), name="schedule rounds")

    async def _work(self, topic_id: str) -> None:
        """Runs a few rounds of one topic, so that the topics take turns if workers are scarce."""
        try:
            for _ in range(_ROUNDS_PER_WORKER):
                if not (waiting := self._due.get(topic_id)):
                    return
                await self._run_round(waiting.popleft())
        finally:
            self._worker_counts[topic_id] -= 1
            if not self._worker_counts[topic_id]:
                del self._worker_counts[topic_id]
            self._changed.set()

    async def _run_round(self, schedule: Schedule) -> None:
        number = schedule.row.number
        has_succeeded = False
        if number in self._running:
            return
        self._running.add(number)
        try:
            self._rate.take(1 + len(schedule.row.value) // _ROUND_BYTES)
            await asyncio.sleep(self._rate.wait_s())
            with suppress(RequestRefused):  # The controller or a coordinator is unavailable.
                if schedule.next_at_ms:
                    has_succeeded = await self.rounds.run(schedule)
                else:
                    await self.service.remove(schedule, Deadline(HOLD_S))
                    has_succeeded = True
        finally:
            self._running.remove(number)
        earlier = self._retries.pop(number, None)
        if not has_succeeded:
            failures = earlier.failures + 1 if earlier else 1
            retry_at = self._now() + backoff_s(failures, RETRY_S, RETRY_S_MAX)
            self._retries[number] = _Retry(retry_at, failures)


def _in_cluster_time(schedule: Schedule, time: ClusterTime) -> Schedule:
    """Converts the times of a schedule that was created after a forward jump of the clocks, which
    the cluster's time does not follow yet."""
    ahead_ms = time.now_after_ms(schedule.planned_at_ms) - time.now_ms()
    return replace(
        schedule,
        next_at_ms=schedule.next_at_ms and schedule.next_at_ms - ahead_ms,
        planned_at_ms=schedule.planned_at_ms - ahead_ms,
    )


def _pending_too_long(schedules: Collection[Schedule], now_ms: int) -> list[Schedule]:
    """Returns the schedules whose creating transaction has not reported its outcome in time."""
    return [
        schedule
        for schedule in schedules
        if schedule.is_pending and abs(now_ms - schedule.planned_at_ms) >= GRACE_MS
    ]


def _planned_by_wrong_clock(schedules: Collection[Schedule], now_ms: int) -> list[Schedule]:
    """Returns the schedules that are not due, and were planned before the clocks were set far
    back. Without a round, they would wait until the clocks reach the wrong time again."""
    return [
        schedule
        for schedule in schedules
        if is_corrected(schedule.planned_at_ms, now_ms) and not 0 < schedule.next_at_ms <= now_ms
    ]


def _expired(schedules: Collection[Schedule], now_ms: int) -> list[Schedule]:
    """Returns the finished schedules that are to be deleted."""
    finished = sorted((one for one in schedules if not one.next_at_ms), key=_MODIFIED_AT)
    too_old_count = bisect_right(finished, now_ms - FINISHED_MS, key=_MODIFIED_AT)
    excess_count = len(finished) - FINISHED_MAX
    return finished[: max(too_old_count, excess_count)]
