"""Represents a consumer on the leader of one partition: its session, credit and outgoing leases.

The consumer itself is connected to a *serving node*, which talks to the leader over a link. Three
parties must hear of changes here, and none of them polls:

    callback          who                    when
    changed           the link               There is a lease, a notice or a state to send.
    credit_changed    the ConsumerSelector   It may have become able or unable to take records.
    wake              the queue's leader     An update may be able to lease it something new.

For example, the node sends credit. `allow` calls `credit_changed`, which puts the consumer in line,
and `wake`. The update calls `propose` for a lease. When that is applied, `give` calls `changed`,
and the link takes the lease with `next_lease`. credit_ledger.py explains the arithmetic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.receipts import RECEIPT_BYTES_MAX
from node.delivery.queue.scheduling.credit_ledger import CreditLedger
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
    """Changes a consumer's state, and notifies those whom a change concerns.

    Others read `credit`, but change it only through this class. The records of a `reserve` count as
    held only from the moment at which they are sent.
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

        self.credit = CreditLedger(reports_exhaustion=self.is_pooled)

        # With the credit, these make up the ConsumerState, which is sent whenever it is due.
        self._is_state_due = False
        self._allow_number = 0  # of the latest Allow
        self._backlog = _IDLE if self.is_pooled else _MORE_COMES
        self._isolation_number = 0  # of the request that is in force, or 0
        self._has_groups = False  # It avoids message groups, and the queue has some.
        self._recalls_ahead = False  # Only the next state reports this.

        self.unsent: deque[int] = deque()  # the ids of committed leases
        self.skipped: deque[int] = deque()  # the offsets of records too large for it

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
        awaits_confirmation = self._isolation_number > self.isolation.confirmed
        return self.phase is SERVED and not (awaits_confirmation or self._has_groups)

    @property
    def is_congested(self) -> bool:
        return len(self.unsent) >= _UNSENT_MAX

    @property
    def is_in_flight(self) -> bool:
        return bool(self.credit.proposed or self.credit.renewal_index)

    @property
    def has_backlog(self) -> bool:
        return self._backlog != _IDLE

    @property
    def has_output(self) -> bool:
        """Whether its link has anything to send."""
        return bool(self.unsent or self.skipped or self._is_state_due or self.phase is DETACHED)

    @property
    def has_credit(self) -> bool:
        return self.credit.unused_records > 0

    @property
    def was_granted(self) -> bool:
        return self.credit.given_records > 0

    @property
    def record_bytes(self) -> int:
        """Returns the average size of the records that it was granted, and at least 1."""
        return max(1, self.credit.given_bytes // max(1, self.credit.given_records))

    @property
    def window_share(self) -> int:
        """Returns the part of the consumer's window that this partition has."""
        return self.credit.held_records + self.credit.unused_records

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
        return self.credit.unused_records + self.credit.renewed_records

    @property
    def bytes_left(self) -> int:
        return self.credit.unused_bytes + self.credit.renewed_bytes

    # --- credit ----------------------------------------------------------------------------------

    def allow(self, allow: pb.Allow) -> None:
        """Takes the serving node's new credit totals."""
        self._allow_number = allow.number
        self.isolation.confirmed = allow.isolation
        self.isolation.volunteers = allow.volunteers
        if self.credit.allow(allow.records, allow.bytes):
            self._report()
        elif self._backlog == _STARVED:
            self._backlog = _MORE_COMES  # so that a new starvation is reported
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
        self.credit.renew(index, records)
        if self.reserve is not None or not self.credit.unused_records:  # Otherwise it is in line.
            self.credit_changed(self)

    def propose(self, index: int, records: int, size: int) -> None:
        """Spends credit on a grant in the entry at `index`. The ConsumerSelector calls this, and so
        needs no notification."""
        if self.credit.propose(index, records, size):
            self._report()

    def not_proposed(self, index: int) -> None:
        """Discards what was prepared for a rejected entry at `index`, if there was one. The next
        `sync` frees its credit."""
        credit = self.credit
        has_grant = bool(credit.proposed) and credit.proposed[-1][0] >= index
        if not (has_grant or credit.renewal_index >= index):
            return
        had_renewal = credit.renewed_records > 0
        stays_in_line = self.reserve is None and credit.unused_records > 0
        credit.reject(index)
        if has_grant:
            self._wake()
        if had_renewal and not credit.renewed_records and not stays_in_line:
            self.credit_changed(self)

    def sync(self, applied_index: int, leased_records: int, leases: Mapping[int, Lease]) -> None:
        """Updates the held totals from `leased_records`, the state machine's count for the
        session."""
        credit = self.credit
        if self.reserve is not None and credit.renewal_index <= applied_index:
            leased_records -= self.reserve.uncounted(leases)
        had_renewal = credit.renewed_records > 0
        stays_in_line = self.reserve is None and credit.unused_records > 0
        # A refund serves only to save a report.
        must_report = credit.apply(applied_index, leased_records, may_refund=not self._is_state_due)
        if had_renewal and not credit.renewed_records and not stays_in_line:
            self.credit_changed(self)
        if must_report:
            self._report()

    def pay(self, lease_id: int, size: int) -> None:
        """Spends credit on a lease of its reserve, and sends it."""
        if self.credit.spend(1, size):
            self._report()
        self.give(lease_id)
        if self.has_backlog:
            self._wake()

    def replace(self, lease_id: int, size: int) -> bool:
        """Sends a lease of its reserve in place of an acknowledged record. Returns False if it is
        larger, so that the window may have no room for more."""
        held_bytes = self.credit.held_bytes
        if self.credit.replace(size):
            self._report()
        self.give(lease_id)
        return self.credit.held_bytes <= held_bytes

    # --- suspects --------------------------------------------------------------------------------

    def begin_isolation(self) -> None:
        """Asks for a window of one record. The consumer is inactive until its node confirms."""
        self.isolation.requested += 1
        self._isolation_number = self.isolation.requested
        self._report()
        self.credit_changed(self)

    def end_isolation(self) -> None:
        self._isolation_number = 0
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
        self.credit.open(held_records, held_bytes)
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
            self._has_groups = True
            self._report()
            self.credit_changed(self)

    def recall_ahead(self) -> None:
        """Makes the node of a shared session give back the records that it has leased ahead."""
        self._recalls_ahead = True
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
            backlog = _MORE_COMES if self.credit.unused_records else _STARVED
        if backlog != self._backlog:
            self._backlog = backlog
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
        credit = self.credit
        state = pb.ConsumerState(
            partition=self.partition,
            allow_number=self._allow_number,
            allowed_records=credit.allowed_records,
            allowed_bytes=credit.allowed_bytes,
            given_records=credit.given_records,
            given_bytes=credit.given_bytes,
            held_records=credit.held_records,
            held_bytes=credit.held_bytes,
            backlog=self._backlog,
            is_pooled=self.is_pooled,
            isolation=self._isolation_number,
            has_groups=self._has_groups,
            recalls_ahead=self._recalls_ahead,
        )
        credit.note_reported()
        self._recalls_ahead = False
        return state

    def _report(self) -> None:
        """Schedules a ConsumerState for the serving node."""
        # The serving node takes the first state as proof that the session is open.
        if self.number:
            self._is_state_due = True
            self._changed(self)
