"""Slows the publishers of a partition while one of its readers waits for the broker.

A reader has only an offset, and any node may serve it. That node measures the waiting, and reports
it to the partition's leader.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from itertools import count
from math import inf

from google.protobuf.empty_pb2 import Empty

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.push.flow_control import SOCKET_ITERATIONS, RefillMeter
from node.delivery.queue.flow_control import BATCH_RECORDS_MIN, PAUSE_S_MAX, FlowControl
from node.log.produce.pauses import LaggingQueues
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as pb

_REPORT_S = 0.02  # the least time between two requests about a partition
_BLOCKED_S = 0.5  # A reader is slow if it takes nothing of its backlog for so long.
_REPORTS_MAX = 1_000  # in one request
_READERS_MAX = 256  # of a partition, because each one adds to the cost of an append

_Readers = dict[tuple[int, str], "ReaderFlowControl"]  # by group id and name


class ReaderReports:
    """Takes the reports of this node's readers to the leaders. A lost one is not repeated."""

    def __init__(self, router: PartitionRouter, lagging: LaggingQueues, tasks: TaskGroup) -> None:
        self._router = router
        self._lagging = lagging
        self._loop = asyncio.get_running_loop()
        self._numbers = count()
        self._readers: _Readers = {}  # those of the partitions that this node leads
        self._waited_at: dict[tuple[int, str], float] = {}  # of this node's readers, if recent
        self._unsent = Coalescer(tasks, "reader reports", self._send)
        self._operation = router.offer("readers.report", self._serve)

    def new_meter(self, iterations: int = SOCKET_ITERATIONS) -> ReaderMeter:
        return ReaderMeter(self, self._router, f"#{next(self._numbers)}", iterations)

    def add(self, group_id: int, reader: str, offset: int, waited_s: float) -> None:
        """Takes a reader's offset, and for how long it has waited with a backlog to reach it.

        Without waiting, the offset matters only to end a pause that the reader may have caused.
        """
        key = group_id, reader
        if waited_s:
            if key not in self._waited_at:
                self._loop.call_later(PAUSE_S_MAX, self._forget, key)
            self._waited_at[key] = self._loop.time()
        elif key not in self._waited_at:
            return
        name = f"{self._router.node_id}/{reader}"
        report = pb.ReaderReport(reader=name, offset=offset, waited_us=int(1e6 * waited_s))
        if (local := self._router.led_here(group_id, loads=False)) is not None:
            self._apply(local, report)
            return
        with suppress(TaskGroupClosing):
            unsent = self._unsent[group_id]
            if len(unsent) < _REPORTS_MAX:
                unsent.append(report)

    def _forget(self, key: tuple[int, str]) -> None:
        if self._waited_at[key] + PAUSE_S_MAX > self._loop.time():
            self._loop.call_later(PAUSE_S_MAX, self._forget, key)
        else:
            del self._waited_at[key]

    async def _send(self, group_id: int, unsent: deque[pb.ReaderReport]) -> None:
        request = pb.ReportReadersRequest(reports=unsent)
        unsent.clear()
        with suppress(RequestRefused):  # There is no leader, or it runs an older release.
            await self._router.ask(group_id, self._operation, request, Deadline(PAUSE_S_MAX))
        await asyncio.sleep(_REPORT_S)

    async def _serve(self, local: LocalReplica, request: pb.ReportReadersRequest) -> Empty:
        for report in request.reports:
            self._apply(local, report)
        return Empty()

    def _apply(self, local: LocalReplica, report: pb.ReaderReport) -> None:
        flow = self._readers.get((local.group_id, report.reader))
        if flow is None:
            if len(self._lagging.get(local.group_id, ())) >= _READERS_MAX:
                return
            flow = ReaderFlowControl(local, report.reader, self._lagging, self._readers)
        flow.reported(report.offset, report.waited_us / 1e6)


class ReaderMeter:
    """Measures a reader to which the node pushes records. Its partitions share one window, so all
    of its waiting counts for each of them."""

    def __init__(
        self, reports: ReaderReports, router: PartitionRouter, name: str, iterations: int
    ) -> None:
        self._reports = reports
        self._router = router
        self._name = name
        self._now = asyncio.get_running_loop().time
        self._refills = RefillMeter(self.waited, iterations)
        self._total_s = 0.0
        self._reported_s: dict[int, float] = {}  # by group id: `_total_s` at the last report
        self._behind_at = inf  # the time of the last delivery, if that has left a backlog
        self._slow_until = 0.0

    def sent(
        self, group_id: int, next_offset: int, records: int, held: int = 0, since: float = inf
    ) -> None:
        """Takes every delivery. `RefillMeter.delivered` explains the last three arguments."""
        if (local := self._router.local(group_id)) is not None:
            is_behind = next_offset < local.store.machine.stable_offset
        else:
            is_behind = records >= BATCH_RECORDS_MIN  # Only the leader can tell.
        if is_behind:
            self._refilled(records, held, since)
        else:
            self._behind_at = inf
        if self._total_s:
            waited_s = self._total_s - self._reported_s.get(group_id, 0.0)
            self._reported_s[group_id] = self._total_s
            self._reports.add(group_id, self._name, next_offset, waited_s)

    def waited(self, waited_s: float) -> None:
        self._total_s += waited_s

    def _refilled(self, records: int, held: int, since: float) -> None:
        now = self._now()
        blocked_s = min(since, now) - self._behind_at
        self._behind_at = now
        if blocked_s > _BLOCKED_S:  # A slow reader looks fast while its socket is being refilled.
            self._slow_until = now + min(blocked_s, PAUSE_S_MAX)
        if now >= self._slow_until:
            self._refills.delivered(records, held, since)


class ReaderFlowControl(FlowControl):
    """Follows one reader on the partition's leader. It is among `readers` while it is active."""

    def __init__(
        self, local: LocalReplica, name: str, lagging: LaggingQueues, readers: _Readers
    ) -> None:
        super().__init__(lagging, local.group_id, name)
        self._store = local.store
        self._readers = readers
        self._reader_key = local.group_id, name
        self._offset = 0
        self._delivered = 0
        self._reported_at = self._now()
        readers[self._reader_key] = self

    def reported(self, offset: int, waited_s: float) -> None:
        is_continued = self.is_active and offset > self._offset
        if is_continued:
            self._delivered += offset - self._offset
        self._offset = offset
        now = self._observe()
        if not is_continued:  # A seek can begin a replay at any time.
            self._history_end = sum(self._progress())
        elif not self._is_replaying():
            since = self._reported_at
            self._starved_until = self._after_waiting(self._starved_until, waited_s, since)
        self._reported_at = now

    def stop(self) -> None:
        super().stop()
        del self._readers[self._reader_key]

    def _progress(self) -> tuple[int, int]:
        return self._delivered, max(0, self._store.machine.stable_offset - self._offset)

    def _has_consumers(self) -> bool:
        return True
