"""Decides which consumers may use a queue, and whether one of them receives all of its records.

The AMQP, JMS and STOMP consumers of one node share a session. The node therefore reports the
session's *presence*: how many consumers it stands for, and whether one of them is exclusive.
"""

from __future__ import annotations

from collections.abc import Callable

from node.base.background.timing import Timer
from node.base.background.weak import weakly
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.leader.lifetime import QueueLifetime, abandoned
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.partition.queues.rows import SessionPresence

_ONE_CONSUMER = SessionPresence(1, is_exclusive=False)
# Some clients open a consumer for each message, so a departure is recorded only if it lasts.
_DEPARTURE_S = 0.25
_TIMER_S_MIN = 0.001


class ConsumerAdmission(LeaderPart):
    """Applies the rules for exclusive consumers, single active consumers and unused queues."""

    def __init__(self, context: QueueContext, lifetime: QueueLifetime) -> None:
        super().__init__(context)
        self._lifetime = lifetime
        self._departure_timer = Timer()

    def admit(self, consumer: AttachedConsumer) -> RequestRefused | None:
        """Counts the consumer as a use of the queue. Returns an error if it cannot be attached."""
        if self._lifetime.abandon_if_due():
            return abandoned()
        self._lifetime.renew()
        if consumer.selector:
            refusal = self._scheduler.targeting.pool.make_room(consumer.selector, consumer.limits)
            if refusal:
                return refusal
        if consumer.is_shared:
            self._isolation.waive()  # A window of one record would stall all its consumers.
        elif consumer.session.session_timeout_ms:
            if not self._consumers.presence.admits(consumer.session.session_id, _ONE_CONSUMER):
                return RequestRefused("OPERATION_CONFLICT", "the queue has an exclusive consumer")
            if self._settings().is_declared:
                self._consumers.presence.note_consumer()
        return None

    def admit_presence(self, consumer: AttachedConsumer, presence: SessionPresence) -> bool:
        """Sets the consumers of a shared session. Returns False if exclusive use forbids them."""
        self._lifetime.renew()
        self._wake()
        is_admitted = self._consumers.presence.report(consumer.session.session_id, presence)
        if is_admitted:
            consumer.set_weight(presence.consumers)
            self._consumers.selector.update(consumer)
            self._postpone_departure(consumer.session.session_id)
        return is_admitted

    def _postpone_departure(self, session_id: str) -> None:
        """Does nothing if the next leader would choose a consumer or keep the queue by the log."""
        settings = self._settings()
        rules = settings.rules
        can_expire = rules is not None and (rules.auto_delete or rules.idle_expiry_ms is not None)
        if can_expire or settings.single_active_consumer:
            return
        self._consumers.presence.postpone_departure(session_id, _DEPARTURE_S)
        self._departure_timer.start(_DEPARTURE_S, weakly(self._record_departures))

    def _record_departures(self) -> None:
        presence = self._consumers.presence
        if (wait_s := presence.release_postponed()) is not None:
            self._departure_timer.start(max(wait_s, _TIMER_S_MIN), weakly(self._record_departures))
        if presence.unrecorded():
            self._wake()

    def confirm_presence(self, session_id: str, confirm: Callable[[], None]) -> None:
        """Calls `confirm`. A consumer that keeps others out waits until its presence is in the
        log."""
        is_exclusive = session_id == self._consumers.presence.exclusive_session_id
        if is_exclusive or self._settings().single_active_consumer:
            self._consumers.presence.when_recorded(session_id, confirm)
        else:
            confirm()

    def choose_active(self) -> str:
        """Updates which session receives all records. Returns its id, or "" if they are shared."""
        return self._consumers.choose_active(single_active=self._settings().single_active_consumer)

    def confirm_recorded_presences(self) -> None:
        """Calls each waiting `confirm` whose presence has reached the log."""
        self._consumers.presence.notify_recorded()

    def keep_exclusive_use(self) -> None:
        """Gives an exclusive consumer that has lost its session time to open another."""
        self._consumers.presence.keep_exclusive_use()

    def wake_standbys(self) -> None:
        """Requests an update if the active session is gone, as a pull's is after its last lease."""
        active = self._consumers.active_session_id
        if not active:
            return
        if active not in self._queue.session_numbers or self._consumers.is_handing_over:
            self._wake()
