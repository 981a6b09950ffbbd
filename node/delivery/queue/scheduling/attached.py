"""Tracks a consumer's credit and outgoing leases on the leader of one partition.

The serving node sends credit as running totals of `allowed` records and bytes. The leader counts
what it has `given`, so the difference is the unused credit, and how many of those records are still
`held`. It reports these totals back in a ConsumerState. An acknowledgement may *renew* its credit,
which lets the same log entry lease another record without a message from that node. If no
record takes it, and that node has not heard of the grant, the credit is *refunded* silently.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.receipts import RECEIPT_BYTES_MAX
from node.delivery.queue.scheduling.lease_ahead import PROMPT_S, PROMPT_STREAK
from node.delivery.queue.scheduling.reserve import Reserve
from node.log.read.request import ReceiveLimits
from node.partition.queues.rows import Lease
from node.v1 import consume_pb2 as pb

# These tell the serving node whether further records wait for the consumer.
_MORE_COMES = pb.BACKLOG_STATE_UNSPECIFIED  # Some may, and it has credit for them.
_IDLE = pb.BACKLOG_STATE_IDLE  # None do.
_STARVED = pb.BACKLOG_STATE_STARVED  # Some do, but it has no credit.

# A consumer gets no further lease while this many wait for its link.
_UNSENT_MAX = 64


class ConsumerPhase(Enum):
    """Names the steps of a consumer's life on one leader. DETACHED can follow any other.

    NEW ──► OPENING ──► SERVED ◄──► STANDBY

    A consumer whose session exists skips OPENING, and an open session may begin on STANDBY.
    """

    NEW = auto()  # The partition has no session for it.
    OPENING = auto()  # An update has tried to open its session.
    SERVED = auto()  # Its session is open, and has a `number`.
    STANDBY = auto()  # Its session is open, but another is exclusive or the single active one.
    DETACHED = auto()  # `detached` holds the reason. The session may outlive it.


# Globals are much faster to read than the members of an enum.
NEW, OPENING, SERVED, STANDBY, DETACHED = ConsumerPhase


@dataclass(slots=True)
class _Renewal:
    """Holds the unspent credit of the records that the unapplied entry at `index` acknowledges."""

    index: int = 0
    records: int = 0
    size: int = 0


@dataclass(slots=True)
class _Isolation:
    """Tracks whether a consumer can take a suspect: a record that may have crashed a consumer."""

    requested: int = 0  # the number of the latest request for a window of one record
    confirmed: int = 0  # the number that its node has confirmed
    volunteers: bool = False  # It is idle in all partitions and asks for a suspect.
    awaits_suspect: bool = False


class _Rotation:
    """Holds a consumer's place in the weighted round robin of its queue."""

    weight = 1  # the number of consumers that share its session
    turn_shares = 0  # granted since it last yielded to another consumer
    served_at = 0  # the queue's count of granted records after its latest grant
    has_spare_credit = False  # in any partition
    has_offer = False  # Records wait that only it, or others with its selector, may get.


class _Pace:
    """Tracks how promptly a consumer acknowledges."""

    _sent_at = 0.0  # the loop time of its latest delivery
    _prompt_acks = 0  # in a row

    def note_delivery(self, now: float) -> None:
        self._sent_at = now

    def note_ack(self, now: float, *, is_leased_ahead: bool) -> bool:
        """Returns whether the consumer is prompt, so that only Raft rounds keep its rate low."""
        is_prompt = not is_leased_ahead and now < self._sent_at + PROMPT_S
        self._prompt_acks = self._prompt_acks + 1 if is_prompt else 0
        return self._prompt_acks >= PROMPT_STREAK


def limits_of(session: pb.OpenConsumer) -> ReceiveLimits:
    is_pull = not session.session_timeout_ms
    receipt_bytes = RECEIPT_BYTES_MAX if is_pull else 0  # Only pulled records have receipts.
    return ReceiveLimits(session.message_bytes_max, session.accepts_zstd, receipt_bytes)


class ConsumerProfile:
    """A consumer's fixed settings, copied because attributes are faster than protobuf fields."""

    def __init__(self, session: pb.OpenConsumer, request: pb.AttachPartition) -> None:
        self.session = session
        self.request = request
        self.partition = request.partition
        self.is_shared = request.HasField("presence")  # by several consumers of a protocol adapter
        self.is_pooled = session.is_pooled  # Its node sends credit according to supply reports.
        self.limits = limits_of(session)
        self.priority = session.priority
        self.selector = session.selector
        self.batch_records_max = session.batch_records_max


class AttachedConsumer(ConsumerProfile):
    """Represents a consumer on the leader of one partition.

    The serving node counts `held + allowed - given` against the window, so only an Allow may raise
    that sum. A grant moves credit to `given` and `held` when it is proposed. Credit renewed by an
    acknowledgement replaces held records one for one, and therefore needs no report. The records
    of a `reserve` count as held only from the moment at which they are sent.

    `changed` is called when there is something to send, and `wake` to request an update.
    """

    def __init__(
        self,
        session: pb.OpenConsumer,
        request: pb.AttachPartition,
        changed: Callable[[AttachedConsumer], None],
        wake: Callable[[], None],
    ) -> None:
        super().__init__(session, request)
        self.phase = NEW
        self.number = 0  # of its session in this partition; 0 until that is open
        self.detached: RequestRefused | None = None

        # The serving node receives a copy of `_state` whenever `_is_state_due`.
        backlog = _IDLE if self.is_pooled else _MORE_COMES
        self._state = pb.ConsumerState(
            partition=self.partition, is_pooled=self.is_pooled, backlog=backlog
        )
        self._is_state_due = False
        self._reported = pb.ConsumerState()  # the latest copy
        # The unused credit, which `_count_unused` derives from `_state`. Both are 0 if either is.
        self._unused_records = 0
        self._unused_bytes = 0
        self.unsent: deque[int] = deque()  # the ids of committed leases
        self.skipped: deque[int] = deque()  # the offsets of records too large for it

        # These hold the credit of log entries that are proposed but not applied.
        self._proposed: deque[tuple[int, int]] = deque()  # the index and records of each grant
        self.proposed_records = 0  # the sum of those records
        self._renewal = _Renewal()

        # ConsumerSelector and Targeting choose the next consumer by this.
        self.rotation = _Rotation()

        # LeaseReserves leases ahead for a consumer that acknowledges promptly.
        self.pace = _Pace()
        self.reserve: Reserve | None = None

        self.isolation = _Isolation()

        self.credit_changed: Callable[[AttachedConsumer], None] = lambda _consumer: None
        self._changed = changed
        self._wake = wake

    @property
    def is_bound(self) -> bool:
        """Whether it knows the number of its session."""
        return self.number != 0

    @property
    def is_active(self) -> bool:
        """Whether it may be leased records. `begin_isolation` and `note_groups` suspend that."""
        awaits_confirmation = self._state.isolation > self.isolation.confirmed
        return self.phase is SERVED and not (awaits_confirmation or self._state.has_groups)

    @property
    def is_congested(self) -> bool:
        return len(self.unsent) >= _UNSENT_MAX

    @property
    def is_in_flight(self) -> bool:
        return bool(self._proposed or self._renewal.index)

    @property
    def has_backlog(self) -> bool:
        return self._state.backlog != _IDLE

    @property
    def has_output(self) -> bool:
        """Whether its link has anything to send."""
        return bool(self.unsent or self.skipped or self._is_state_due or self.phase is DETACHED)

    @property
    def has_credit(self) -> bool:
        return self._unused_records > 0

    @property
    def was_granted(self) -> bool:
        return self._state.given_records > 0

    @property
    def record_bytes(self) -> int:
        """Returns the average size of the records that it was granted, and at least 1."""
        return max(1, self._state.given_bytes // max(1, self._state.given_records))

    @property
    def window_share(self) -> int:
        """Returns the part of the consumer's window that this partition has."""
        return self._state.held_records + self._unused_records

    @property
    def has_inherited_leases(self) -> bool:
        """Whether leases of an earlier leader wait for credit. No supply report shows them."""
        reserve = self.reserve
        return reserve is not None and bool(reserve.inherited_ticks and reserve.leases)

    @property
    def records_left(self) -> int:
        """Returns how many records it may be granted. One always fits into the remaining bytes."""
        if len(self.unsent) >= _UNSENT_MAX or (self.reserve is not None and self.reserve.is_in_use):
            return 0
        return self._unused_records + self._renewal.records

    @property
    def bytes_left(self) -> int:
        return self._unused_bytes + self._renewal.size

    def _count_unused(self) -> None:
        """Follows a change of the allowed or the given totals."""
        state = self._state
        records = state.allowed_records - state.given_records
        size = state.allowed_bytes - state.given_bytes
        has_credit = records > 0 and size > 0
        self._unused_records = records if has_credit else 0
        self._unused_bytes = size if has_credit else 0

    # --- credit ----------------------------------------------------------------------------------

    def allow(self, allow: pb.Allow) -> None:
        """Sets the credit totals. Credit that is already spent cannot be recalled."""
        state = self._state
        is_recall = allow.records < state.allowed_records or allow.bytes < state.allowed_bytes
        state.allow_number = allow.number
        self.isolation.confirmed = allow.isolation
        self.isolation.volunteers = allow.volunteers
        state.allowed_records = max(allow.records, state.given_records)
        state.allowed_bytes = max(allow.bytes, state.given_bytes)
        self._count_unused()
        if is_recall or not self._unused_records:
            self._report()
        elif state.backlog == _STARVED:
            state.backlog = _MORE_COMES  # so that a new starvation is reported
        self.credit_changed(self)
        self._wake()

    def set_spare_credit(self, has_spare_credit: bool) -> None:
        self.rotation.has_spare_credit = has_spare_credit
        self.credit_changed(self)
        self._wake()

    def set_weight(self, consumers: int) -> None:
        self.rotation.weight = max(1, consumers)

    def use_reserve(self, reserve: Reserve | None) -> None:
        self.reserve = reserve

    def renew(self, index: int, records: int) -> None:
        """Makes the credit of records that the entry at `index` acknowledges available at once."""
        state = self._state
        self._renewal.index = index
        self._renewal.records += records
        average_bytes = -(-state.held_bytes // max(1, state.held_records))  # rounded up
        self._renewal.size += records * max(1, average_bytes)
        if self.reserve is not None or not self._unused_records:  # Otherwise it is served already.
            self.credit_changed(self)

    def propose(self, index: int, records: int, size: int) -> None:
        """Spends credit, renewed credit first, on a grant in the entry at `index`."""
        self._proposed.append((index, records))
        self.proposed_records += records
        renewed_records = min(records, self._renewal.records)
        renewed_bytes = min(size, self._renewal.size)
        self._renewal.records -= renewed_records
        self._renewal.size -= renewed_bytes
        if not self._renewal.records and self._renewal.size > size:
            # Smaller records have replaced larger ones, so the window may have room for more.
            self._state.held_bytes = max(size, self._state.held_bytes - self._renewal.size)
            self._report()
        if not (self._renewal.records and self._renewal.size):
            self._renewal.records = 0
            self._renewal.size = 0
        if records > renewed_records or size > renewed_bytes:
            self._spend(records - renewed_records, size - renewed_bytes)

    def pay(self, lease_id: int, size: int) -> None:
        """Spends credit on a lease of its reserve, and sends it."""
        self._spend(1, size)
        self.give(lease_id)
        if self.has_backlog:
            self._wake()

    def replace(self, lease_id: int, size: int) -> bool:
        """Sends a lease of its reserve in place of an acknowledged record. Returns False if it is
        larger, so that the window may have no room for more."""
        state = self._state
        freed = -(-state.held_bytes // max(1, state.held_records))  # the average size, rounded up
        if size > freed:
            self._spend(0, size - freed)
        elif 2 * size < freed:
            state.held_bytes -= freed - size
            self._report()
        self.give(lease_id)
        return size <= freed

    def _spend(self, records: int, size: int) -> None:
        state = self._state
        state.given_records += records
        state.held_records += records
        state.given_bytes += size
        state.held_bytes += size
        self._count_unused()
        if self.is_pooled and not self._unused_records:
            self._report()

    def not_proposed(self, index: int) -> None:
        """Discards what was prepared for a rejected entry. The next `sync` frees its credit."""
        while self._proposed and self._proposed[-1][0] >= index:
            _, records = self._proposed.pop()
            self.proposed_records -= records
            self._wake()
        if self._renewal.index >= index:
            self._end_renewal(0)

    def sync(self, applied_index: int, leased_records: int, leases: Mapping[int, Lease]) -> None:
        """Updates the held totals from `leased_records`, the state machine's count for the
        session."""
        while self._proposed and self._proposed[0][0] <= applied_index:
            _, records = self._proposed.popleft()
            self.proposed_records -= records
        if self._renewal.index > applied_index:
            return  # reporting its records as free would let their credit be spent twice
        state = self._state
        held_records = leased_records + self.proposed_records
        if self.reserve is not None:
            held_records -= self.reserve.uncounted(leases)
        if self._renewal.index:
            self._end_renewal(min(self._renewal.records, state.held_records - held_records))
        if held_records != state.held_records:
            # The sizes of single records are not known, so the average is used.
            state.held_bytes = state.held_bytes * held_records // max(1, state.held_records)
            state.held_records = held_records
            self._report()

    def _refund(self, records: int) -> None:
        """Undoes unreported grants, so that the last report stays true and none is needed."""
        state = self._state
        unreported = state.given_records - self._reported.given_records
        if self._is_state_due or not 0 < records <= unreported:
            return
        size = (state.given_bytes - self._reported.given_bytes) * records // unreported
        state.given_records -= records
        state.held_records -= records
        state.given_bytes -= size
        state.held_bytes -= size
        self._count_unused()

    def _end_renewal(self, refunded_records: int) -> None:
        is_unspent = self._renewal.records > 0
        keeps_its_turn = self.reserve is None and self._unused_records > 0
        self._refund(refunded_records)
        self._renewal.index = 0
        self._renewal.records = 0
        self._renewal.size = 0
        if is_unspent and not keeps_its_turn:
            self.credit_changed(self)

    # --- suspects --------------------------------------------------------------------------------

    def begin_isolation(self) -> None:
        """Asks for a window of one record. The consumer is inactive until its node confirms."""
        self.isolation.requested += 1
        self._state.isolation = self.isolation.requested
        self._report()
        self.credit_changed(self)

    def end_isolation(self) -> None:
        self._state.isolation = 0
        self.isolation.awaits_suspect = False
        self._report()
        self.credit_changed(self)

    def take_volunteering(self) -> bool:
        """Returns whether the consumer has asked for a suspect since the last call."""
        volunteers, self.isolation.volunteers = self.isolation.volunteers, False
        return volunteers

    def await_suspect(self, is_ready: bool) -> None:
        """Records whether a suspect is ready, which counts as backlog for this consumer alone."""
        self.isolation.awaits_suspect = is_ready and self.is_active
        self.credit_changed(self)

    # --- lifecycle -------------------------------------------------------------------------------

    def report_credit_to(self, credit_changed: Callable[[AttachedConsumer], None]) -> None:
        self.credit_changed = credit_changed

    @contextmanager
    def served_as(self, number: int) -> Iterator[None]:
        """Lets the update that opens its session, with this number, lease it records."""
        phase = self.phase
        self.number = number
        self.phase = SERVED
        try:
            yield
        finally:
            self.number = 0
            if self.detached is None:
                self.phase = phase

    def begin_opening(self) -> None:
        if self.phase is NEW:
            self.phase = OPENING

    def opened(
        self, number: int, held_records: int, held_bytes: int, *, is_standby: bool = False
    ) -> None:
        """Records that the session is open, and what it already holds."""
        self.number = number
        if self.phase is not DETACHED:
            self.phase = STANDBY if is_standby else SERVED
        self._state.held_records = held_records
        self._state.held_bytes = held_bytes
        self._report()
        self.credit_changed(self)

    def set_standby(self, is_standby: bool) -> None:
        if self.phase in (SERVED, STANDBY):
            self.phase = STANDBY if is_standby else SERVED

    def end_delivery(self, why: RequestRefused) -> None:
        """Ends delivery from this partition, and sends the reason to the consumer's node."""
        self.phase = DETACHED
        self.detached = why
        self.unsent.clear()
        self.credit_changed(self)
        self._changed(self)

    # --- outgoing messages -----------------------------------------------------------------------

    def note_groups(self) -> None:
        """Stops serving a session that avoids message groups, so that its node replaces it."""
        if self.session.avoids_groups:
            self._state.has_groups = True
            self._report()
            self.credit_changed(self)

    def recall_ahead(self) -> None:
        """Makes the node of a shared session give back the records that it has leased ahead."""
        self._state.recalls_ahead = True
        self._report()

    def give(self, lease_id: int) -> None:
        """Queues a committed lease for sending."""
        self.unsent.append(lease_id)
        if len(self.unsent) == _UNSENT_MAX:
            self.credit_changed(self)
        self._changed(self)

    def skip(self, offset: int) -> None:
        """Queues the notice that a record is too large for this consumer."""
        self.skipped.append(offset)
        self._changed(self)

    def set_backlog(self, has_more: bool) -> None:
        """Records whether more credit would get this particular consumer more records."""
        backlog = _IDLE
        if has_more:
            backlog = _MORE_COMES if self._unused_records else _STARVED
        if backlog != self._state.backlog:
            self._state.backlog = backlog
            if backlog != _MORE_COMES:
                self._report()

    def next_lease(self) -> int:
        """Returns the next lease to send."""
        lease_id = self.unsent.popleft()
        if len(self.unsent) == _UNSENT_MAX - 1:
            self.credit_changed(self)
            self._wake()
        return lease_id

    def next_state(self) -> pb.ConsumerState | None:
        """Returns the state to send, or None if the serving node is up to date."""
        if not self._is_state_due:
            return None
        self._is_state_due = False
        state = self._reported = pb.ConsumerState()
        state.CopyFrom(self._state)
        self._state.recalls_ahead = False
        return state

    def _report(self) -> None:
        """Schedules a ConsumerState for the serving node."""
        # The serving node takes the first state as proof that the session is open.
        if self.number:
            self._is_state_due = True
            self._changed(self)
