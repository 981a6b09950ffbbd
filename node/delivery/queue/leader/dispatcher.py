"""Combines the turns of a partition's queues into Deliver commands. Runs on the partition leader.

A *turn* is what one queue records in a command: its new leases, settlements and sessions. One
command is in flight at a time, so each decision is based on applied state. Requests that arrive
meanwhile share the next command, so commands grow with the load instead of multiplying. Turns that
are not urgent *linger*, to share the Raft round of the next Append if one comes soon. Those that
nobody waits for are *deferred*: they linger until the node has to flush for any partition.

A command covers only queues that asked for a turn, in the order in which they asked and as far as
the node's work budget allows. One *tick* of the registry follows any number of changes. The
dispatcher then *rests* until the next change or deadline, even if its queues have consumers.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Iterable
from math import inf

from cluster.api import NotLeader, ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import StorageError
from node.base.background.timing import Timer
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import TURN_US
from node.delivery.queue.leader.leader_table import TIMER_S_MAX, LeaderTable
from node.delivery.queue.leader.queue_leader import DispatcherContext, QueueLeader
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.log.produce.overflow import Overflow
from node.partition.commands import Append, Deliver, Delivered, Stamp
from node.partition.queues.queue import TransactionChanges
from node.store.replica import codec
from node.store.replica.local import LocalReplica

logger = logging.getLogger(__name__)

_BACKOFF_S = 0.02
_LINGER_S = 0.005  # Settlements wait this long for an Append.


class Dispatcher:
    """Owns the queue leaders of one partition for one Raft term, or until its time is corrected."""

    def __init__(
        self, local: LocalReplica, topic_id: str, reader: BatchReader, node: DispatcherContext
    ) -> None:
        self.local = local
        self.term = local.store.leader_term
        self.has_ended = False
        self._corrections = local.store.clock.corrections
        self._budget = reader.budget
        self._node = node
        self._leaders = LeaderTable(
            local, topic_id, reader, node, self._request_turn, self._defer_turn, self._run
        )
        self._transaction_changes = local.store.machine.queues.context.transaction_changes.count
        self._ticked_ms = 0  # the registry's `run_ms` at the latest tick
        self._resting: tuple[QueueLeader, ...] = ()  # those with rules, while ticks are left out
        self._in_flight: list[QueueLeader] | None = None
        self._pending: OrderedDict[int, None] = OrderedDict()  # queues that asked for a turn
        self._lingering: dict[int, None] = {}  # queues that join the next command
        self._acks_only: set[int] = set()  # queues that have asked only for a deferred turn
        self._is_run_scheduled = self._has_store_changed = False
        # By queue, with their times, because uvloop's handle of an imminent timer has no `when`.
        self._timers: dict[int, tuple[float, asyncio.Handle]] = {}
        self._linger_timer = Timer()
        self._backoff_timer = Timer()  # blocks turns after a refusal
        self._loop = asyncio.get_running_loop()
        local.store.listeners.append(self._store_changed)
        local.store.granters.append(self.grant_appended)
        self.wake()

    def queue(self, subscription_id: str) -> QueueLeader:
        """Returns a queue's leader. Raises NotLeader, or RequestRefused SUBSCRIPTION_NOT_FOUND."""
        if self._end_if_deposed():
            raise NotLeader("this replica does not lead any more")
        leaders = self._leaders
        leaders.ticks.request()
        leaders.sync()
        queue = self.local.store.machine.queues.get(subscription_id)
        if leaders.is_adding and queue is not None and queue.number not in leaders.by_number:
            leaders.add(queue)
        if queue is None or queue.number not in leaders.by_number:
            text = (
                f"partition {self.local.partition} does not know the queue subscription"
                f" {subscription_id}: it was deleted, or has to be created again as it was"
            )
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return self._leaders.by_number[queue.number]

    def wake(self) -> None:
        """Gives every queue that is in use a turn."""
        self._acks_only.clear()
        self._pending.update(dict.fromkeys(self._leaders.busy))
        self._run_soon()

    def _store_changed(self) -> None:
        """Schedules a run, unless all queues are idle and only their records have changed."""
        self._has_store_changed = True
        store = self.local.store
        if (
            self._leaders.busy
            or not self._leaders.is_complete
            or (store.leader_term, store.clock.corrections) != (self.term, self._corrections)
            or store.machine.queues.context.transaction_changes.count != self._transaction_changes
        ):
            self._run_soon()

    def _stop_lingering(self) -> None:
        self._linger_timer.cancel()
        self._pending.update(self._lingering)
        self._lingering.clear()

    def _run_lingering(self) -> None:
        if self._lingering:
            self._stop_lingering()
            self._run()

    def _run_soon(self) -> None:
        if not self._is_run_scheduled and not self.has_ended:
            self._is_run_scheduled = True
            self._loop.call_soon(self._run)

    def grant_appended(self, append: Append) -> Iterable[int]:
        """Yields the leases to attach to an Append that is about to become the next log entry, and
        sets its `grant_terms`."""
        append.grant_terms = ()
        if not self._leaders.busy:
            return
        self._propose_lingering()
        index = self.local.group.last_index + 1
        for leader in self._leaders.busy.values():
            yield from leader.grant_appended(append, index=index)

    def _propose_lingering(self) -> None:
        if self._lingering and self._in_flight is None and not self._end_if_deposed():
            self._propose()

    @property
    def admits_all(self) -> bool:
        """Whether the leaders are up to date, and none of them would refuse or delay an Append."""
        leaders = self._leaders
        return (
            not (self.has_ended or leaders.rejecting)
            and self.term == self.local.store.leader_term
            and leaders.catalog_version == self._node.catalog_version()
            and leaders.is_complete
        )

    def admit(self, append: Append) -> tuple[QueueLeader, Overflow] | bool:
        """Returns the full queue that refuses the next Append. False means that it must wait."""
        self._leaders.sync()
        if self._leaders.is_adding:
            return False
        if self._leaders.rejecting:
            if self.local.has_unadmitted_appends:
                return False
            self._propose_lingering()  # It would take the Append's index.
        for leader in self._leaders.rejecting.values():
            verdict = leader.admit(append, index=self.local.group.last_index + 1)
            if verdict is not True:
                return verdict and (leader, verdict)
        return True

    def tick(self, elapsed_ms: int, run_ms: int) -> list[QueueLeader]:
        """Advances timeouts by the time that the event loop has run, of which `run_ms` is the
        total. Returns the declared queues that are to be deleted."""
        leaders = self._leaders
        for leader in self._resting:
            leader.lifetime.add_rest(run_ms - elapsed_ms - self._ticked_ms)
        self._ticked_ms = run_ms
        self._resting = ()
        leaders.follow_settings()
        needs_tick = False
        for leader in list(leaders.busy.values()):
            needs_tick |= leader.pass_time(elapsed_ms)
        leaders.poll_idle(self._end_if_deposed)
        ruled = tuple(leaders.with_rules.values())
        abandoned = [one for one in ruled if one.lifetime.abandon_if_due(elapsed_ms)]
        # A turn can change a leader without writing an entry, so a tick must follow it.
        is_turn_due = self._is_run_scheduled or self._pending or self._lingering
        if needs_tick or is_turn_due or leaders.unpolled:
            leaders.ticks.request()
        elif ruled:
            self._resting = ruled
            leaders.ticks.request_in(min(one.lifetime.rest() for one in ruled))
        return abandoned

    def time_to_work_ms(self) -> float:
        """Returns for how long no queue needs its leader, unless the partition changes."""
        leaders = self._leaders
        leaders.sync()
        stable_offset, now = self.local.store.machine.stable_offset, self.local.store.stamp()
        is_behind = any(offset != stable_offset for offset in leaders.idle.values())
        if is_behind or leaders.is_adding or self._in_flight or self._pending or self._lingering:
            return 0
        if not all(one.is_unused for one in leaders.busy.values()):
            return 0
        if any(one.queue.dead_letters for one in leaders.by_number.values()):
            return 0
        times = [one.lifetime.time_to_work_ms() for one in leaders.with_rules.values()]
        due = (one.next_due_ms(now) for one in leaders.by_number.values())
        times += (due_ms for due_ms in due if due_ms is not None)
        return max(0, min(times, default=inf))

    def report_damage(self) -> None:
        """Notifies the consumers that receive nothing because of damage that cannot be repaired."""
        for leader in self._leaders.busy.values():
            leader.planner.report_damage()

    def end(self, refusal: RequestRefused | None = None) -> None:
        """Ends all queue leaders, by default because leadership was lost or the node stops."""
        if self.has_ended:
            return
        self.has_ended = self._leaders.has_ended = True
        self._leaders.ticks.end()
        self.local.store.listeners.remove(self._store_changed)
        self.local.store.granters.remove(self.grant_appended)
        self._linger_timer.cancel()
        self._backoff_timer.cancel()
        for _, timer in self._timers.values():
            timer.cancel()
        for leader in self._leaders.by_number.values():
            leader.end(refusal or NotLeader("leadership was lost"), refusal or _not_leader())

    def _end_if_read_only(self) -> bool:
        """Ends the dispatcher and returns True if the topic is read-only. It waits for the
        command in flight, whose callers must learn its outcome."""
        if self._in_flight or (refusal := self._node.read_only(self.local.topic)) is None:
            return False
        self._node.interruptions.note(self.local.group_id, self.local.store.machine)
        self.end(refusal)
        return True

    def discard(self) -> None:
        """Ends the dispatcher, and breaks the cycles that would keep the partition in memory."""
        self.end()
        self._leaders.clear()
        self._timers.clear()
        self._lingering.clear()
        self._resting = ()

    def _request_turn(self, number: int, *, later: bool = False) -> None:
        """Marks a queue as busy and requests its turn. With `later`, the turn may linger."""
        if (leader := self._leaders.by_number.get(number)) is not None:
            self._leaders.idle.pop(number, None)
            self._leaders.busy[number] = leader
            self._leaders.ticks.request()
        self._acks_only.discard(number)
        if not later:
            self._pending[number] = None
            self._run_soon()
        elif not self.has_ended:
            self._lingering[number] = None
            if self._linger_timer.pending is None:
                self._linger_timer.start(_LINGER_S, self._run_lingering)

    def _defer_turn(self, number: int, outcomes: asyncio.Future[bytes]) -> None:
        """Requests a deferred turn for a queue that has a consumer, and is therefore busy."""
        if not self.has_ended:
            if number not in self._pending and number not in self._lingering:
                self._acks_only.add(number)
            self._lingering[number] = None
            self.local.raft.defer(self._run_lingering, outcomes)

    def _end_if_deposed(self) -> bool:
        """Ends the dispatcher and returns True if its term is over or its group has failed."""
        store = self.local.store
        is_lost = store.leader_term != self.term or self.local.group.failure is not None
        is_lost |= store.clock.corrections != self._corrections  # Every timer is wrong.
        if is_lost:
            self.end()
        return is_lost

    # --- turns -----------------------------------------------------------------------------------

    def _run(self) -> None:
        """Processes what the partition has applied, and proposes a command if a queue wants one."""
        self._is_run_scheduled = False
        if self.has_ended or self._end_if_deposed() or self._end_if_read_only():
            return
        self._leaders.sync()
        if self._has_store_changed:
            self._has_store_changed = False
            changes = self.local.store.machine.queues.context.transaction_changes
            if changes.count != self._transaction_changes:
                self._follow_transactions(changes)
            self._review(self._leaders.busy.values())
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
            for each in self._leaders.by_number.values():
                each.changed()
        for number, session_id in dict.fromkeys(latest or ()):
            if (leader := self._leaders.by_number.get(number)) is not None:
                leader.transaction_changed(session_id)

    def _review(self, leaders: Iterable[QueueLeader]) -> None:
        """Sends the new leases of these queues, and arranges their next turns."""
        now = self.local.store.stamp()
        for leader in leaders:
            leader.sync_from_state()
            if leader.scheduler.is_caught_up or leader.planner.awaits_credit:
                self._set_timer(leader, now)
            elif not leader.settlements.acks.linger.pending:
                self._pending[leader.queue.number] = None

    def _propose(self) -> None:
        """Collects the turns of the pending queues, and proposes them as one command."""
        if self._backoff_timer.pending:
            return  # Consumers react at once even to a refused turn, so retrying now would spin.
        if self.local.store.clock.is_correcting:
            return  # The turn would mix two times. A new dispatcher follows.
        if self._lingering:
            self._stop_lingering()
        now, index = self.local.store.stamp(), self.local.group.last_index + 1
        leaders, turns = [], []
        for _ in range(len(self._pending)):  # a queue that asks again waits for the next command
            if self._budget.is_exhausted:
                self._budget.defer(self._run)
                break
            number, _ = self._pending.popitem(last=False)
            if (leader := self._leaders.busy.get(number)) is None:
                continue
            self._budget.spend(TURN_US)
            leader.sync_from_state()
            turn = leader.next_turn(now, index=index, has_only_acks=number in self._acks_only)
            self._acks_only.discard(number)
            if turn is not None:
                leaders.append(leader)
                turns.append(turn)
                continue
            leader.turn_failed(index)
            if leader.is_idle and number not in self._pending:
                self._leaders.set_idle(number)
            else:
                self._set_timer(leader, now)
        if turns:
            self._submit(Deliver(now, tuple(turns)), leaders, index)

    def _submit(self, command: Deliver, leaders: list[QueueLeader], index: int) -> None:
        """Proposes the turns of these queues, which are pending again if Raft refuses."""
        try:
            future = self.local.group.propose(
                codec.encode(command), command, expected_term=self.term
            )
        except RaftRefused as error:
            logger.debug("group %d: no turn: %s", self.local.group_id, error)
            for leader in leaders:
                leader.turn_failed(index)
                self._pending[leader.queue.number] = None
            self._backoff_timer.start(_BACKOFF_S, self._run_soon)
            return
        self._in_flight = leaders
        future.add_done_callback(self._turn_ended)

    def _turn_ended(self, future: asyncio.Future[object]) -> None:
        """Passes the outcomes of the command in flight to its queues, or ends the dispatcher."""
        leaders, self._in_flight = self._in_flight, None
        assert leaders is not None
        error = future.exception()
        if error is None:
            self._leaders.sync()  # A queue deleted meanwhile has no outcomes, so its calls fail.
            reply = future.result()
            assert isinstance(reply, Delivered), f"{reply!r} to a Deliver"
            for leader, outcomes in zip(leaders, reply.outcomes, strict=True):
                leader.turn_ended(outcomes)
            if not self.has_ended and not self._end_if_deposed():
                self._review(leaders)
                if self._pending or self._node.read_only(self.local.topic) is not None:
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
        at = self._loop.time() + min(max(due_ms, 1) / 1000, TIMER_S_MAX)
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
