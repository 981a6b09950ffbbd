"""A consumer as the leader of one partition sees it: what it may still be given, and what is on its
way to it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from node.consume.queue.receipts import RECEIPT_BYTES_MAX
from node.read.request import Taken
from node.rpc.errors import RequestRefused
from node.v1 import consume_pb2 as pb

_MORE_COMES = pb.BACKLOG_STATE_UNSPECIFIED
_IDLE = pb.BACKLOG_STATE_IDLE
_STARVED = pb.BACKLOG_STATE_STARVED

# Leases that wait for a slow link: a consumer with more is given no others.
_UNSENT_MAX = 64


class AttachedConsumer:
    """`number`: of the session in this partition, 0 until it is open there. `last_lease_id`: what
    had arrived of a session that comes back. `comes_back`: on the stream that it had here before.
    `changed(self)`: there is something to send. `wake`: it may be given more."""

    def __init__(
        self,
        session: pb.OpenConsumer,
        *,
        partition: int,
        last_lease_id: int,
        changed: Callable[[AttachedConsumer], None],
        wake: Callable[[], None],
        comes_back: bool = False,
    ) -> None:
        self.session = session
        self.partition = partition
        self.last_lease_id = last_lease_id
        self.comes_back = comes_back
        pulls = not session.session_timeout_ms  # its records come with receipts
        self.taken = Taken(
            session.message_bytes_max, session.accepts_zstd, RECEIPT_BYTES_MAX if pulls else 0
        )
        self.priority = session.priority
        self.number = 0
        self.is_opening = False
        self.served_in_turn = 0
        self.unsent: deque[int] = deque()  # lease ids
        self.skipped: deque[int] = deque()  # offsets of records too large for it
        self.detached: RequestRefused | None = None
        self._state = pb.ConsumerState(partition=partition)
        self._is_state_told = True
        self._held_before = 0, 0  # records and bytes, when it was attached
        # Grants proposed and not applied: entry, records, bytes; and what they come to.
        self._proposed: deque[tuple[int, int, int]] = deque()
        self.proposed_records = self._proposed_bytes = 0
        self._is_answer_due = False
        self._changed = changed
        self._wake = wake

    @property
    def records_left(self) -> int:
        """How many it may be given now. One record always fits into what is left of the bytes."""
        if self.bytes_left <= 0 or len(self.unsent) >= _UNSENT_MAX:
            return 0
        return self._state.allowed_records - self._state.given_records - self.proposed_records

    @property
    def bytes_left(self) -> int:
        return self._state.allowed_bytes - self._state.given_bytes - self._proposed_bytes

    # --- what it is given ------------------------------------------------------------------------

    def allow(self, allow: pb.Allow) -> None:
        """What was given can not be taken back."""
        state = self._state
        is_less = allow.records < state.allowed_records or allow.bytes < state.allowed_bytes
        state.allow_number = allow.number
        state.allowed_records = max(allow.records, state.given_records + self.proposed_records)
        state.allowed_bytes = max(allow.bytes, state.given_bytes + self._proposed_bytes)
        if is_less and self._proposed and allow.records < state.allowed_records:
            self._is_answer_due = True  # before these are given, it would be asked for again
        elif is_less:
            self._tell_state()
        elif state.backlog == _STARVED:
            state.backlog = _MORE_COMES  # if it is starved still, that is news
        self._wake()

    def propose(self, index: int, records: int, size: int) -> None:
        """It is to be given them by the entry at `index`; they count until that is applied."""
        self._proposed.append((index, records, size))
        self.proposed_records += records
        self._proposed_bytes += size

    def applied(self, index: int) -> None:
        """What came of entries up to there was given."""
        while self._proposed and self._proposed[0][0] <= index:
            _, records, size = self._proposed.popleft()
            self.proposed_records -= records
            self._proposed_bytes -= size
        self._answer_if_due()

    def not_proposed(self, index: int) -> None:
        """The last entry that was prepared came to nothing."""
        while self._proposed and self._proposed[-1][0] == index:
            _, records, size = self._proposed.pop()
            self.proposed_records -= records
            self._proposed_bytes -= size
        self._answer_if_due()

    def _answer_if_due(self) -> None:
        if self._is_answer_due and not self._proposed:
            self._is_answer_due = False
            self._tell_state()

    def give(self, lease_id: int, records: int, size: int) -> None:
        """The lease holds."""
        state = self._state
        state.given_records += records
        state.given_bytes += size
        state.held_records += records
        state.held_bytes += size
        self.unsent.append(lease_id)
        self._changed(self)

    def skip(self, offset: int) -> None:
        """It can not be given this record."""
        self.skipped.append(offset)
        self._changed(self)

    def detach(self, why: RequestRefused) -> None:
        """Nothing more comes of this partition."""
        self.detached = why
        self.unsent.clear()
        self._changed(self)

    # --- what it is told -------------------------------------------------------------------------

    def attached(self, number: int, held_records: int, held_bytes: int) -> None:
        """The session is open, and all that it has to be sent again was given."""
        self.number = number
        self._held_before = held_records, held_bytes
        self._state.held_records, self._state.held_bytes = held_records, held_bytes
        self._tell_state()

    def holds(self, records: int) -> None:
        """Its session holds so many now. Only that they become fewer is told: what was given was
        allowed."""
        state = self._state
        if records < state.held_records:
            self._tell_state()
        state.held_records = records
        records_before, bytes_before = self._held_before
        known_records = records_before + state.given_records
        if known_records:  # on the average: sizes of single records are not known
            state.held_bytes = records * (bytes_before + state.given_bytes) // known_records

    def tell_backlog(self, has_more: bool) -> None:
        """`has_more`: there are records that it might be given if more were allowed."""
        state = self._state
        backlog = _IDLE
        if has_more:
            records_left = state.allowed_records - state.given_records - self.proposed_records
            is_starved = records_left <= 0 or self.bytes_left <= 0
            backlog = _STARVED if is_starved else _MORE_COMES
        if backlog != state.backlog:
            state.backlog = backlog
            if backlog != _MORE_COMES:
                self._tell_state()

    def next_lease(self) -> int:
        """To be sent."""
        if len(self.unsent) == _UNSENT_MAX:
            self._wake()
        return self.unsent.popleft()

    def next_state(self) -> pb.ConsumerState | None:
        """To be sent, None if all is told."""
        if self._is_state_told:
            return None
        self._is_state_told = True
        state = pb.ConsumerState()
        state.CopyFrom(self._state)
        # What is about to be given can not be taken back: it counts as held.
        state.given_records += self.proposed_records
        state.given_bytes += self._proposed_bytes
        state.held_records += self.proposed_records
        state.held_bytes += self._proposed_bytes
        return state

    def _tell_state(self) -> None:
        """Once its session is open: who hears of it knows that it is."""
        if self.number:
            self._is_state_told = False
            self._changed(self)
