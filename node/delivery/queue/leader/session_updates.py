"""Writes the changes of a queue's sessions into the next update, and remembers whom they concern.

A queue has one update in flight at a time. When it is applied, sessions.py has to tell the
consumers that lost records through it. An ended lease no longer names its session by then, so those
sessions are noted while the update is built.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter

from node.delivery.queue.leader.context import QueueContext
from node.delivery.queue.leader.session_closings import SessionClosings, SessionEnd
from node.partition.queues.rows import Session
from node.partition.queues.update import QueueUpdate

SHARED_CONSUMER_NAME = "shared by node "  # followed by the node's id

_session_id_of = attrgetter("session_id")


def is_native_consumer(session: Session) -> bool:
    """Returns whether the session belongs to a Consume stream, and not to a pull or an adapter."""
    return session.timeout_ms > 0 and not session.consumer_name.startswith(SHARED_CONSUMER_NAME)


class SessionUpdates:
    """Fills the fields of a QueueUpdate that concern sessions."""

    def __init__(self, context: QueueContext, closings: SessionClosings) -> None:
        self._queue = context.queue
        self._settings = context.settings
        self._consumers = context.consumers
        self._closings = closings
        # These hold session ids, and describe the update in flight.
        self._opened: frozenset[str] = frozenset()
        self._losing_records: Sequence[str] = ()

    def add_to(self, update: QueueUpdate, settled: Iterable[int], expired: Sequence[int]) -> None:
        """Adds the closings of sessions to an update that has its openings already, and that
        settles and expires the leases with these ids."""
        self._opened = frozenset(map(_session_id_of, update.opened))
        self._closings.add_to(update)
        if expired or update.closed:
            # Replicas cannot see connections. They must tell a lost consumer from a slow one.
            update.disconnected = (*self._lost_holders(expired), *self._lost_native_consumers())
        self._add_presence(update)
        self._losing_records = self._holders_and_closing((*expired, *settled))

    def note_acknowledged(self, lease_ids: Sequence[int]) -> None:
        """Takes the place of `add_to` for an update that only acknowledges."""
        self._opened = frozenset()
        self._losing_records = self._holders_and_closing(lease_ids)

    def may_hold_records(self, session_id: str) -> bool:
        """Returns whether the session is open, or the update in flight opens it."""
        return session_id in self._queue.session_numbers or session_id in self._opened

    def take_sessions_that_lost_records(self) -> Iterable[str]:
        """Forgets the applied update, and returns the id of each such session once."""
        session_ids = dict.fromkeys(self._losing_records)
        self._opened = frozenset()
        self._losing_records = ()
        return session_ids

    def _add_presence(self, update: QueueUpdate) -> None:
        """Records how many consumers share each session, and that the queue has had a consumer.
        The next leader needs these to enforce exclusive use, and to delete an auto-delete queue."""
        presence = self._consumers.presence
        update.presence = presence.unrecorded()
        update.had_consumer = presence.had_consumer and not self._queue.had_consumer

    def _lost_holders(self, lease_ids: Iterable[int]) -> Iterable[int]:
        """Returns the sessions that hold these expired leases, and may have crashed on a record."""
        numbers = dict.fromkeys(self._queue.leases[lease_id].session for lease_id in lease_ids)
        return filter(self._may_have_crashed, numbers)

    def _may_have_crashed(self, number: int) -> bool:
        session = self._queue.sessions[number]
        if session.timeout_ms:
            return self._consumers.get(session.session_id) is None
        # A pull has no connection to lose. If it holds one record, that is the one that failed.
        settings = self._settings()
        # SQS queues and Kafka's share groups define their limits by the number of receives.
        limits_receives = settings.count_every_delivery and not settings.is_declared
        has_several = self._queue.held_by.get(number, 0) > 1
        return has_several and settings.failed_attempts_max > 0 and not limits_receives

    def _lost_native_consumers(self) -> Iterable[int]:
        """Yields the sessions that have timed out, and may have prefetched their records."""
        for number, end in self._closings.pending.items():
            session = self._queue.sessions.get(number)
            if end is SessionEnd.LOST and session is not None and is_native_consumer(session):
                yield number

    def _holders_and_closing(self, lease_ids: Iterable[int]) -> list[str]:
        """Returns the ids of the sessions that hold these leases or are being closed."""
        leases = self._queue.leases
        sessions = self._queue.sessions
        session_ids = []
        for lease_id in lease_ids:
            if (lease := leases.get(lease_id)) is not None:
                session_ids.append(sessions[lease.session].session_id)
        for number in self._closings.pending:
            if number in sessions:
                session_ids.append(sessions[number].session_id)
        return session_ids
