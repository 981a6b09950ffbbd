"""Decides how many records the shared session of a queue requests, and when it returns them.

A lease takes a Raft round, so a consumer with room for one message would wait a round for each.
The node therefore *leases ahead* for fast consumers: it requests more records than they have room
for, and buffers the rest. For example, with one consumer whose prefetch count is 10:

    the consumer                            holds   has room for   leased ahead   window
    has just attached                       0       10             0              10
    acknowledges 40 messages in each tick   10      0              32             42
    has stalled                             10      0              0              10

No other node can deliver a buffered record, so the last step also *gives back* the 32 records.
That does not count as a delivery. The reason for giving back selects the method:

    reason                           method                  leasing ahead   records on their way
    Nobody here takes them in time.  give_back               stops           are delivered
    They may be expired or paused.   give_back_if_overdue    stops           are delivered
    Requeued ones must come first.   make_way_for_requeues   is reduced      may be given back
    A leader has more urgent ones.   recall                  stops           are given back

Each of them sets the smaller window first, because `SharedSession.give_back` recalls the leaders'
credit only if the window has shrunk.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sized
from dataclasses import dataclass

from node.delivery.push.rotation import ReceiverRotation
from node.delivery.push.shared_session import BUFFER_BYTES_MAX, SharedSession
from node.delivery.queue.scheduling.lease_ahead import (
    PROMPT_S,
    PROMPT_STREAK,
    LeaseAhead,
    ahead_records_max,
)
from node.store.metadata.topics.subscription_settings import QueueSettings

# These bound what is requested at a time for one consumer, and for all of them.
_CONSUMER_RECORDS_MAX = 1_000
_CONSUMER_BYTES_MAX = 1 << 20
_DEMAND_RECORDS_MAX = 4_000
_UNKNOWN_RECORD_BYTES = 64 << 10
# While the node must not read ahead, it requests only what a connection sends in one turn.
_SHORT_CONSUMER_BYTES_MAX = 96 << 10


@dataclass(eq=False)
class Window:
    """The window of one ReplicatedSource. It outlasts sessions, so methods take the current one.

    It reads the demand from `rotation`, which has the consumers, and from `waiting_polls`. The
    source reports acknowledgements to `ahead`, and sets `is_transacted`.
    """

    rotation: ReceiverRotation
    waiting_polls: Sized
    subscription_id: str
    settings: Callable[[], QueueSettings | None]
    wall_ms: Callable[[], int]
    priority: int
    is_private: bool

    def __post_init__(self) -> None:
        self.ahead = LeaseAhead()
        self.ahead_starts = 0  # how often leasing ahead has begun
        self.is_transacted = False  # A transaction made the latest settlement.
        self.is_ahead_for_polls = False  # Records are leased ahead even without a consumer.
        self._prompt_polls = 0  # in a row that came within PROMPT_S of the last one's message
        self._polled_at = 0.0  # the loop time at which a poll last returned a message
        self._consumer_bytes_max = _CONSUMER_BYTES_MAX

    # --- requesting ------------------------------------------------------------------------------

    def request(self, shared: SharedSession) -> None:
        """Requests the records that are wanted. Their size is estimated from the last ones."""
        size = shared.record_bytes or _UNKNOWN_RECORD_BYTES
        each_max = max(1, min(_CONSUMER_RECORDS_MAX, self._consumer_bytes_max // size))
        room = self.rotation.room(each_max, _DEMAND_RECORDS_MAX)
        ahead = self.ahead.records
        if ahead and not (self.is_ahead_for_polls or self.rotation):
            ahead = 0
        if self.is_ahead_for_polls and ahead:
            # Otherwise each message would raise the window, and its acknowledgement lower it.
            ahead -= shared.delivered % (ahead // 2)
        elif self.is_transacted and 4 * len(shared.buffer) > ahead and not shared.awaiting:
            # A commit's entry leases nothing, so replacing each record would take another round.
            # The window stays constant at what consumers can hold, until a quarter is left.
            ahead = min(ahead, shared.enlisted)
        extra = len(self.waiting_polls) + ahead
        if shared.record_bytes:
            shared.request(room + extra)
        else:
            # The guess limits only bytes. If it limited records, most of a burst of small ones
            # would go to the node that is first to ask again.
            whole_room = self.rotation.room(_CONSUMER_RECORDS_MAX, _DEMAND_RECORDS_MAX)
            shared.request(whole_room + extra, (room + extra) * size)

    def consumer_room(self) -> int:
        """Returns how many records the consumers can take now, whatever their size."""
        return self.rotation.room(_CONSUMER_RECORDS_MAX, _DEMAND_RECORDS_MAX)

    def follow_memory(self, shared: SharedSession) -> bool:
        """Adapts requests to the node's memory, and returns whether records may be buffered."""
        is_full = shared.read_ahead.is_full
        self._consumer_bytes_max = _SHORT_CONSUMER_BYTES_MAX if is_full else _CONSUMER_BYTES_MAX
        return not is_full

    def follow_settings(self) -> QueueSettings | None:
        """Applies the queue's current settings, and returns them."""
        if (settings := self.settings()) is not None:
            self.rotation.follow_setting(is_single_active=settings.single_active_consumer)
        return settings

    # --- leasing ahead ---------------------------------------------------------------------------

    def tick(self, shared: SharedSession) -> None:
        """Adapts leasing ahead to the measured rate, and gives back records that nobody takes."""
        was_leasing_ahead = self.ahead.records > 0
        self.ahead.tick(self._ahead_records_max(shared))
        if self.ahead.records and not was_leasing_ahead:
            self.ahead_starts += 1
        self.is_ahead_for_polls &= self.ahead.records > 0
        if shared.tick():
            self.give_back(shared)

    def note_poll_began(self, now: float) -> None:
        if now > self._polled_at + PROMPT_S:
            self._prompt_polls = 0

    def note_poll_served(self, shared: SharedSession | None, now: float) -> None:
        """Starts leasing ahead for a prompt caller, whose rate the Raft rounds have kept low."""
        self._polled_at = now
        self.ahead.count_acks(1)
        self._prompt_polls += 1
        is_prompt = self._prompt_polls >= PROMPT_STREAK
        if is_prompt and not self.ahead.records and shared is not None:
            self.ahead.start(self._ahead_records_max(shared))
            if self.ahead.records:
                self.ahead_starts += 1

    def lease_ahead_for_polls(self) -> None:
        """Lets records wait in the buffer for later polls, until leasing ahead stops."""
        self.is_ahead_for_polls = True

    def stop_leasing_ahead(self) -> None:
        self.ahead.stop()
        self.is_ahead_for_polls = False
        self._prompt_polls = 0

    def _ahead_records_max(self, shared: SharedSession) -> int:
        settings = self.follow_settings()
        if not self.follow_memory(shared) or settings is None or self.priority:
            return 0
        if settings.single_active_consumer and not self.rotation:
            return 0  # A consumer could start elsewhere, and overtake what waits here for polls.
        size = shared.record_bytes or _UNKNOWN_RECORD_BYTES
        return min(BUFFER_BYTES_MAX // 2 // size, ahead_records_max(settings, size))

    # --- giving back -----------------------------------------------------------------------------

    def give_back(self, shared: SharedSession) -> None:
        """Gives the buffer back, and leases nothing ahead until the rate is measured again."""
        if shared.awaiting:
            self.make_way_for_requeues(shared)
        self.stop_leasing_ahead()
        self.request(shared)
        shared.give_back()

    def give_back_if_overdue(self, shared: SharedSession) -> bool:
        """Gives the buffer back if a record may have expired there or an operator has paused the
        queue, and returns whether it did."""
        is_overdue = shared.waits_until_ms < math.inf and shared.waits_until_ms <= self.wall_ms()
        if self.subscription_id not in shared.node.pauses.unrestricted:
            is_overdue |= shared.session.withheld.is_paused()
        if is_overdue:
            self.give_back(shared)
        return is_overdue

    def make_way_for_requeues(self, shared: SharedSession) -> None:
        """Gives back what would overtake requeued messages, which return through the queue."""
        may_overtake = self.ahead.records or self.rotation.is_single_active or self.is_private
        if self.rotation:
            self.ahead.halve()
        else:
            self.stop_leasing_ahead()
        self.request(shared)
        shared.give_back()
        if may_overtake:
            shared.return_arrivals()

    def recall(self, shared: SharedSession) -> None:
        """Gives back what is leased ahead or on its way, because other records must come first."""
        if self.ahead.records:
            self.give_back(shared)
            shared.return_arrivals()
        self.stop_leasing_ahead()
