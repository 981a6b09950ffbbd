"""Counts the consumers of a queue on its leader, and enforces exclusive use.

While a session has *exclusive use*, the consumers of other sessions are refused. A session is
*attached* while its node is connected to this leader, and *recorded* once the log has given it a
number. It is *present* while either is true.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator

from node.partition.queues.queue import Queue
from node.partition.queues.rows import SessionPresence

_HANDOVER_S = 2.0  # for an exclusive consumer's node to replace a session that a seek has ended
# A consumer that *takes over* is an exclusive consumer of ActiveMQ: the oldest gets all records.
# Its session's id is this prefix and then its time of opening, so all partitions and later leaders
# recognize such sessions, and agree on the oldest.
TAKEOVER_PREFIX = "%takeover-"


class ConsumerPresence:
    """Knows how many consumers each session stands for.

    A native streaming session is one consumer, and a pull is none. A shared session serves several
    consumers of a protocol adapter, and reports their number as a `SessionPresence`. That takes
    effect at once and is recorded by a later log entry. A new leader therefore knows the consumers
    of sessions that have not attached to it yet.

    `opening` returns the ids of the streaming sessions that are attached and not recorded yet.
    """

    def __init__(
        self, queue: Queue, is_attached: Callable[[str], bool], opening: Callable[[], Iterable[str]]
    ) -> None:
        # The queue's count of seeks when it last had a consumer.
        self._seeks_at_consumer = queue.seeks if queue.had_consumer else None
        self.arrivals = 0  # This rises whenever the queue gains a consumer.
        self._opening = opening
        self._queue = queue
        self._is_attached = is_attached
        # The latest admitted report of each shared session. All tables here are by session id.
        self._shared = {
            queue.sessions[number].session_id: presence
            for number, presence in queue.presence.items()
        }
        self._takeovers = {key: None for key in self._shared if key.startswith(TAKEOVER_PREFIX)}
        self._unrecorded: dict[str, None] = {}  # sessions whose last report is not in the log yet
        self._postponed: dict[str, float] = {}  # the loop time from which such a report is recorded
        self._exclusive_until = 0.0  # the loop time until which exclusive use outlasts its session
        self._on_recorded: dict[str, Callable[[], None]] = {}
        exclusive_ids = (
            key for key, presence in self._shared.items() if _has_exclusive_consumer(presence)
        )
        self._exclusive_id = next(exclusive_ids, "")

    @property
    def had_consumer(self) -> bool:
        """Whether the queue has had a consumer since its last seek, which ends all sessions."""
        return self._seeks_at_consumer == self._queue.seeks

    def forget_past_consumers(self) -> None:
        self._seeks_at_consumer = None

    def note_consumer(self) -> None:
        self.arrivals += 1
        self._seeks_at_consumer = self._queue.seeks

    @property
    def consumers(self) -> int:
        return sum(self._counts())

    @property
    def has_consumers(self) -> bool:
        return any(self._counts())

    @property
    def exclusive_session_id(self) -> str:
        """Names the session that has exclusive use, and is empty if there is none."""
        is_gone = self._exclusive_id and not self._is_present(self._exclusive_id)
        if is_gone and asyncio.get_running_loop().time() >= self._exclusive_until:
            self._exclusive_id = ""
        return self._exclusive_id

    @property
    def has_takeovers(self) -> bool:
        return bool(self._takeovers)

    def takeovers(self) -> dict[str, bool]:
        """Returns the sessions that take over, and whether each still has its consumer."""
        shared = self._shared
        self._takeovers = {
            session_id: None
            for session_id in self._takeovers
            if session_id in shared and self._is_present(session_id)
        }
        return {session_id: shared[session_id].consumers > 0 for session_id in self._takeovers}

    def keep_exclusive_use(self) -> None:
        """Keeps other consumers out for a while if a command has ended the exclusive session."""
        session_id = self.exclusive_session_id
        if session_id and session_id not in self._queue.session_numbers:
            self._exclusive_until = asyncio.get_running_loop().time() + _HANDOVER_S

    def is_consumer(self, number: int) -> bool:
        """Returns whether an open session may become the single active consumer."""
        presence = self._shared.get(self._queue.sessions[number].session_id)
        return presence is None or presence.consumers > 0

    def admits(self, session_id: str, presence: SessionPresence) -> bool:
        """Returns False if these consumers conflict with those of other sessions."""
        if not presence.consumers:
            return True
        if presence.is_exclusive:
            return not any(self._counts(without=session_id))
        return self.exclusive_session_id in ("", session_id)

    def report(self, session_id: str, presence: SessionPresence) -> bool:
        """Takes a shared session's presence, and returns False if it is not admitted."""
        is_admitted = self.admits(session_id, presence)
        before = self._shared.get(session_id, SessionPresence(0, is_exclusive=False))
        if not is_admitted:
            presence = before
        elif presence.consumers > before.consumers:
            self.note_consumer()
        elif presence.consumers:
            self._seeks_at_consumer = self._queue.seeks
        self._shared[session_id] = presence
        if session_id.startswith(TAKEOVER_PREFIX):
            self._takeovers[session_id] = None
        self._unrecorded[session_id] = None
        self._postponed.pop(session_id, None)
        self._on_recorded.pop(session_id, None)
        if is_admitted and (_has_exclusive_consumer(presence) or self._exclusive_id == session_id):
            # The session has gained, kept or given up exclusive use.
            self._exclusive_id = session_id if _has_exclusive_consumer(presence) else ""
            self._exclusive_until = 0.0
        return is_admitted

    def postpone_departure(self, session_id: str, delay_s: float) -> None:
        """Keeps the session's last report out of the log for a while, if it only says that ordinary
        consumers have left.

        A consumer that comes in their place then needs no entry either. Meanwhile the log counts
        too many consumers, never too few.
        """
        if session_id not in self._takeovers:
            self._postponed[session_id] = asyncio.get_running_loop().time() + delay_s

    def release_postponed(self) -> float | None:
        """Lets the next entry record the reports that are due. Returns the seconds until the next
        one is, or None if no report is postponed."""
        now = asyncio.get_running_loop().time()
        self._postponed = {key: due_at for key, due_at in self._postponed.items() if due_at > now}
        return min(self._postponed.values()) - now if self._postponed else None

    def when_recorded(self, session_id: str, callback: Callable[[], None]) -> None:
        """Calls back once the session's last report is durable, unless another one follows."""
        self._on_recorded[session_id] = callback
        self.notify_recorded()

    def notify_recorded(self) -> None:
        """Runs the callbacks of recorded reports, and drops those of detached sessions."""
        for session_id in list(self._on_recorded):
            number = self._queue.session_numbers.get(session_id, 0)  # No session has the number 0.
            recorded = self._queue.presence.get(number)
            if not self._is_attached(session_id):
                del self._on_recorded[session_id]
            elif recorded == self._shared.get(session_id):
                callback = self._on_recorded.pop(session_id)
                callback()

    def unrecorded(self) -> tuple[int, ...]:
        """Returns the reports that the next log entry must record, and forgets the obsolete ones.

        Each takes three integers: the session's number, its consumers, and 1 if it is exclusive.
        """
        column: list[int] = []
        for session_id in list(self._unrecorded):
            number = self._queue.session_numbers.get(session_id)
            presence = self._shared.get(session_id)
            if number is None and self._is_attached(session_id):
                continue  # Its session is being opened.
            if number is None or presence is None or self._queue.presence.get(number) == presence:
                del self._unrecorded[session_id]
            elif not (session_id in self._postponed and self._is_departure(number, presence)):
                column += (number, presence.consumers, int(presence.is_exclusive))
        return tuple(column)

    def _is_departure(self, number: int, reported: SessionPresence) -> bool:
        """Returns whether a report differs from the log only by having fewer ordinary consumers."""
        recorded = self._queue.presence.get(number)
        if recorded is None or recorded.is_exclusive or reported.is_exclusive:
            return False
        return reported.consumers < recorded.consumers

    def _counts(self, without: str = "") -> Iterator[int]:
        """Yields the number of consumers of each session, except the one with this id."""
        self._prune()
        shared = self._shared
        yield from (
            report.consumers for session_id, report in shared.items() if session_id != without
        )
        for session in self._queue.sessions.values():
            is_streaming = session.timeout_ms  # The session of a pull has no timeout.
            if is_streaming and session.session_id not in shared:
                yield 0 if session.session_id == without else 1
        for session_id in self._opening():
            if session_id not in shared and session_id not in self._queue.session_numbers:
                yield 0 if session_id == without else 1

    def _prune(self) -> None:
        for ended in [
            session_id for session_id in self._shared if not self._is_present(session_id)
        ]:
            del self._shared[ended]

    def _is_present(self, session_id: str) -> bool:
        return session_id in self._queue.session_numbers or self._is_attached(session_id)


def _has_exclusive_consumer(presence: SessionPresence) -> bool:
    return presence.is_exclusive and presence.consumers > 0
