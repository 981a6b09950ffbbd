"""Records in the log which dead letters of a queue have reached their destination.

Dead letters are numbered consecutively, so the progress of their mover (dead_letters/mover.py) is
one number, which the queue's next turn carries into the log. A turn is one command of the
queue's leader.

A queue can lose its dead-letter exchange while dead letters still wait for it. This module
therefore also remembers the settings by which those move.
"""

from __future__ import annotations

import asyncio

from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.partition.queues.turn import QueueTurn
from node.store.metadata.topics.subscription_settings import QueueSettings


class DeadLetterProgress(LeaderPart):
    """Repeats the mover's progress in every turn until the state machine has removed those rows.

    Waiters resume after a turn that leaves no moved dead letter behind, or when the leader ends.
    """

    def __init__(self, context: QueueContext) -> None:
        super().__init__(context)
        self._moved_below = 0  # a dead letter number, or 0 if there is nothing to record
        self._discarded: tuple[int, ...] = ()
        self.waiters: list[asyncio.Future[None]] = []
        self._has_ended = False
        # The latest settings that had a dead-letter exchange, and the number of the first dead
        # letter after the exchange was removed. That number is None while the exchange is set.
        self._exchange_settings: QueueSettings | None = None
        self._exchange_ends_at: int | None = None

    def may_be_in_transit(self, below_offset: int) -> bool:
        """Returns whether records below the offset may be on their way to another queue."""
        if self._queue.settled.floor >= below_offset:
            return False
        scheduler = self._scheduler
        is_removing = scheduler.plan.removes_records or scheduler.backlog.expiry.expired_rows
        return bool(self._queue.dead_letters or (is_removing and self._settings().gives_up_expired))

    async def record_moved(self, below: int, discarded: tuple[int, ...]) -> None:
        """Records that the dead letters with lower numbers have left. QueueTurn explains the column
        of those that were `discarded`."""
        if not self._has_ended:
            self._moved_below = below
            self._discarded = discarded
            self._wake()
            await self._new_waiter()

    async def until_moved(self, below: int) -> None:
        """Returns when no dead letter with a lower number is left, or the leader has ended."""
        while self._has_letters_below(below) and not self._has_ended:
            await self._new_waiter()

    def settings_for_next(self) -> QueueSettings:
        """Returns the settings by which the next dead letters move. Those that were given up for an
        exchange still go there if the queue has no target now, as after a policy's deletion."""
        current = self._settings()
        if self._exchange_settings is None or current.keeps_dead_letters:
            return current
        if self._exchange_ends_at is None or self._has_letters_below(self._exchange_ends_at):
            return self._exchange_settings
        return current

    def forget_former_exchange(self) -> None:
        self._exchange_settings = None

    def add_to(self, turn: QueueTurn, settings: QueueSettings) -> None:
        """Puts the progress into a turn, and notes whether the queue still has its exchange."""
        if settings.rules is not None and settings.rules.dead_letter_exchange is not None:
            self._exchange_settings = settings
            self._exchange_ends_at = None
        elif self._exchange_ends_at is None:
            self._exchange_ends_at = self._queue.next_dead_letter
        turn.dead_lettered_below = self._moved_below
        turn.discarded_letters = self._discarded

    def turn_ended(self) -> None:
        if self.waiters and not self._has_letters_below(self._moved_below):
            self._moved_below = 0
            self._discarded = ()
            self._resume_waiters()

    def end(self) -> None:
        self._has_ended = True
        self._resume_waiters()

    def _has_letters_below(self, below: int) -> bool:
        first = next(iter(self._queue.dead_letters.values()), None)
        return first is not None and first.first_number < below

    def _new_waiter(self) -> asyncio.Future[None]:
        self.waiters.append(asyncio.get_running_loop().create_future())
        return self.waiters[-1]

    def _resume_waiters(self) -> None:
        for waiter in self.waiters:
            if not waiter.done():
                waiter.set_result(None)
        self.waiters = []
