"""Finds the sessions of a queue that have been silent for longer than their timeout."""

from __future__ import annotations

from node.partition.queue import Queue

_EMPTY_SESSION_MS = 10_000  # for a pull whose caller left before it received anything


class SessionTimeouts:
    """Measures silence in the time that this leader's event loop has run.

    A new leader thus gives every session its full timeout. Sessions are scanned only when one may
    have expired, or when some were opened or closed.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._heard_at_ms: dict[int, int] = {}  # by session number
        self._now_ms = self._scan_at_ms = 0
        self._scanned = 0, 0

    def __len__(self) -> int:
        return len(self._heard_at_ms)

    def record_heartbeat(self, number: int) -> None:
        self._heard_at_ms[number] = self._now_ms

    def forget(self, number: int) -> None:
        self._heard_at_ms.pop(number, None)

    def silent_ms(self, number: int) -> int:
        return self._now_ms - self._heard_at_ms.get(number, self._now_ms)

    def advance(self, elapsed_ms: int) -> list[int]:
        """Returns the numbers of the expired sessions."""
        queue, before_ms = self._queue, self._now_ms
        self._now_ms += elapsed_ms
        sessions = queue.next_session, len(queue.sessions)
        if self._now_ms < self._scan_at_ms and sessions == self._scanned:
            return []
        self._scanned, self._scan_at_ms = sessions, self._now_ms + _EMPTY_SESSION_MS
        self._heard_at_ms = {n: self._heard_at_ms.get(n, before_ms) for n in queue.sessions}
        expired = []
        for number, session in queue.sessions.items():
            if session.timeout_ms or not queue.leases_of[number]:
                ends_at_ms = self._heard_at_ms[number] + (session.timeout_ms or _EMPTY_SESSION_MS)
                self._scan_at_ms = min(self._scan_at_ms, ends_at_ms)
                if ends_at_ms < self._now_ms:
                    expired.append(number)
        return expired
