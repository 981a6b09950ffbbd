"""Decides when a queue with `auto_delete` or `idle_expiry_ms` is no longer wanted.

The dispatcher passes the time in ticks. It *rests* while nothing happens, and then reports the
ticks that it has left out. The *mark* is the replicated beginning of the idle time.
A *claim* defers `auto_delete` briefly for a client that is about to consume.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from itertools import chain
from math import inf

from cluster.api import RaftRefused
from cluster.tasks import shielded
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.leader.dead_letter_progress import DeadLetterProgress
from node.delivery.queue.leader.gate import DeliveryGate
from node.delivery.unused import expires_in_ms
from node.partition.commands import MarkIdle
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.former_queues import allows_remnants
from node.store.metadata.topics.subscription_settings import QueueRules
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.replica.store import PartitionStore

# TTLs are rounded up, so a message could otherwise outlast a slightly longer idle expiry.
_DEAD_LETTER_GRACE_MS = 500
# A client has this long between its declaration and the arrival of its consumer.
_CLAIM_MS = 3_000
# An idle queue is marked after this time or a quarter of its expiry, so that regular polls cause
# few writes. The first mark comes sooner, in case leaders change more often than that.
_MARK_AFTER_MS = 60_000
_FIRST_MARK_AFTER_MS = 1_000


class Usage(Enum):
    """A queue moves between IN_USE and UNUSED, until it becomes ABANDONED for good."""

    IN_USE = auto()
    UNUSED = auto()  # It is due for deletion, but stays usable while its dead letters move.
    ABANDONED = auto()  # The leader admits no consumer. It deletes the queue, unless a remnant.


class QueueLifetime(LeaderPart):
    """Measures idleness in the time that this leader has run, continuing from the QueueIdleMark.

    The messages that were stored after the queue became unused do not delay its deletion. Otherwise
    a busy exchange would keep it for ever. Nor do dead letters that must wait, which stay in a
    remnant.
    """

    def __init__(
        self,
        context: QueueContext,
        dead_letters: DeadLetterProgress,
        mark: QueueIdleMark,
        gate: DeliveryGate,
        catalog: TopicCatalog,
    ) -> None:
        super().__init__(context)
        self._catalog = catalog
        self._gate = gate
        self.usage = Usage.IN_USE
        self.pull_count = 0  # It includes pulls that found nothing, which leave no session.
        self._waiting_pulls = 0  # Without `idle_expiry_ms`, pulls wait on their own nodes instead.
        self._presence = context.consumers.presence
        self._dead_letters = dead_letters
        self._pulls_seen = 0
        self._mark = mark
        self._mark_after_ms = _FIRST_MARK_AFTER_MS
        self._idle_ms = self._inherited_idle_ms()  # None until the first tick after a use
        self._counts_rest = False  # An expiry was running when the latest rest began.
        self._unused_at_offset = 0  # the partition's end when the queue became UNUSED
        self._claimed_ms = 0  # the remaining time of a claim
        self._arrivals_at_claim = 0
        # These speed up `awaits_delayed`: the row that it last found, and the queue's state when it
        # last found none.
        self._delayed_row = 0
        self._searched_state = (0, 0)

    def _rules(self) -> QueueRules | None:
        """Returns the rules that apply. An MQTT session has none here, because it is in use
        without a consumer, and expires by itself."""
        is_session = self._store.machine.mqtt.state.subscription_id == self._queue.subscription_id
        return None if is_session else self._settings().rules

    def _inherited_idle_ms(self) -> int | None:
        """Returns the idle time that an earlier leader has marked. It is capped to leave time
        for clients that could not reach the queue during the election."""
        rules = self._rules()
        idle_ms = self._mark.idle_ms()
        if idle_ms is None or rules is None or not rules.idle_expiry_ms:
            return None
        period_ms = rules.idle_expiry_ms
        grace_ms = min(_CLAIM_MS, period_ms // 4)
        return period_ms - expires_in_ms(period_ms, idle_ms, grace_ms=grace_ms)

    @property
    def needs_ticks(self) -> bool:
        """False if neither the rules nor earlier ones leave anything to measure."""
        if self._settings().former_name:
            return False
        rules = self._settings().rules
        can_expire = rules is not None and (rules.auto_delete or rules.idle_expiry_ms is not None)
        return can_expire or self.usage != Usage.IN_USE or self._mark.is_set

    def renew(self) -> None:
        """Notes a use, which restarts the idle time."""
        self._idle_ms = None
        self._mark.remove()

    def count_pull(self) -> None:
        self.pull_count += 1

    @contextmanager
    def pull_waiting(self) -> Iterator[None]:
        """Keeps the queue in use while a pull waits at this leader."""
        self._waiting_pulls += 1
        try:
            yield
        finally:
            self._waiting_pulls -= 1

    def awaits_delayed(self) -> bool:
        """Returns whether the queue is paused or a record is not due yet. No consumer could have
        taken it, so the queue is not idle. This reads the rows, because a new leader builds its
        timers gradually."""
        if self._gate.is_paused:
            return True
        queue = self._queue
        state = queue.next_id, queue.delayed_records
        if not queue.delayed_records or state == self._searched_state:
            return False
        now_ms = self._store.stamp().wall_time_ms
        for row_id in chain([self._delayed_row], reversed(queue.waiting)):
            row = queue.waiting.get(row_id)
            # Before its first delivery, a row has the earliest due time of the records that remain.
            if row and row.due_at_ms > (now_ms if row.history.delivery_count else 0):
                self._delayed_row = row_id
                return True
        self._searched_state = state
        return False

    def claim(self) -> None:
        """Defers `auto_delete` for a client that has declared the queue and is about to consume.

        The present consumers may be those of its previous connection, whose loss is not known yet.
        """
        if self._presence.has_consumers or self.usage == Usage.UNUSED:
            self._claimed_ms = _CLAIM_MS
            self._arrivals_at_claim = self._presence.arrivals
            self._wake()

    def release(self) -> None:
        """Ends a claim if the last consumer has left in good order."""
        if not self._presence.has_consumers:
            self._claimed_ms = 0

    def abandon_if_due(self, elapsed_ms: int = 0) -> bool:
        """Lets this much time pass, and returns whether the queue is then abandoned."""
        if self._settings().former_name:
            self.usage = Usage.ABANDONED
        rules = self._rules()
        # The leader cannot see consumers of other partitions.
        if rules is not None and self.usage != Usage.ABANDONED and is_only_partition(self._store):
            self.usage = self._next_usage(rules, elapsed_ms)
        return self.usage == Usage.ABANDONED

    def rest(self) -> float:
        """Begins a rest. Returns the milliseconds for which an unchanged queue needs no tick."""
        rules = self._rules()
        self._counts_rest = False
        if self.usage == Usage.ABANDONED:
            return 0
        if rules is None or not is_only_partition(self._store):
            return inf
        if self.usage == Usage.UNUSED or (rules.auto_delete and self._claimed_ms):
            return 0
        if not rules.idle_expiry_ms:
            return inf
        if self._mark.is_outdated:
            return 0
        if self._queue.leased_records or self._presence.has_consumers:
            return inf  # Such a use ends with an update.
        if self._waiting_pulls or self._consumers:
            return 0
        if self._idle_ms is None:
            return inf if self.awaits_delayed() else 0  # The due time wakes the queue.
        next_ms = rules.idle_expiry_ms
        self._counts_rest = True
        if not self._mark.is_set:
            next_ms = min(next_ms, self._mark_at_ms(rules.idle_expiry_ms))
        return next_ms - self._idle_ms

    def time_to_work_ms(self) -> float:
        """Returns for how long the queue needs no leader. The next one knows only the mark."""
        rules = self._rules()
        if rules is None or not rules.idle_expiry_ms or self.usage != Usage.IN_USE:
            return self.rest()
        if not self._mark.is_set and self.awaits_delayed():
            return self.rest()
        if self._claimed_ms or self._mark.is_outdated:
            return 0
        if (idle_ms := self._mark.idle_ms()) is None:
            return 0
        return rules.idle_expiry_ms - idle_ms

    def add_rest(self, rested_ms: int) -> None:
        """Counts the time of the ticks that were left out, unless a use has ended the rest."""
        if self._idle_ms is not None and self._counts_rest:
            self._idle_ms += rested_ms

    def _mark_at_ms(self, expiry_ms: int) -> int:
        return max(min(self._mark_after_ms, expiry_ms // 4), _FIRST_MARK_AFTER_MS)

    def _next_usage(self, rules: QueueRules, elapsed_ms: int) -> Usage:
        if self._waiting_pulls or self._queue.leased_records:
            self.renew()
        if not self._measure_idleness(rules, elapsed_ms):
            return Usage.IN_USE
        if self.usage == Usage.IN_USE:
            self._unused_at_offset = self._store.machine.stable_offset
        letters = self._dead_letters
        if letters.waiting_below and allows_remnants(self._catalog):
            is_draining = letters.may_give_up(self._unused_at_offset)
        else:
            is_draining = letters.may_be_in_transit(self._unused_at_offset)
        return Usage.UNUSED if is_draining else Usage.ABANDONED

    def _measure_idleness(self, rules: QueueRules, elapsed_ms: int) -> bool:
        """Adds the elapsed time, or notes a use. Returns whether the queue is due for deletion."""
        if not rules.auto_delete and rules.idle_expiry_ms is None:
            return False
        is_fulfilled = self._presence.arrivals != self._arrivals_at_claim
        self._claimed_ms = 0 if is_fulfilled else max(0, self._claimed_ms - elapsed_ms)
        if self._pulls_seen != self.pull_count:
            self._pulls_seen = self.pull_count
            self.renew()
        if self._presence.has_consumers:
            self.renew()
            return False
        if rules.idle_expiry_ms and self.awaits_delayed():
            self.renew()
        elif elapsed_ms:
            self._idle_ms = 0 if self._idle_ms is None else self._idle_ms + elapsed_ms
            if rules.idle_expiry_ms:
                self._mark.update(self._idle_ms, after_ms=self._mark_at_ms(rules.idle_expiry_ms))
                if self._mark.is_set:
                    self._mark_after_ms = _MARK_AFTER_MS
        if rules.auto_delete and self._presence.had_consumer and not self._claimed_ms:
            return True
        if not rules.idle_expiry_ms:
            return False
        extra_ms = 0 if rules.dead_letter_exchange is None else _DEAD_LETTER_GRACE_MS
        return not expires_in_ms(rules.idle_expiry_ms + extra_ms, self._idle_ms or 0)


def is_only_partition(store: PartitionStore) -> bool:
    """Returns whether the topic has no other partition, and is not about to get one."""
    return store.is_only_partition and not store.machine.fence.epoch


def abandoned() -> RequestRefused:
    return RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted because it was unused")


class QueueIdleMark:
    """Replicates since when a queue has been unused, so that its idle time survives a failover.

    Most uses write nothing to the log. The leader therefore marks a queue only after it has been
    idle for a while, and the next use removes the mark. `is_set` holds from the proposal of a mark
    until its removal is applied.
    """

    def __init__(self, local: LocalReplica, number: int) -> None:
        self._local = local
        self._number = number
        self._term = local.store.leader_term
        self.is_set = self._since_ms is not None
        self.is_outdated = False  # The queue was used after the mark was proposed.
        self._removal: asyncio.Future[object] | None = None

    @property
    def _since_ms(self) -> int | None:
        return self._local.store.machine.idle_marks.get(self._number)

    def idle_ms(self) -> int | None:
        """Returns the idle time according to the applied mark, if there is one."""
        since_ms = self._since_ms
        return None if since_ms is None else self._local.store.stamp().log_time_ms - since_ms

    def update(self, idle_ms: int, *, after_ms: int) -> None:
        """Marks a queue that has been idle for `after_ms`, and retries a removal that failed."""
        if self.is_outdated:
            self.remove()
        elif idle_ms >= after_ms and self._can_place:
            with suppress(RaftRefused):
                self._propose(idle_ms)
                self.is_set = True

    async def place(self) -> int:
        """Marks the queue, and returns the mark's time, which every leader repeats until the queue
        is used. Returns 0 without a valid mark. Raises the errors of a proposal."""
        if self.is_outdated:
            await self.record_use()
        if self._can_place:
            placed = self._propose(0)
            self.is_set = True
            await shielded(placed)
        return 0 if self.is_outdated else max(0, self._since_ms or 0)

    def remove(self) -> None:
        """Notes a use without waiting."""
        if self.is_set:
            with suppress(RaftRefused):
                self._propose_removal()

    async def record_use(self) -> None:
        """Returns once no later leader can find the mark. Raises the errors of a proposal."""
        if self.is_set:
            await shielded(self._propose_removal())

    @property
    def _can_place(self) -> bool:
        # A correction replaces the queue's leader, which would not know of a mark in flight.
        return not (self.is_set or self._local.store.clock.is_correcting)

    def _propose_removal(self) -> asyncio.Future[object]:
        self.is_outdated = True
        if self._removal is None:
            self._removal = self._propose(None)
            self._removal.add_done_callback(self._removal_ended)
        return self._removal

    def _removal_ended(self, future: asyncio.Future[object]) -> None:
        self._removal = None
        if not future.cancelled() and future.exception() is None:
            self.is_set = False
            self.is_outdated = False

    def _propose(self, idle_ms: int | None) -> asyncio.Future[object]:
        stamp = self._local.store.stamp()
        command = MarkIdle(stamp, self._number, idle_ms is not None, idle_ms or 0)
        future = self._local.group.propose(codec.encode(command), expected_term=self._term)
        # Reading the exception keeps asyncio from logging it if nobody awaits the future.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future
