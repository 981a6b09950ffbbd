"""Sends the messages that a transient queue drops to its dead-letter exchange."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import NamedTuple

from node.base.records.headers import with_headers
from node.delivery.dead_letters.targets import ACTIVEMQ_ROUTE
from node.messaging.queues.transient.backlog import (
    HeldMessage,
)
from node.messaging.queues.transient.host import InMemoryQueueHost
from node.messaging.queues.transient.ledger import QueueLedger
from node.messaging.queues.transient.settings import QueueSettings
from node.messaging.queues.transient.storage import MessageStorage
from node.messaging.queues.transient.wakeup import DROPS_PER_TURN, Wakeup
from node.partition.accounts.account import Cause
from node.partition.queues.update import (
    DEFAULT_TARGET_PREFIX,
    KEEP_PREFIX,
    REJECTED,
    LetterRoute,
    shown_reason,
)
from quorumq.v1 import queues_pb2 as pb

# A queue neither delivers nor drops ready messages while this many of its dead letters wait.
DEAD_LETTERS_MAX = 10_000
_NO_ROOM_PAUSE_S = 0.02
_CAUSES = {
    pb.DEATH_REASON_EXPIRED: Cause.TTL,
    pb.DEATH_REASON_MAXLEN: Cause.LENGTH_LIMIT,
    pb.DEATH_REASON_DELIVERY_LIMIT: Cause.DELIVERY_LIMIT,
    pb.DEATH_REASON_REJECTED: Cause.REJECTION,
}


class _DeadLetter(NamedTuple):
    message: HeldMessage
    reason: pb.DeathReason
    headers: bytes
    route: LetterRoute
    explanation: str


class DeadLetterOutbox:
    """Keeps dead letters, and their storage, until the host has room to route them.

    While any dead letter waits, a wakeup is pending, which must call `send_waiting`.
    """

    def __init__(
        self,
        settings: QueueSettings,
        host: InMemoryQueueHost,
        storage: MessageStorage,
        ledger: QueueLedger,
        wakeup: Wakeup,
    ) -> None:
        self.is_full = False  # Every delivery reads this, so it is not a property.
        self._settings = settings
        self._host = host
        self._storage = storage
        self._ledger = ledger
        self._wakeup = wakeup
        self._waiting: deque[_DeadLetter] = deque()
        self._in_transit = 0  # The host has these, and has not reported their outcome.

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    @property
    def pending_count(self) -> int:
        return len(self._waiting) + self._in_transit

    def wait_reason(self) -> str:
        """Returns why the pending dead letters cannot be stored, or an empty string."""
        route = self._settings.dead_letter_route()
        if route is None or not self.pending_count:
            return ""
        return self._host.dead_letter_wait_reason(self._settings.target, route)

    def add(
        self, message: HeldMessage, reason: pb.DeathReason, headers: bytes = b"", text: str = ""
    ) -> None:
        """Sends a dropped message as a dead letter, or discards it if the queue has no route for
        them. `headers` and `text` come from the consumer that has rejected it."""
        self._host.counters.transient_dropped_messages += 1
        route = self._settings.dead_letter_route()
        if route is None and text.startswith(DEFAULT_TARGET_PREFIX):
            route = ACTIVEMQ_ROUTE
        if route is None:
            self._ledger.count_removed(_CAUSES[reason], 1)
            self._storage.free(message)
            return
        explanation = "" if text == KEEP_PREFIX + REJECTED else shown_reason(text)
        self._waiting.append(_DeadLetter(message, reason, headers, route, explanation))
        self.is_full = len(self._waiting) >= DEAD_LETTERS_MAX
        if len(self._waiting) == 1:
            self.send_waiting()

    def send_waiting(self) -> None:
        """Passes dead letters to the host in order, as fast as the disk and the router allow."""
        for _ in range(DROPS_PER_TURN):
            if not self._waiting:
                return
            dead_letter = self._waiting[0]
            page = dead_letter.message.page
            if page is not None and page.is_lost:
                self._ledger.count_unreadable(1)
            elif not self._try_send(dead_letter):
                return
            self._waiting.popleft()
            self.is_full = len(self._waiting) >= DEAD_LETTERS_MAX
            self._storage.free(dead_letter.message)
        self._wakeup.schedule()

    def _try_send(self, dead_letter: _DeadLetter) -> bool:
        """Returns False if the dead letter has to wait for the next wakeup."""
        message, reason, headers, original_route, explanation = dead_letter
        queue = self._settings.target
        # The policy that set the route may have been changed or deleted.
        route = self._settings.dead_letter_route() or original_route
        if not self._host.has_dead_letter_room(queue, route):
            self._wakeup.schedule(_NO_ROOM_PAUSE_S)
            return False
        data = self._storage.read(message)
        if data is None:
            return False
        self._in_transit += 1
        record = with_headers(data, headers)
        on_end = partial(self._count_outcome, _CAUSES[reason])
        self._host.dead_letter(queue, record, reason, route, on_end, explanation)
        return True

    def _count_outcome(self, cause: Cause, is_stored: bool) -> None:
        self._in_transit -= 1
        self._ledger.count_removed(cause, 1, is_dead_letter=is_stored)
