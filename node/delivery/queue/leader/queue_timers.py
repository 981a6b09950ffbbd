"""Wakes the queues of a partition when a record becomes due or expires, or a lease ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from node.delivery.queue.leader.leader_table import TIMER_S_MAX
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.commands import Stamp


class _Alarm(NamedTuple):
    at: float  # uvloop's handle of an imminent timer has no `when`.
    handle: asyncio.Handle


class QueueTimers:
    """Has at most one timer for each queue. It may fire early, which costs only an empty update."""

    def __init__(self) -> None:
        self._alarms: dict[int, _Alarm] = {}  # by queue number
        self._loop = asyncio.get_running_loop()

    def __len__(self) -> int:
        return len(self._alarms)

    def schedule(self, leader: QueueLeader, now: Stamp, wake: Callable[[int], None]) -> None:
        """Calls `wake` with the queue's number no later than its next deadline, if it has one."""
        due_ms = leader.next_due_ms(now)
        if due_ms is None:
            return
        delay_s = min(max(due_ms, 1) / 1000, TIMER_S_MAX)
        at = self._loop.time() + delay_s
        number = leader.queue.number
        current = self._alarms.get(number)
        if current is not None:
            if current.at <= at:
                return
            current.handle.cancel()
        self._alarms[number] = _Alarm(at, self._loop.call_at(at, self._fire, number, wake))

    def _fire(self, number: int, wake: Callable[[int], None]) -> None:
        del self._alarms[number]
        wake(number)

    def cancel_all(self) -> None:
        for alarm in self._alarms.values():
            alarm.handle.cancel()
        self._alarms.clear()
