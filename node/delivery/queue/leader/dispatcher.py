"""Combines the turns of a partition's queues into Deliver commands. Runs on the partition leader.

One command is in flight at a time, so each decision is based on applied state. Requests that arrive
meanwhile share the next command, so commands grow with the load instead of multiplying. Settlements
that are not urgent share the Raft round of the next Append if one comes soon.

A command covers only queues that asked for a turn, in the order in which they asked and as far as
the node's work budget allows. Queues without consumers are polled, a few at a time. While no
queue is in use and nothing changes, the dispatcher rests and gets no ticks.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from math import inf
from typing import NamedTuple

from cluster.api import NotLeader, ProposalLost, ProposalOutcomeUnknown, RaftRefused, RandomSource
from cluster.interfaces import StorageError
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.weak import weakly
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import TURN_US
from node.delivery.queue.leader.idle_mark import QueueIdleMark
from node.delivery.queue.leader.interruptions import Interruptions
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.leader.tick_requests import TickRequests
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.log.partition_growth.order import GrowthOrder, QueueHold
from node.log.produce.overflow import Overflow
from node.partition.commands import Append, Deliver, Delivered, Stamp
from node.partition.queues.queue import TransactionChanges
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica import codec
from node.store.replica.local import LocalReplica

logger = logging.getLogger(__name__)

_BACKOFF_S = 0.02
_TIMER_S_MAX = 60.0
_LINGER_S = 0.005  # Settlements wait this long for an Append.
_IDLE_POLLS_PER_TICK = 32
_UNPACED_QUEUES, _ADD_US = 100, 150  # Further leaders are created within the work budget.

SettingsOf = Callable[[str], QueueSettings | None]  # by subscription id; None if it was deleted


class DispatcherContext(NamedTuple):
    """Holds what all dispatchers of a node share."""

    settings_of: SettingsOf
    catalog_version: Callable[[], int]
    random: RandomSource
    order: GrowthOrder
    on_dead_letters: Callable[[LocalReplica, QueueLeader], None]  # A queue has some to move.
    on_damage: Callable[[LocalReplica, StorageError], None]  # Stored data must be repaired.
    fetches: KeyedTasks  # of offloaded records
    tick_due: dict[int, None]  # the groups that get the next tick
    read_only: Callable[[int], RequestRefused | None]  # by topic number
    interruptions: Interruptions


class Dispatcher:
    """Owns the queue leaders of one partition for one Raft term, or until its time is corrected."""

    def __init__(
        self, local: LocalReplica, topic_id: str, reader: BatchReader, node: DispatcherContext
    ) -> None:
        self.local = local
        self.term = local.store.leader_term
        self.has_ended = False
        self._corrections = local.store.corrections
        self._topic_id = topic_id
        self._reader = reader
        self._budget = reader.budget
        self._node = node
        self._queues: dict[int, QueueLeader] = {}  # by number
        self._ruled: dict[int, QueueLeader] = {}  # those that have QueueRules
        self._settings: dict[int, QueueSettings] = {}  # of each queue, at this catalog version:
        self._catalog_version = node.catalog_version()
        self._synced_changes = -1  # the state machine's count of added and removed queues
        self._transaction_changes = local.store.machine.queues.context.transaction_changes.count
        self._busy: dict[int, QueueLeader] = {}
        self._idle: dict[int, int] = {}  # the other queues, with the end offset at their last turn
        self._unpolled, self._polled_state = 0, (0, 0)
        self._ticks = TickRequests(node.tick_due, local.group_id)
        self._ticked_ms = 0
        self._resting: tuple[QueueLeader, ...] = ()  # the ruled queues, while ticks may be left out
        self._in_flight: list[QueueLeader] | None = None
        self._pending: OrderedDict[int, None] = OrderedDict()  # queues that asked for a turn
        self._lingering: dict[int, None] = {}  # queues that join the next command
        self._is_run_scheduled = self._has_store_changed = False
        self._is_adding = False  # Some queues still wait for their leaders.
        # By queue, with their times, because uvloop's handle of an imminent timer has no `when`.
        self._timers: dict[int, tuple[float, asyncio.Handle]] = {}
        self._linger_timer: asyncio.TimerHandle | None = None
        self._backoff_timer: asyncio.TimerHandle | None = None  # blocks turns after a refusal
        self._loop = asyncio.get_running_loop()
        local.store.listeners.append(self._store_changed)
        local.store.granters.append(self.grant_appended)
        self.wake()

    def queue(self, subscription_id: str) -> QueueLeader:
        """Returns a queue's leader. Raises NotLeader, or RequestRefused SUBSCRIPTION_NOT_FOUND."""
        if self._is_deposed():
            raise NotLeader("this replica does not lead any more")
        self._ticks.request()
        self._sync_queues()
        queue = self.local.store.machine.queues.get(subscription_id)
        if self._is_adding and queue is not None and queue.number not in self._queues:
            self._add(queue.number, subscription_id)
        if queue is None or queue.number not in self._queues:
            text = (
                f"partition {self.local.partition} does not know the queue subscription"
                f" {subscription_id}: it was deleted, or has to be created again as it was"
            )
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return self._queues[queue.number]

    def wake(self) -> None:
        """Gives every queue that is in use a turn."""
        self._pending.update(dict.fromkeys(self._busy))
        self._run_soon()

    def _store_changed(self) -> None:
        self._has_store_changed = True
        self._run_soon()

    def _stop_lingering(self) -> None:
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
            self._pending.update(self._lingering)
            self._lingering.clear()
            self._run_soon()

    def _run_soon(self) -> None:
        if not self._is_run_scheduled and not self.has_ended:
            self._is_run_scheduled = True
            self._loop.call_soon(self._run)

    def grant_appended(self, append: Append) -> Iterable[int]:
        """Yields the leases to attach to an Append that is about to become the next log entry, and
        sets its `grant_terms`."""
        append.grant_terms = ()
        self._propose_lingering()
        index = self.local.group.last_index + 1
        for leader in self._busy.values():
            yield from leader.grant_appended(append, index=index)

    def _propose_lingering(self) -> None:
        if self._linger_timer is not None and self._in_flight is None and not self._is_deposed():
            self._propose()

    def admit(self, append: Append) -> tuple[QueueLeader, Overflow] | bool:
        """Returns the full queue that refuses the next Append. False means that it must wait."""
        self._sync_queues()
        if self._is_adding:
            return False
        if self._ruled:
            self._propose_lingering()  # It would take the Append's index.
        for leader in self._ruled.values():
            verdict = leader.admit(append, index=self.local.group.last_index + 1)
            if verdict is not True:
                return verdict and (leader, verdict)
        return True

    def tick(self, elapsed_ms: int, run_ms: int) -> list[QueueLeader]:
        """Advances timeouts by the time that the event loop has run, of which `run_ms` is the
        total. Returns the declared queues that are to be deleted."""
        for leader in self._resting:
            leader.lifetime.add_rest(run_ms - elapsed_ms - self._ticked_ms)
        self._ticked_ms, self._resting = run_ms, ()
        self._follow_settings()
        for leader in list(self._busy.values()):
            leader.pass_time(elapsed_ms)
        self._poll_idle()
        ruled = tuple(self._ruled.values())
        abandoned = [one for one in ruled if one.lifetime.is_abandoned(elapsed_ms)]
        if self._unpolled or not all(one.is_unused for one in self._busy.values()):
            self._ticks.request()
        else:
            self._resting = ruled
            self._ticks.request_in(min((one.lifetime.rest() for one in ruled), default=inf))
        return abandoned

    def time_to_work_ms(self) -> float:
        """Returns for how long no queue needs its leader, unless the partition changes."""
        self._sync_queues()
        stable_offset, now = self.local.store.machine.stable_offset, self.local.store.stamp()
        is_behind = any(offset != stable_offset for offset in self._idle.values())
        if is_behind or self._is_adding or self._in_flight or self._pending or self._lingering:
            return 0
        if not all(one.is_unused and not one.queue.dead_letters for one in self._busy.values()):
            return 0
        times = [one.lifetime.time_to_work_ms() for one in self._ruled.values()]
        times += (ms for one in self._queues.values() if (ms := one.next_due_ms(now)) is not None)
        return max(0, min(times, default=inf))

    def _poll_idle(self) -> None:
        """Looks at every idle queue once after each change of the partition, and when it is due."""
        machine = self.local.store.machine
        if (state := (machine.applied_index, self._ticks.alarms)) != self._polled_state:
            self._polled_state, self._unpolled = state, len(self._idle)
        count = min(self._unpolled, _IDLE_POLLS_PER_TICK)
        self._unpolled -= count
        if not count or self._is_deposed():
            return
        now = self.local.store.stamp()
        for number, seen_offset in list(islice(self._idle.items(), count)):
            del self._idle[number]
            self._idle[number] = seen_offset  # moves it behind the others
            due_ms = self._queues[number].next_due_ms(now)
            if seen_offset != machine.stable_offset or (due_ms is not None and due_ms <= 0):
                self._request_turn(number)
            elif due_ms is not None:
                self._ticks.request_in(min(due_ms, _TIMER_S_MAX * 1000))

    def report_damage(self) -> None:
        """Notifies the consumers that receive nothing because of damage that cannot be repaired."""
        for leader in self._busy.values():
            leader.planner.report_damage()

    def end(self, refusal: RequestRefused | None = None) -> None:
        """Ends all queue leaders, by default because leadership was lost or the node stops."""
        if self.has_ended:
            return
        self.has_ended = True
        self._ticks.end()
        self.local.store.listeners.remove(self._store_changed)
        self.local.store.granters.remove(self.grant_appended)
        timers = [timer for _, timer in self._timers.values()]
        for timer in (*timers, self._linger_timer, self._backoff_timer):
            if timer is not None:
                timer.cancel()
        for leader in self._queues.values():
            leader.end(refusal or NotLeader("leadership was lost"), refusal or _not_leader())

    def _end_if_read_only(self) -> bool:
        """Waits for the command in flight, whose callers must learn its outcome."""
        if (
            self._in_flight is not None
            or (refusal := self._node.read_only(self.local.topic)) is None
        ):
            return False
        self._node.interruptions.note(self.local.group_id, self.local.store.machine)
        self.end(refusal)
        return True

    def discard(self) -> None:
        """Ends the dispatcher, and breaks the cycles that would keep the partition in memory."""
        self.end()
        for leaders in (self._queues, self._ruled, self._busy, self._settings, self._idle):
            leaders.clear()
        self._timers.clear()
        self._resting, self._linger_timer, self._backoff_timer = (), None, None

    def _request_turn(self, number: int, *, later: bool = False) -> None:
        """Marks a queue as busy and requests its turn. With `later`, the turn may linger."""
        if (leader := self._queues.get(number)) is not None:
            self._idle.pop(number, None)
            self._busy[number] = leader
            self._ticks.request()
        if not later:
            self._pending[number] = None
            self._run_soon()
        elif not self.has_ended:
            self._lingering[number] = None
            if self._linger_timer is None:
                self._linger_timer = self._loop.call_later(_LINGER_S, self._stop_lingering)

    def _is_deposed(self) -> bool:
        """Ends the dispatcher and returns True if its term is over or its group has failed."""
        store = self.local.store
        is_lost = store.leader_term != self.term or self.local.group.failure is not None
        is_lost |= store.corrections != self._corrections  # Every timer is wrong.
        if is_lost:
            self.end()
        return is_lost

    def _sync_queues(self) -> None:
        """Keeps a leader for each queue that both the state machine and the catalog have."""
        if self.has_ended and not self._queues:
            return
        self._follow_settings()
        queues = self.local.store.machine.queues
        if queues.changes == self._synced_changes and (
            self._budget.is_exhausted if self._is_adding else len(queues) == len(self._queues)
        ):
            if self._is_adding:
                self._budget.defer(self._run)
            return
        self._synced_changes = queues.changes
        for number in [n for n in self._queues if queues.numbered(n) is None]:
            gone = RequestRefused("SUBSCRIPTION_NOT_FOUND", "the subscription was deleted")
            self._queues.pop(number).end(gone, gone)
            self._ruled.pop(number, None)
            del self._settings[number]
            self._busy.pop(number, None)
            self._idle.pop(number, None)
        self._is_adding = False
        for queue in queues:
            if queue.number in self._queues:
                continue
            if len(self._queues) >= _UNPACED_QUEUES:
                if self._budget.is_exhausted:
                    self._is_adding = True
                    self._budget.defer(self._run)
                    return
                self._budget.spend(_ADD_US)
            self._add(queue.number, queue.subscription_id)

    def _add(self, number: int, subscription_id: str) -> None:
        settings = self._node.settings_of(subscription_id)
        queue = self.local.store.machine.queues.numbered(number)
        if settings is None or queue is None:
            return  # It was deleted, and node/log/maintenance.py will drop it.
        known = settings

        def current_settings() -> QueueSettings:
            nonlocal known
            known = self._node.settings_of(subscription_id) or known
            return known

        def on_dead_letters() -> None:
            if (leader := self._queues.get(number)) is not None:
                self._node.on_dead_letters(self.local, leader)

        # Consumers keep `wake`, and may have to wait for the garbage collector.
        wake, order = partial(weakly(self._request_turn), number), self._node.order
        self._queues[number] = QueueLeader(
            queue,
            self._reader,
            topic_id=self._topic_id,
            settings=current_settings,
            random=self._node.random,
            wake=wake,
            wake_later=partial(self._request_turn, number, later=True),
            on_dead_letters=on_dead_letters,
            on_damage=partial(self._node.on_damage, self.local),
            fetches=self._node.fetches,
            idle_mark=QueueIdleMark(self.local, number),
            hold=QueueHold(order, self.local, queue, wake) if order.is_added(self.local) else None,
        )
        self._configure(number, settings)
        if below := self._node.interruptions.sessions_below(self.local.group_id, queue):
            self._queues[number].close_interrupted(below)
        if queue.dead_letters:
            on_dead_letters()

    def _follow_settings(self) -> None:
        """A policy can give rules to any queue, including one that is idle."""
        if self._catalog_version != (version := self._node.catalog_version()):
            self._catalog_version = version
            for number, leader in self._queues.items():
                settings, known = leader.settings(), self._settings[number]
                if settings is not known and settings != known:
                    self._configure(number, settings)

    def _configure(self, number: int, settings: QueueSettings) -> None:
        self._settings[number] = settings
        if settings.rules is None:
            self._ruled.pop(number, None)
        else:
            self._ruled[number] = self._queues[number]
        self._request_turn(number)

    # --- turns -----------------------------------------------------------------------------------

    def _run(self) -> None:
        self._is_run_scheduled = False
        if self.has_ended or self._is_deposed() or self._end_if_read_only():
            return
        self._sync_queues()
        if self._has_store_changed:
            self._has_store_changed = False
            changes = self.local.store.machine.queues.context.transaction_changes
            if changes.count != self._transaction_changes:
                self._follow_transactions(changes)
            self._review(self._busy.values())
        if self._in_flight is None and self._pending:
            try:
                self._propose()
            except StorageError as error:
                # The engine failed after this turn was scheduled, and the node is about to stop.
                logger.warning("group %d: cannot lease records: %s", self.local.group_id, error)
                self.end()

    def _follow_transactions(self, changes: TransactionChanges) -> None:
        """Returns the credit of prepared acknowledgements, and serves what an outcome frees."""
        latest, self._transaction_changes = changes.since(self._transaction_changes), changes.count
        if latest is None:
            for each in self._queues.values():
                each.changed()
        for number, session_id in dict.fromkeys(latest or ()):
            if (leader := self._queues.get(number)) is not None:
                leader.transaction_changed(session_id)

    def _review(self, leaders: Iterable[QueueLeader]) -> None:
        """Sends the new leases of these queues, and arranges their next turns."""
        now = self.local.store.stamp()
        for leader in leaders:
            leader.sync_from_state()
            if leader.scheduler.is_caught_up or leader.planner.awaits_credit:
                self._set_timer(leader, now)
            elif not leader.settlements.acks.is_lingering:
                self._pending[leader.queue.number] = None

    def _end_backoff(self) -> None:
        self._backoff_timer = None
        self._run_soon()

    def _propose(self) -> None:
        if self._backoff_timer is not None:
            return  # Consumers react at once even to a refused turn, so retrying now would spin.
        if self.local.store.is_correcting:
            return  # The turn would mix two times. A new dispatcher follows.
        self._stop_lingering()
        now, index = self.local.store.stamp(), self.local.group.last_index + 1
        leaders, turns = [], []
        for _ in range(len(self._pending)):  # a queue that asks again waits for the next command
            if self._budget.is_exhausted:
                self._budget.defer(self._run)
                break
            number, _ = self._pending.popitem(last=False)
            if (leader := self._busy.get(number)) is None:
                continue
            self._budget.spend(TURN_US)
            leader.sync_from_state()
            if (turn := leader.next_turn(now, index=index)) is not None:
                leaders.append(leader)
                turns.append(turn)
                continue
            leader.turn_failed(index)
            if leader.is_idle and number not in self._pending:
                del self._busy[number]
                self._idle[number] = self.local.store.machine.stable_offset
                self._unpolled = len(self._idle)
                self._ticks.request()
            else:
                self._set_timer(leader, now)
        if not turns:
            return
        command = Deliver(now, tuple(turns))
        try:
            future = self.local.group.propose(
                codec.encode(command), command, expected_term=self.term
            )
        except RaftRefused as error:
            logger.debug("group %d: no turn: %s", self.local.group_id, error)
            for leader in leaders:
                leader.turn_failed(index)
                self._pending[leader.queue.number] = None
            self._backoff_timer = self._loop.call_later(_BACKOFF_S, self._end_backoff)
            return
        self._in_flight = leaders
        future.add_done_callback(self._turn_ended)

    def _turn_ended(self, future: asyncio.Future[object]) -> None:
        leaders, self._in_flight = self._in_flight, None
        assert leaders is not None
        error = future.exception()
        if error is None:
            self._sync_queues()  # A queue deleted meanwhile has no outcomes, so its calls fail.
            reply = future.result()
            assert isinstance(reply, Delivered), f"{reply!r} to a Deliver"
            for leader, outcomes in zip(leaders, reply.outcomes, strict=True):
                leader.turn_ended(outcomes)
            if not self.has_ended and not self._is_deposed():
                self._review(leaders)
                self._run_soon()
            return
        # All requests are idempotent, so their callers repeat them at the new leader.
        assert isinstance(error, ProposalLost | ProposalOutcomeUnknown), f"{error!r} of a proposal"
        for leader in leaders:
            leader.end(error, _not_leader())
        self.end()

    def _set_timer(self, leader: QueueLeader, now: Stamp) -> None:
        """Wakes the queue at its next deadline. An earlier timer is harmless and stays."""
        if (due_ms := leader.next_due_ms(now)) is None:
            return
        number = leader.queue.number
        at = self._loop.time() + min(max(due_ms, 1) / 1000, _TIMER_S_MAX)
        if number in self._timers:
            earlier_at, timer = self._timers[number]
            if earlier_at <= at:
                return
            timer.cancel()
        self._timers[number] = at, self._loop.call_at(at, self._timer_fired, number)

    def _timer_fired(self, number: int) -> None:
        del self._timers[number]
        self._request_turn(number)


def _not_leader() -> RequestRefused:
    return RequestRefused("NOT_LEADER", "this node does not lead the partition any more")
