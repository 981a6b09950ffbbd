"""Lets the answer to an acknowledgement wait for the consumer's next delivery."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable

from quorumq.v1 import messaging_pb2 as pb

DEFER_S = 0.02
_DEFERRED_MAX = 6  # A larger group of answers is worth a message of its own.
_CARRIED_MAX = 24  # by one delivery, if it can carry several
_OVERLAP_S = 1.0  # Answers may wait for this long after two acknowledgements have overlapped.
_PAUSE_S = 2.0  # None waits for this long after the consumer has fallen silent.


class DeferredAnswers:
    """Saves a message per job for a consumer whose records the leader has leased in advance.

    Such a consumer receives its next record before its acknowledgement is durable. The answer then
    waits for a later delivery, provided that the consumer has a job in hand and has recently sent
    an acknowledgement before the previous one was answered. If it falls silent instead, it may be
    waiting for the answer, so nothing is deferred for a while.
    """

    def __init__(
        self, send: Callable[[pb.Settled], None], *, shares_delivery: bool = False
    ) -> None:
        self._shares_delivery = shares_delivery  # One delivery can carry several answers.
        self._send = send
        self._answers: deque[tuple[float, pb.Settled]] = deque()  # with the time of arrival
        self._has_job = False
        self._delivered_at = -math.inf
        self._overlaps_until = -math.inf
        self._paused_until = -math.inf
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def acknowledged(self, *, has_unanswered: bool) -> None:
        """Notes that the consumer has acknowledged the only record that its window allows."""
        self._has_job = False
        if has_unanswered or self._answers:
            self._overlaps_until = self._loop.time() + _OVERLAP_S

    def expect_delivery(self) -> None:
        """Notes that the acknowledgement has taken a lease, which is about to be sent."""
        self._has_job = True

    def add(self, settled: pb.Settled) -> None:
        """Sends the answer now or later, but never before an earlier one."""
        now = self._loop.time()
        may_wait = self._has_job and self._paused_until <= now < self._overlaps_until
        limit = _CARRIED_MAX if self._shares_delivery else _DEFERRED_MAX
        if may_wait and len(self._answers) < limit:
            self._answers.append((now, settled))
            if self._timer is None:
                self._timer = self._loop.call_later(DEFER_S, self._expire, now)
        else:
            self._send_all()
            self._send(settled)

    def for_delivery(self) -> list[pb.Settled]:
        """Returns the answers that the caller must send with a delivery."""
        self._has_job = True
        self._delivered_at = self._loop.time()
        carried = []
        while self._answers:
            _, settled = self._answers.popleft()
            carried.append(settled)
            if not self._shares_delivery:
                break
        return carried

    def interrupt(self) -> None:
        """Sends all answers, and defers none until acknowledgements overlap again."""
        self._overlaps_until = -math.inf
        self._send_all()

    def stop(self) -> None:
        """Sends all answers, and never defers another."""
        self._paused_until = math.inf
        self._send_all()
        if self._timer is not None:
            self._timer.cancel()

    def _send_all(self) -> None:
        while self._answers:
            _, settled = self._answers.popleft()
            self._send(settled)

    def _expire(self, arrived_at: float) -> None:
        """Sends all answers if the one that arrived at this time still waits."""
        self._timer = None
        if not self._answers:
            return
        oldest_at, _ = self._answers[0]
        if oldest_at > arrived_at:
            self._timer = self._loop.call_at(oldest_at + DEFER_S, self._expire, oldest_at)
            return
        if self._delivered_at <= oldest_at:
            self._paused_until = self._loop.time() + _PAUSE_S
        self._send_all()
