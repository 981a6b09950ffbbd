"""Logs a consumer's lost sessions and leases together with their likely cause."""

from __future__ import annotations

import asyncio
import logging
from math import inf

from quorumq.errors import QuorumqError

CHECK_INTERVAL_S = 1.0
STALL_S_MIN = 0.25
CAUSE_RELEVANT_S = 15.0  # a node may hold a request for 10 s before it reports the loss
LEASE_REPORT_INTERVAL_S = 10.0

_log = logging.getLogger("quorumq")


class LossReporter:
    """Explains why records will be delivered again. Each consumer has one.

    A node only knows that heartbeats stopped. To distinguish a blocked event loop from a network
    failure, the reporter measures how late a periodic timer fires."""

    def __init__(self, topic: str, subscription: str) -> None:
        self._subject = f"consumer of {topic}/{subscription}"
        self._loop = asyncio.get_running_loop()
        self._session_timeout_s = inf
        self._timer: asyncio.TimerHandle | None = None
        self._check_due_at = inf
        self._stall_s = 0.0  # the longest recent stall
        self._stall_ended_at = -inf
        self._disconnected_at = -inf
        self._reported_at = -inf
        self._lost_records = 0  # not reported yet
        self._lease_loss_cause = ""

    def session_opened(self, session_timeout_ms: int) -> None:
        """Starts to watch the event loop."""
        self._session_timeout_s = session_timeout_ms / 1000 or inf
        if self._timer is None:
            self._check()

    def connection_lost(self) -> None:
        """Records a broken stream or a failed attempt to connect."""
        self._disconnected_at = self._loop.time()

    def session_lost(self, error: QuorumqError, *, records: int) -> None:
        """Reports that the session ended while it held `records` unsettled records."""
        self._measure_stall()
        if self._stall_s >= self._session_timeout_s / 2:
            cause = self._blocked_loop("session_timeout_ms")
        elif self._loop.time() < self._disconnected_at + CAUSE_RELEVANT_S:
            cause = "the connection to the cluster was down for longer than session_timeout_ms"
        else:
            cause = "an administrator's kick, seek or purge, or a network or cluster outage"
        self._warn(
            f"lost its session; {records} unsettled record(s) may be delivered again",
            f"{cause}. The node reported: {error}",
        )

    def leases_lost(self, records: int, lease_ms: int) -> None:
        """Counts records whose settlement or extension came too late. Reports are rate-limited."""
        self._measure_stall()
        if self._stall_s >= self._session_timeout_s / 2:
            self._lease_loss_cause = self._blocked_loop("session_timeout_ms")
        elif lease_ms and self._stall_s >= lease_ms / 4000:
            self._lease_loss_cause = self._blocked_loop("lease_ms")
        else:
            self._lease_loss_cause = (
                "processing exceeded max_processing_ms, an administrator released the records,"
                " or a network or cluster outage outlasted the lease"
            )
        self._lost_records += records

    def close(self) -> None:
        """Stops the timer and logs what has not been reported yet."""
        if self._timer is not None:
            self._timer.cancel()
        self._measure_stall()
        self._check_due_at = inf
        self._report_pending()

    def _check(self) -> None:
        # Reporting before measuring gives the node one interval to confirm a loss itself.
        if self._loop.time() >= self._reported_at + LEASE_REPORT_INTERVAL_S:
            self._report_pending()
        self._measure_stall()
        self._check_due_at = self._loop.time() + CHECK_INTERVAL_S
        self._timer = self._loop.call_later(CHECK_INTERVAL_S, self._check)

    def _measure_stall(self) -> None:
        now = self._loop.time()
        if now > self._stall_ended_at + CAUSE_RELEVANT_S:
            self._stall_s = 0.0
        late_s = now - self._check_due_at
        if late_s >= max(STALL_S_MIN, self._stall_s / 2):
            self._stall_s, self._stall_ended_at, self._check_due_at = late_s, now, now

    def _report_pending(self) -> None:
        records, self._lost_records = self._lost_records, 0
        if records:
            what = f"lost the lease on {records} record(s), which may be delivered again"
            self._warn(what, self._lease_loss_cause)
        elif self._stall_s >= self._session_timeout_s and self._reported_at < self._stall_ended_at:
            # A consumer that reconnects first can get a new assignment without any error.
            what = "exceeded its session timeout; unsettled records may be delivered again"
            self._warn(what, self._blocked_loop("session_timeout_ms"))

    def _blocked_loop(self, setting: str) -> str:
        return (
            f"the event loop was blocked, or the process suspended, for at least"
            f" {self._stall_s:.1f} s. Move blocking work to asyncio.to_thread() or a process pool,"
            f" or raise {setting}"
        )

    def _warn(self, what: str, cause: str) -> None:
        self._reported_at = self._loop.time()
        _log.warning("The %s %s. Likely cause: %s", self._subject, what, cause)
