"""Keeps a node's blocked readers in line. Those of one group share a call to its leader."""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from cluster.tasks import TaskGroup
from node.base.rpc.errors import RequestRefused
from node.v1 import pending_pb2 as pb

_RETRY_S = 0.1

# This takes the Raft group of a partition, and may return False after a few seconds.
AskLeader = Callable[[int, pb.GroupWaitRequest], Awaitable[bool]]


class Line(NamedTuple):
    """Identifies the readers that wait for the same event."""

    group_id: int
    subscription_id: str
    min_idle_ms: int | None


class _Reader(NamedTuple):
    since_ms: int
    records: int
    woken: asyncio.Future[Line]


class BlockedReaders:
    """Wakes one reader for each answer of a leader, in the order in which they began to wait."""

    def __init__(self, ask: AskLeader, tasks: TaskGroup) -> None:
        self._ask = ask
        self._tasks = tasks
        self._lines: dict[Line, list[_Reader]] = {}

    async def wait(self, lines: Sequence[Line], since_ms: int, count: int) -> Line:
        """Returns the line in which a read may now succeed, or will report an error."""
        reader = _Reader(since_ms, count, asyncio.get_running_loop().create_future())
        for line in lines:
            if line not in self._lines:
                self._lines[line] = []
                self._tasks.start(self._serve(line), name=f"blocked-{line.group_id}")
            insort(self._lines[line], reader, key=lambda one: one.since_ms)
        try:
            return await reader.woken
        finally:
            for line in lines:
                if reader in (readers := self._lines.get(line, [])):
                    readers.remove(reader)

    async def _serve(self, line: Line) -> None:
        """Outlives its readers until the current call ends, so that new ones can use that."""
        try:
            while (first := self._first(line)) is not None:
                request = pb.GroupWaitRequest(
                    subscription_id=line.subscription_id,
                    since_ms=first.since_ms,
                    count=first.records,
                    min_idle_ms=line.min_idle_ms,
                )
                try:
                    should_read = await self._ask(line.group_id, request)
                except RequestRefused as refused:
                    if not (should_read := refused.reason != "NO_LEADER"):
                        await asyncio.sleep(_RETRY_S)
                if should_read and (first := self._first(line)) is not None:
                    first.woken.set_result(line)
        finally:
            del self._lines[line]

    def _first(self, line: Line) -> _Reader | None:
        return next((one for one in self._lines[line] if not one.woken.done()), None)
