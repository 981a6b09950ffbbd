"""Tracks the delivery state of one queue subscription in one partition.

    never leased, from `cursor` on ──► Lease ──► settled
                                       │   ▲
                        returned, lost │   │ due again
                                       ▼   │
                                      Waiting       a Lease that failed too often ──► DeadLetters

Dead letters that have nowhere to go are settled, and stay in `kept_letters` (kept_letters.py).

A transaction moves records from a Lease to a Prepared row (prepared_acks.py). They count as leased
until it ends, and are then settled or fail. The leases of named consumers, which Redis clients use,
are in the queue's `group` (redis_groups/).

The leader decides which consumer gets which record. The machine only validates and records those
decisions (update_applier.py), so scheduling can change without a new machine version.

This file has the state, its counts and limits, and the cursor. Other changes are in files of their
own: withdrawals.py for purges, retention and cancellations, resetting.py for seeks and repairs, and
dead_letter_steps.py for what becomes of a dead letter.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from cluster import features
from node.partition.accounts.account import Account, Cause
from node.partition.cleanup.compacted import skip_gaps
from node.partition.commands import (
    DEAD_LETTERS_MAX,
    OLD_DEPARTED_AHEAD_MAX,
    PULL_SESSIONS_MAX,
    QUEUE_ROWS_MAX,
    SESSIONS_MAX,
)
from node.partition.offset_bits import (
    CancelledOffsets,
    SettledOffsets,
    inclusive_ranges,
    range_bits,
    ranges_of,
)
from node.partition.queues.context import QueueContext
from node.partition.queues.kept_letters import KeptLetterTable
from node.partition.queues.rows import (
    DroppedRecords,
    History,
    Lease,
    Prepared,
    Row,
    Session,
    Waiting,
    within,
)
from node.partition.queues.tables import (
    DeadLetterTable,
    LeaseTable,
    PreparedTable,
    RowIds,
    SessionTable,
    WaitingTable,
)
from node.partition.queues.update import SessionOpening
from node.partition.redis_groups.group import StreamGroup

LETTER_ROWS_MAX = 50_000

_first_delivery = lru_cache(maxsize=1)(History().delivered)  # An entry's leases share it.


class Queue:
    """Combines a queue's cursor and tables, and enforces its limits.

    Invariants:
    - Each offset below `cursor` is in `settled`, in exactly one row, or held by a pending entry of
      the `group` or by the partition's MQTT session. After a seek or a resumption, a pending dead
      letter may also be in one of the others. Kept letters are in `settled`.
    - Offsets from `cursor` on have never been leased. The cursor skips those that are `cancelled`,
      compacted or in a hole, and never rests on the last two.
    - Whoever applies a command to the queue sets `has_changed`, so that a checkpoint saves it.
    """

    def __init__(
        self, number: int, subscription_id: str, position: int, context: QueueContext
    ) -> None:
        self.number = number  # identifies the queue within its partition
        self.subscription_id = subscription_id
        self.context = context
        self.cursor = position
        self.settled = SettledOffsets(position)
        self.cancelled = CancelledOffsets()
        self.ids = RowIds()
        self.sessions = SessionTable()
        self.leases = LeaseTable(self.ids, self.sessions)
        self.waiting = WaitingTable(self.ids)
        self.dead_letters = DeadLetterTable(self.ids)
        self.kept_letters = KeptLetterTable(self.ids)
        self.prepared = PreparedTable(self.ids)
        self.group: StreamGroup | None = None
        self.dropped = DroppedRecords()
        self.account: Account | None = None  # from features.ACCOUNTS on
        self.seeks = 0  # counts them, so that work planned before a seek is recognized
        # Counts the changes of rows outside the leader's updates, after which the leader has to
        # rebuild its indexes. It is not checkpointed.
        self.withdrawals = 0
        # These serve rates, and are not checkpointed. The first counts leases, and the second those
        # of them that returned before a consumer had seen them.
        self.delivered_records = self.undelivered_records = self.acknowledged_records = 0
        self.has_changed = True  # since the last checkpoint
        # The leader reads the indexes of the session table under these names.
        self.session_numbers = self.sessions.numbers
        self.presence = self.sessions.presence
        self.leases_of = self.sessions.lease_ids
        self.held_by = self.sessions.held_records

    # --- reading ---------------------------------------------------------------------------------

    @property
    def next_id(self) -> int:
        return self.ids.next

    @next_id.setter
    def next_id(self, row_id: int) -> None:
        self.ids.next = row_id

    @property
    def next_session(self) -> int:
        return self.sessions.next_number

    @property
    def next_dead_letter(self) -> int:
        return self.dead_letters.next_number

    @property
    def had_consumer(self) -> bool:
        return self.sessions.had_consumer

    @property
    def leased_records(self) -> int:
        pending = 0 if self.group is None else self.group.pending.held
        return self.leases.records + self.prepared.records + pending

    @property
    def waiting_records(self) -> int:
        return self.waiting.records

    @property
    def delayed_records(self) -> int:
        return self.waiting.delayed_records

    @property
    def dead_letter_records(self) -> int:
        return self.dead_letters.records + self.kept_letters.records

    @property
    def kept_records(self) -> int:
        """The dead letters that stay without being part of the queue for its clients."""
        letters = self.dead_letters
        return self.kept_letters.records + (letters.records if letters.count_as_kept else 0)

    @property
    def given_up_records(self) -> int:
        """How many records have ever become dead letters."""
        return self.dead_letters.numbered_records - self.kept_letters.resumed_records

    @property
    def row_count(self) -> int:
        return len(self.leases) + len(self.waiting) + len(self.dead_letters) + len(self.prepared)

    @property
    def tables(self) -> tuple[Mapping[int, Row], ...]:
        """The tables of all kinds of row."""
        return self.leases, self.waiting, self.dead_letters, self.kept_letters, self.prepared

    def held_row(self, row_id: int) -> Lease | Prepared | None:
        """Returns a row whose records a consumer or its transaction holds."""
        return self.leases.get(row_id) or self.prepared.get(row_id)

    @property
    def done_below(self) -> int:
        """The offset below which all records are settled and no dead letter is pending."""
        return min(self.settled.floor, self.dead_letters_from)

    @property
    def dead_letters_from(self) -> int:
        """The lowest base offset of the pending dead letters, or `cursor` if there are none."""
        return self.dead_letters.base_offset if self.dead_letters else self.cursor

    def backlog_records(self, end: int) -> int:
        """Returns the number of records below `end` that wait for a lease."""
        removed = self.removed_from(self.cursor) - self.removed_from(end)
        return end - self.cursor - removed - self.cancelled.records + self.waiting.records

    def pending_records(self, next_offset: int) -> int:
        """Returns the number of records that are neither settled nor given up."""
        return self.backlog_records(next_offset) + self.leased_records

    def needed(self, base: int, bits: int) -> int:
        """Returns those of the records that are unsettled, or pending or kept dead letters."""
        return self.settled.unsettled(base, bits) | self.letters_among(base, bits)

    def letters_among(self, base: int, bits: int) -> int:
        """Returns those of the records that are pending or kept dead letters."""
        count = bits.bit_length()
        found = self.kept_letters.among(base, count) if self.kept_letters else 0
        for row in self.dead_letters.values():
            if letters := within(row, base, count):
                shift = row.base_offset - base
                found |= letters << shift if shift >= 0 else letters >> -shift
        return found & bits

    def removed_from(self, offset: int) -> int:
        """Returns how many records from `offset` on are compacted or in a hole."""
        return self.context.holes.above(offset)[0] + self.context.compacted.above(offset)[0]

    # --- limits ----------------------------------------------------------------------------------

    @property
    def has_room_for_rows(self) -> bool:
        """Whether more records may enter the tables from the cursor."""
        rows = len(self.leases) + len(self.waiting) + len(self.dead_letters) + len(self.prepared)
        return rows < QUEUE_ROWS_MAX

    @property
    def has_room_for_departures(self) -> bool:
        """Whether a redrive may take more records from beyond the cursor."""
        is_unlimited = self.context.machine_version >= features.SCATTERED_REMOVALS
        return is_unlimited or len(self.cancelled) < OLD_DEPARTED_AHEAD_MAX

    @property
    def is_backpressured(self) -> bool:
        """Whether the leader must stop leasing, because dead letters take too much memory."""
        if self.context.machine_version < features.OWED_LETTERS:
            return self.dead_letters.records >= 2 * DEAD_LETTERS_MAX
        return len(self.dead_letters) >= LETTER_ROWS_MAX

    @property
    def moving_letters(self) -> int:
        """The dead letters that pause expiry and eviction at DEAD_LETTERS_MAX. Those that wait for
        a destination count only if their rows could soon stop deliveries. For the leader only."""
        letters = self.dead_letters
        is_old = self.context.machine_version < features.OWED_LETTERS
        if is_old or len(letters) >= LETTER_ROWS_MAX // 2:
            return letters.records
        return min(letters.records, letters.next_number - letters.number_from(letters.attempted))

    def has_room_for_session(self, timeout_ms: int) -> bool:
        """Returns whether another session fits. Those of pulls are bounded like their leases."""
        sessions = self.sessions
        version = self.context.machine_version
        if len(sessions) < SESSIONS_MAX:
            return True
        if version < features.PULL_SESSIONS or len(sessions) >= PULL_SESSIONS_MAX:
            return False
        return (
            not timeout_ms or sum(1 for one in sessions.values() if one.timeout_ms) < SESSIONS_MAX
        )

    def open_session(self, opening: SessionOpening) -> int:
        """Opens a session or updates its settings. Returns its number, or 0 if it does not fit."""
        session = Session(opening.session_id, opening.timeout_ms, opening.consumer_name)
        is_open = session.session_id in self.sessions.numbers
        fits = is_open or self.has_room_for_session(session.timeout_ms)
        return self.sessions.put(session) if fits else 0

    # --- counting --------------------------------------------------------------------------------

    def count_delivered(self, records: int) -> None:
        self.delivered_records += records
        self.context.counts.delivered_records += records

    def count_undelivered(self, lease: Lease, records: int) -> None:
        """Takes back the count of leased records that no consumer has seen."""
        self.undelivered_records += records
        self.context.counts.delivered_records -= records
        if lease.history.delivery_count > 1:
            self.context.counts.redelivered_records -= records

    def count_acknowledged(self, records: int, unsettled: int | None = None) -> None:
        """`unsettled` leaves out those of the records that had been removed already."""
        self.acknowledged_records += records
        self.context.counts.acknowledged_records += records
        if self.account is not None:
            self.account.acknowledged += records if unsettled is None else unsettled

    def count_filtered(self, records: int) -> None:
        if self.account is not None:
            self.account.filtered += records

    def count_removed(
        self, cause: Cause, base: int, bits: int, at_ms: int, *, is_dead_letter: bool = False
    ) -> None:
        """Counts records that the caller settles without an acknowledgement."""
        if (account := self.account) is None or not bits:
            return
        self.context.count_removed(
            self.subscription_id,
            account,
            cause,
            bits.bit_count(),
            at_ms,
            is_dead_letter=is_dead_letter,
        )
        ranges = ranges_of(base, bits)
        end = base + bits.bit_length()
        account.history = account.history.added(ranges, end, cause, is_dead_letter, at_ms)

    # --- moving the cursor -----------------------------------------------------------------------

    def lease_next(
        self, session: int, expires_at_ms: int, count: int, at_ms: int, terms: History | None = None
    ) -> None:
        """Leases the `count` records at the cursor, which must exist, at wall time `at_ms`.

        `terms` has their priority and expiry. Does nothing if the session has ended or the tables
        are full.
        """
        if session in self.sessions and self.has_room_for_rows:
            base_offset = self.cursor
            bits = self.advance(count)
            if bits:
                history = _first_delivery(at_ms) if terms is None else terms.delivered(at_ms)
                lease = Lease(base_offset, bits, history, session, expires_at_ms)
                leased = self.leases.add(lease)
                self.delivered_records += leased
                self.context.counts.delivered_records += leased
            self.has_changed = True

    def advance(self, count: int, *, is_for_group: bool = False) -> int:
        """Moves the cursor over `count` offsets and settles the cancelled and removed ones.

        Returns the bits of the others, which the caller must settle or put into a row.
        """
        base_offset = self.cursor
        bits = range_bits(0, count)
        self.cursor += count
        if self.group is not None and not is_for_group:
            self.group.overtaken(base_offset, self.cursor)
        if self.cancelled.records:
            passed = self.cancelled.bits(base_offset, count)
            self.cancelled.remove(base_offset, self.cursor)
            self.settled.add(base_offset, passed)
            bits ^= passed
        if self.context.holes.records:
            for hole in self.context.holes.within(base_offset, self.cursor + 1):
                first = hole.first_offset
                end = min(hole.next_offset, self.cursor)
                bits &= ~range_bits(first - base_offset, end - first)
                self.settled.add_range(first, hole.next_offset)
                self.cursor = max(self.cursor, hole.next_offset)
        if compacted := self.context.compacted:
            removed = compacted.bits(base_offset, count)
            self.settled.add(base_offset, removed)
            self.skip_gap()
            bits &= ~removed
        return bits

    def bypass_group(self, row: Waiting, bits: int) -> None:
        """Notes that records leave a waiting row other than through a read of the `group`."""
        if self.group is None or row.history.delivery_count:
            return
        if self.context.machine_version >= features.CLASSIFIED_GROUPS:
            for first, last in inclusive_ranges(row.base_offset, bits):
                self.group.overtaken(first, last + 1)

    def skip_to(self, position: int) -> None:
        """Settles the records from the cursor to `position`."""
        if position > self.cursor:
            self.settled.add_range(self.cursor, position)
            self.cursor = position
            self.cancelled.remove(0, position)
            self.skip_gap()

    def skip_gap(self) -> None:
        """Moves the cursor past records that are compacted or in a hole."""
        offset = skip_gaps(self.cursor, self.context.holes, self.context.compacted)
        if offset > self.cursor:
            self.settled.add_range(self.cursor, offset)
            self.cursor = offset

    def skip_cancelled(self) -> None:
        """Moves the cursor past cancelled records, so that a trim can free their space."""
        while count := self.cancelled.count_in_a_row(self.cursor):
            self.advance(count)
