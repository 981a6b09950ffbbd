"""Records in the log which dead letters of a queue have reached their destination.

The queue's next update carries the progress of their mover (dead_letters/mover.py) into the log. A
queue numbers its dead letters consecutively.

A queue can lose its dead-letter exchange while dead letters still wait for it. The log therefore
also records that exchange, the *route*, so that they go there under any leader. The route is None
if there never was one, *current* while its `end_number` is 0, and *former* after that. A former
route applies only to the dead letters below its `end_number`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import chain

from node.base.background.timing import wait_at_most
from node.base.rpc.call import Deadline
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.partition.offset_bits import first_bit, range_bits, ranges_of
from node.partition.queues.rows import below as offsets_below
from node.partition.queues.update import LetterCopies, LetterRoute, QueueUpdate
from node.store.metadata.topics.subscription_settings import QueueSettings


class DeadLetterProgress(LeaderPart):
    """Repeats the mover's progress in every update until the state machine has removed those rows.

    `record_moved` stores the progress, `add_to` copies it to each update, and `update_ended` clears
    it once it has been applied. The `waiters` resume then, or when the leader ends. `note_stored`
    works like `record_moved` in the usual case, but lets the mover continue meanwhile.
    """

    def __init__(self, context: QueueContext, wake_later: Callable[[], None]) -> None:
        super().__init__(context)
        self._wake_later = wake_later
        self._stored_below = 0  # see `note_stored`; 0 once the log has it
        self._moved_below = 0  # a dead letter number, or 0 if there is nothing to record
        # Ranges below that number: dead letters that were dropped, and those that have yet to move.
        self._discarded: tuple[int, ...] = ()
        self._waiting: tuple[int, ...] = ()
        # These five are as in QueueUpdate, and are cleared when an update with them has ended.
        self._kept: tuple[int, ...] = ()
        self._resumed = b""
        self._series_from = 0
        self._copies: tuple[LetterCopies, ...] = ()
        self._copies_from = 0
        self._is_proposed = False  # The latest update has all that the mover waits for.
        self._arrival: asyncio.Event | None = None  # wakes `await_letter`
        self._awaited_number = 0
        self.waiters: list[asyncio.Future[None]] = []
        self._has_ended = False
        self._route = self._queue.dead_letters.route
        # Kept rows with lower ids have yet to be offered to the target of these settings.
        self._target: QueueSettings | None = None
        self._resumable_below = 0

    def may_be_in_transit(self, below_offset: int) -> bool:
        """Returns whether records below the offset may be on their way to another queue, or any
        dead letter waits for its destination."""
        if self.waiting_below or self.can_resume:
            return True
        if self._queue.kept_letters.resumed_records and self._queue.dead_letters:
            return True  # Resumed letters are settled.
        if self._queue.settled.floor >= below_offset:
            return False  # All of them are settled.
        return bool(self._queue.dead_letters) or self.may_give_up(below_offset)

    def may_give_up(self, below_offset: int) -> bool:
        """Returns whether records below the offset may be about to expire or to be evicted, and
        so to become dead letters."""
        scheduler = self._scheduler
        is_removing = scheduler.plan.removes_records or scheduler.backlog.expiry.expired_rows
        if not (is_removing and self._settings().gives_up_expired):
            return False
        waiting = (offsets_below(row, below_offset) for row in self._queue.waiting.values())
        return self._queue.cursor < below_offset or any(waiting)

    @property
    def keeps_letters(self) -> bool:
        """Whether the dead letters that have nowhere to go stay in the queue."""
        return not self._settings().drops_dead_letters

    @property
    def keeps_by_default(self) -> bool:
        """Whether they stay without counting toward the queue's limits."""
        return self.keeps_letters and not self._settings().is_at_least_once

    @property
    def can_resume(self) -> bool:
        """Whether the queue has kept letters that its present target may accept."""
        if not self._queue.kept_letters:
            return False
        self._follow_target()
        oldest_id = next(iter(self._queue.kept_letters))
        return self._settings().keeps_dead_letters and oldest_id < self._resumable_below

    def _follow_target(self) -> None:
        if (settings := self._settings()) != self._target:
            self._target = settings
            self._resumable_below = self._queue.next_id

    async def record_kept(self, first_number: int, bits: int, *, are_refused: bool = False) -> None:
        """Waits until the queue keeps these letters. Bits are as in `record_moved`. Those that the
        target has refused are not resumed until the queue's settings or its leader change."""
        self._follow_target()
        self._kept = _column(first_number, bits)
        await self._until_recorded()
        if not are_refused:
            self._resumable_below = self._queue.next_id
            if self.can_resume:
                self._wake()

    async def record_resumed(self, letters: bytes) -> None:
        """Waits until one of the `resumptions` of the kept letters is in transit."""
        self._resumed = letters
        await self._until_recorded()

    def is_oldest_unstored(self, number: int) -> bool:
        """Returns whether all letters before this one have left, or are noted as stored."""
        return number == self._queue.dead_letters.number_from(self._stored_below)

    def note_stored(self, below: int) -> None:
        """Has the next update record that all letters below the number have reached their
        destinations. That update may linger, so that it shares the entry of the next letter."""
        self._stored_below = below
        self._wake_later()

    async def arrives_while_recording(self, number: int) -> bool:
        """Waits for the letter with this number. Returns False if the log has all that
        `note_stored` has reported before that, or the leader ends."""
        while self._stored_below and not self._has_ended:
            if self._queue.dead_letters.next_number > number:
                return True
            await self._new_waiter()
        return False

    async def record_stored(self) -> None:
        """Waits until the log has all that `note_stored` has reported."""
        while self._stored_below and not self._has_ended:
            self._wake()
            await self._new_waiter()

    async def record_moved(self, first_number: int, ended: int, dropped: int) -> None:
        """Waits until the log records that the `ended` dead letters have left, of which the
        `dropped` ones reached no destination. Bit n stands for the number `first_number` + n."""
        await self.record_stored()
        self._moved_below = first_number + ended.bit_length()
        self._discarded = _column(first_number, dropped)
        skipped = first_bit(ended)
        not_ended = range_bits(skipped, ended.bit_length() - skipped) ^ ended
        self._waiting = _column(first_number, not_ended)
        if self._queue.dead_letters.first_number < first_number + skipped:
            self._waiting = (0, first_number + skipped, *self._waiting)
        # Nobody waits for this entry unless further letters do.
        is_last = self._moved_below >= self._queue.dead_letters.next_number
        await self._until_recorded(may_linger=is_last)

    async def record_copies(self, first_number: int, copies: Sequence[LetterCopies]) -> None:
        """Waits until the log has these destinations. Bits are as in `record_moved`."""
        skipped = min(first_bit(one.bits) for one in copies)
        self._copies = tuple(replace(one, bits=one.bits >> skipped) for one in copies)
        self._copies_from = first_number + skipped
        await self._until_recorded()

    async def begin_series(self, number: int) -> None:
        """Waits until the log has a series of dead letters that begins at this number."""
        self._series_from = number
        await self._until_recorded()

    async def _until_recorded(self, *, may_linger: bool = False) -> None:
        if not self._has_ended:
            self._is_proposed = False
            if may_linger and not self.waiters:
                self._wake_later()
            else:
                self._wake()
            await self._new_waiter()

    async def until_moved_or_kept(self, below: int) -> None:
        """Returns when each dead letter with a lower number has left or counts as kept, or the
        leader has ended."""
        letters = self._queue.dead_letters
        while letters.first_number < below and not self._has_ended:
            if letters.count_as_kept and letters.attempted >= below:
                return
            await self._new_waiter()

    async def await_letter(self, number: int, deadline: Deadline) -> bool:
        """Waits for the dead letter with this number. Returns whether it exists before the
        deadline, and while this leader lasts."""
        dead_letters = self._queue.dead_letters
        if dead_letters.next_number <= number:
            self._arrival = asyncio.Event()
            self._awaited_number = number
            await wait_at_most(deadline.left_s(), self._arrival.wait())
        return dead_letters.next_number > number and deadline.left_s() > 0 and not self._has_ended

    def note_arrival(self) -> None:
        if self.waiters and not self._is_proposed:
            self._wake()  # The mover must not linger.
        if self._arrival and self._queue.dead_letters.next_number > self._awaited_number:
            self._arrival.set()
            self._arrival = None

    def note_attempted(self, number: int) -> None:
        """Lets expiry and eviction continue although the dead letters below the number wait."""
        if number > self._queue.dead_letters.attempted and not self._has_ended:
            self._queue.dead_letters.attempted = number
            self._wake()

    @property
    def waiting_below(self) -> int:
        return self._queue.dead_letters.waiting_below

    def note_wait(self, reason: str, *, is_outage: bool = False) -> None:
        """Publishes why the dead letters wait, or an empty reason if they move. During an outage
        they do not count as kept, because another broker would have passed them on."""
        if not self._has_ended:
            letters = self._queue.dead_letters
            letters.wait_reason = reason
            letters.count_as_kept = bool(reason) and not is_outage and self.keeps_by_default

    def route_of(self, number: int) -> LetterRoute | None:
        """Returns a dead letter's exchange. If the queue has lost its target since, as after a
        policy's deletion, that is the former exchange."""
        settings = self._settings()
        self._update_route(settings)
        route = self._route
        if route is None or not route.end_number:
            return route
        still_applies = number < route.end_number and not settings.dead_letter_topic
        return route if still_applies else None

    def forget_former_route(self) -> None:
        """Ends a former route at the lowest possible number, since 0 would make it current."""
        if self._route is not None and self._route.end_number:
            self._route = self._route._replace(end_number=1)

    def _update_route(self, settings: QueueSettings) -> None:
        """Adopts the exchange of the settings. If they have none, the route ends at the next
        number."""
        rules = settings.rules
        if rules is not None and rules.dead_letter_exchange is not None:
            # A LetterRoute equals the tuple of its fields, which is cheaper to build in every
            # update.
            current = rules.dead_letter_exchange, rules.dead_letter_routing_key, 0
            if self._route != current:
                self._route = LetterRoute(rules.dead_letter_exchange, rules.dead_letter_routing_key)
        elif self._route is not None and not self._route.end_number:
            self._route = self._route._replace(end_number=self._queue.next_dead_letter)

    def add_to(self, update: QueueUpdate, settings: QueueSettings) -> None:
        """Puts the progress into an update, and a changed route as soon as a letter may need it."""
        queue = self._queue
        update.dead_lettered_below = self._moved_below or self._stored_below
        update.discarded_letters = self._discarded
        update.waiting_letters = self._waiting
        update.letter_series_from = self._series_from
        update.letter_copies = self._copies
        update.letter_copies_from = self._copies_from
        update.kept_letters = self._kept
        update.resumed_letters = self._resumed
        if queue.kept_letters and not queue.dead_letters and self.can_resume:  # No mover runs.
            kept = queue.kept_letters
            update.resumed_letters = next(kept.resumptions(kept, queue.context.segments))
        self._is_proposed = True
        if settings.rules is not None or self._route is not None:
            self._update_route(settings)
        if self._route != queue.dead_letters.route:
            may_have_letters = (
                queue.dead_letter_records
                or queue.leased_records
                or update.dropped
                or update.evicted
            )
            if may_have_letters:
                update.letter_route = self._route

    def update_ended(self) -> None:
        if self._arrival is not None:  # New letters may have joined an existing row.
            self.note_arrival()
        if self._queue.kept_letters and not self._queue.dead_letters and self.can_resume:
            self._wake()
        if self._stored_below and self._stored_below <= self._queue.dead_letters.first_number:
            self._stored_below = 0
        if not (self.waiters and self._is_proposed):
            return
        unrecorded = self._queue.dead_letters.below(self._moved_below, self._waiting)
        if not any(unrecorded):
            self._moved_below = 0
            self._discarded = ()
            self._waiting = ()
            self._kept = ()
            self._resumed = b""
            self._series_from = 0
            self._copies = ()
            self._copies_from = 0
            self._resume_waiters()

    def end(self) -> None:
        self.note_wait("")
        self._has_ended = True
        self._resume_waiters()

    def _new_waiter(self) -> asyncio.Future[None]:
        self.waiters.append(asyncio.get_running_loop().create_future())
        return self.waiters[-1]

    def _resume_waiters(self) -> None:
        for waiter in self.waiters:
            if not waiter.done():
                waiter.set_result(None)
        self.waiters = []


def _column(first_number: int, bits: int) -> tuple[int, ...]:
    """Returns the ranges of the set bits as a flat tuple, the form that a QueueUpdate takes."""
    return tuple(chain.from_iterable(ranges_of(first_number, bits)))
