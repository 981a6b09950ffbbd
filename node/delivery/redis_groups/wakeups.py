"""Tells the nodes with blocked readers of one group when to read. Runs on the partition leader.

A wait delivers nothing, so a reader that leaves takes no entry with it. The node whose reader has
waited the longest is answered first, and others only while further entries remain.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from contextlib import suppress

from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.redis_groups.context import StepContext
from node.partition.redis_groups.reads import idle_entries
from node.partition.redis_groups.table import ANY_STAMP
from node.v1 import pending_pb2 as pb

WAIT_S = 2.5  # The router abandons an attempt after 3 s.
_PROMISE_S = 0.05  # for an answered reader to take its entries

_Wait = tuple[pb.GroupWaitRequest, asyncio.Future[None]]


class Wakeups:
    """Watches the partition and the queue's supply while any node waits."""

    def __init__(self, leader: QueueLeader) -> None:
        self._leader = leader
        self._store = leader.reader.store
        self._waits: list[_Wait] = []  # sorted by `since_ms`
        self._promised = 0  # entries that answered readers are about to take
        self._promised_until = 0.0  # loop time
        self._timer: asyncio.Handle | None = None
        self._is_due = False
        self._loop = asyncio.get_running_loop()

    def __bool__(self) -> bool:
        return bool(self._waits)

    async def wait(self, request: pb.GroupWaitRequest) -> bool:
        """Returns whether the caller should read, after WAIT_S at the latest."""
        wait: _Wait = request, self._loop.create_future()
        if not self._waits:
            self._store.listeners.append(self._review_soon)
            self._leader.supply.watch(self._review_soon)
            self._leader.wake()
        insort(self._waits, wait, key=lambda one: one[0].since_ms)
        self._review_soon()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await wait[1]
                return True
            return False
        finally:
            self._waits.remove(wait)
            if not self._waits:
                self._store.listeners.remove(self._review_soon)
                self._leader.supply.watchers.pop(self._review_soon, None)

    def delivered(self, count: int) -> None:
        self._promised = max(0, self._promised - count)
        self._review_soon()

    def _review_soon(self, _report: object = None) -> None:
        if self._waits and not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._review)

    def _review(self) -> None:
        self._is_due, now = False, self._loop.time()
        if self._timer is not None:
            self._timer.cancel()
        if now >= self._promised_until:
            self._promised = 0
        available, again_s = ready_entries(self._leader), WAIT_S
        for request, future in self._waits:
            if future.done():
                continue
            left = available - self._promised
            if left <= 0 and request.HasField("min_idle_ms"):
                claim_s = claimable_in_ms(self._leader, request.min_idle_ms) / 1000
                left, again_s = left + (claim_s <= 0), min(again_s, claim_s or WAIT_S)
            if left > 0 or self._leader.has_ended:
                self._promised += min(max(left, 0), request.count)
                self._promised_until = now + _PROMISE_S
                future.set_result(None)
            elif self._promised:
                again_s = min(again_s, max(0.001, self._promised_until - now))
        if again_s < WAIT_S:
            self._timer = self._loop.call_later(again_s, self._review_soon)


def ready_entries(leader: QueueLeader) -> int:
    """Returns how many entries a read may find. A filter may still exclude some."""
    queue = leader.queue
    fresh = queue.backlog_records(leader.reader.store.machine.stable_offset) - queue.waiting_records
    if not queue.waiting:
        return fresh
    backlog = leader.scheduler.backlog
    return fresh + min(queue.waiting_records, backlog.ready.records + backlog.suspects.records)


def claimable_in_ms(leader: QueueLeader, min_idle_ms: int) -> int:
    """Returns the time until a pending entry has been idle this long, which is 0 if one has."""
    queue, store = leader.queue, leader.reader.store
    if queue.group is not None:
        for oldest in idle_entries(StepContext(store.machine, queue, queue.group), ANY_STAMP, 1):
            due_ms = oldest.delivered_at_ms + min_idle_ms - store.stamp().wall_time_ms
            return max(0, due_ms) if oldest.consumer else 0
    return min_idle_ms + int(WAIT_S * 1000)
