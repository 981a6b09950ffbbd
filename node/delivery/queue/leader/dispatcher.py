"""Combines the updates of a partition's queues into Deliver commands. Runs on the partition leader.

    _request_update ──► _run ──► _propose ──► (Raft) ──► _proposal_ended ──► _send_leases
                         ▲───────────────────────────────────────────────────────┘

One command is in flight at a time, so each decision is based on applied state. Requests that arrive
meanwhile share the next command, so commands grow with the load instead of multiplying. A command
covers the queues that asked for an update (update_requests.py), as far as the node's work budget
allows. Acknowledgements that nobody waits for are deferred, and then proposed together with those
of the other partitions in the Raft group (group_updates.py).

Timeouts are advanced by the registry's periodic *tick*. A dispatcher gets one after each change,
and then none until the next change or deadline, so idle queues cost no CPU time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from enum import Enum, auto

from cluster.api import NotLeader, ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import StorageError
from cluster.loop_pass import Stage, running_pass
from node.base.background.timing import Timer
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.group_updates import GroupUpdates
from node.delivery.queue.leader.leader_table import LeaderTable
from node.delivery.queue.leader.lifetime import Usage
from node.delivery.queue.leader.queue_leader import DispatcherContext, QueueLeader, UpdateScope
from node.delivery.queue.leader.queue_timers import QueueTimers
from node.delivery.queue.leader.update_requests import UpdateRequests
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.log.produce.overflow import Overflow
from node.partition.commands import Append, Deliver, Delivered
from node.partition.queues.context import TransactionChanges
from node.store.metadata.settlement_holds import SettlementsHeld
from node.store.replica import codec
from node.store.replica.local import LocalReplica

logger = logging.getLogger(__name__)

_BACKOFF_S = 0.02
_HELD_BACKOFF_S = 0.1  # A backup refuses all dispatchers of the node at once.
_UPDATES_PER_TURN = 160  # One iteration of the event loop can apply this many.


class _State(Enum):
    """Names what a dispatcher is doing. ENDED can follow any other state, and is final.

    BACKING_OFF ◄──► READY ◄──► PROPOSING
    """

    READY = auto()  # It proposes a command as soon as a queue is pending.
    PROPOSING = auto()  # Its command is in flight.
    # Raft has refused a command. Consumers react at once even to that, so a retry now would spin.
    BACKING_OFF = auto()
    ENDED = auto()  # It no longer acts for the partition, and the registry will replace it.


# Globals are much faster to read than the members of an enum.
_READY, _PROPOSING, _BACKING_OFF, _ENDED = _State


class Dispatcher:
    """Owns the queue leaders of one partition for one Raft term, or until its time is corrected."""

    def __init__(
        self,
        local: LocalReplica,
        topic_id: str,
        reader: BatchReader,
        node: DispatcherContext,
        group_updates: GroupUpdates,
    ) -> None:
        self.local = local
        self.term = local.store.leader_term
        self._state = _READY
        self._corrections = local.store.clock.corrections
        self._budget = reader.budget
        self._node = node
        self._group_updates = group_updates
        self._leaders = LeaderTable(
            local, topic_id, reader, node, self._request_update, self._defer_update, self._run
        )
        self._pass = running_pass()

        self._requests = UpdateRequests()
        self._timers = QueueTimers()
        self._in_flight: list[QueueLeader] = []  # the queues in the proposed command
        self._proposal: asyncio.Future[object] | None = None  # the result of that command
        self._backoff_timer = Timer()
        self._is_run_scheduled = False
        self._has_store_changed = False  # since the last run
        self._transaction_changes = local.store.machine.queues.context.transaction_changes.count

        self._ticked_ms = 0  # the registry's `run_ms` at the latest tick
        self._resting: list[QueueLeader] = []  # queues that can expire, and are missing ticks

        local.store.listeners.append(self._store_changed)
        local.store.granters.append(self.grant_appended)
        self.wake()

    @property
    def has_ended(self) -> bool:
        return self._state is _ENDED

    @property
    def has_nothing_to_do(self) -> bool:
        """Whether no update is in flight, requested or about to be requested. The queues then stay
        as they are until a request arrives, the partition changes or a deadline passes."""
        return self._state is _READY and not (self._is_run_scheduled or self._requests)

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

    def resting_leader(self, subscription_id: str) -> QueueLeader | None:
        """Returns a queue's leader if an update would neither change its counts nor find that it is
        to be deleted. Unlike `queue`, it causes no work."""
        leaders = self._leaders
        queue = self.local.store.machine.queues.get(subscription_id)
        leader = None if queue is None else leaders.by_number.get(queue.number)
        if leader is None or self.term != self.local.store.leader_term:
            return None
        leaders.follow_settings()
        if not self.has_nothing_to_do:
            return None
        if leader.lifetime.abandon_if_due() or leader.lifetime.usage != Usage.IN_USE:
            return None
        if leader.has_backlog and (leaders.is_behind(leader) or not leader.is_unused):
            return None
        due_ms = leader.next_due_ms(self.local.store.stamp())
        return leader if due_ms is None or due_ms > 0 else None

    def report_damage(self) -> None:
        """Notifies the consumers that receive nothing because of damage that cannot be repaired."""
        for leader in self._leaders.busy.values():
            leader.planner.report_damage()

    # --- requesting updates ----------------------------------------------------------------------

    def _request_update(self, number: int, *, later: bool = False) -> None:
        """Marks a queue as busy and requests its update. With `later`, the update may linger."""
        self._leaders.set_busy(number)
        if not later:
            self._requests.add_pending(number)
            self._run_soon()
        elif self._state is not _ENDED:
            self._requests.add_lingering(number, on_timeout=self._run_lingering)

    def _defer_update(self, number: int, outcomes: asyncio.Future[bytes]) -> None:
        """Requests a deferred update for a queue that has a consumer, and is therefore busy."""
        if self._state is not _ENDED:
            self._requests.add_deferred(number)
            self._group_updates.defer(self._run_lingering, outcomes)

    def wake(self) -> None:
        """Gives every queue that is in use an update."""
        self._requests.add_for_all(self._leaders.busy)
        self._run_soon()

    def _store_changed(self) -> None:
        """Schedules a run, unless all queues are idle and only their records have changed."""
        self._has_store_changed = True
        store = self.local.store
        if (
            self._leaders.busy
            or not self._leaders.is_complete
            or store.leader_term != self.term
            or store.clock.corrections != self._corrections
            or store.machine.queues.context.transaction_changes.count != self._transaction_changes
        ):
            self._run_soon()

    def _run_lingering(self) -> None:
        if self._requests.lingering:
            self._requests.stop_lingering()
            self._run()

    def _run_soon(self) -> None:
        if not self._is_run_scheduled and self._state is not _ENDED:
            self._is_run_scheduled = True
            self._pass.add(Stage.LEASE, self._run)

    # --- proposing updates -----------------------------------------------------------------------

    def _run(self) -> None:
        """Processes what the partition has applied, and proposes a command if a queue wants one."""
        self._is_run_scheduled = False
        if self._proposal is not None and self._proposal.done():
            self._proposal_ended(self._proposal)  # Its outcomes then travel with the leases.
        if self._state is _ENDED or self._end_if_deposed():
            return
        if self._node.catalog.mirrors and self._end_if_read_only():
            return
        self._leaders.sync()
        if self._has_store_changed:
            self._has_store_changed = False
            changes = self.local.store.machine.queues.context.transaction_changes
            if changes.count != self._transaction_changes:
                self._follow_transactions(changes)
            self._send_leases(self._leaders.busy.values())
        if self._state is _READY and self._requests.pending:
            try:
                self._budget.measure(self._propose)
            except StorageError as error:
                # The engine failed after this update was scheduled, and the node is about to stop.
                logger.warning("group %d: cannot lease records: %s", self.local.group_id, error)
                self.end()

    def _follow_transactions(self, changes: TransactionChanges) -> None:
        """Notifies the queues whose records a transaction has acknowledged or returned."""
        latest = changes.since(self._transaction_changes)
        self._transaction_changes = changes.count
        if latest is None:  # There were more changes than the machine remembers.
            for each in self._leaders.by_number.values():
                each.changed()
            return
        for number, session_id in dict.fromkeys(latest):
            if (leader := self._leaders.by_number.get(number)) is not None:
                leader.transaction_changed(session_id)

    def _propose(self) -> None:
        """Collects the updates of the pending queues, and proposes them as one command."""
        if self.local.store.clock.is_correcting:
            return  # The update would mix two times. A new dispatcher follows.
        if self._requests.lingering:
            self._requests.stop_lingering()
        now = self.local.store.stamp()
        index = self.local.group.last_index + 1
        leaders = []
        updates = []
        # A queue that asks again during this loop waits for the next command.
        for _ in range(len(self._requests.pending)):
            if self._budget.is_exhausted:
                self._budget.defer(self._run)
                break
            number, has_only_acks = self._requests.pop()
            if (leader := self._leaders.busy.get(number)) is None:
                continue
            self._budget.spend_ahead(1 / _UPDATES_PER_TURN)
            leader.sync_from_state()
            update = leader.build_update(now, index=index, has_only_acks=has_only_acks)
            if update is not None:
                leaders.append(leader)
                updates.append(update)
                continue
            leader.update_failed(index)
            if leader.is_idle and number not in self._requests.pending:
                self._leaders.set_idle(number)
            else:
                self._timers.schedule(leader, now, self._request_update)
        if updates:
            self._submit(Deliver(now, tuple(updates)), leaders, index)

    def _submit(self, command: Deliver, leaders: list[QueueLeader], index: int) -> None:
        """Proposes the updates of these queues, which are pending again if Raft refuses."""
        try:
            future = self.local.group.propose(
                codec.encode(command), command, expected_term=self.term
            )
        except RaftRefused as error:
            logger.debug("group %d: no update: %s", self.local.group_id, error)
            for leader in leaders:
                leader.update_failed(index)
                self._requests.repeat(leader.queue.number)
            self._state = _BACKING_OFF
            backoff_s = _HELD_BACKOFF_S if isinstance(error, SettlementsHeld) else _BACKOFF_S
            self._backoff_timer.start(backoff_s, self._end_backoff)
            return
        self._state = _PROPOSING
        self._in_flight = leaders
        self._proposal = future
        self._group_updates.watch(future, self._proposal_ended)

    def _end_backoff(self) -> None:
        self._state = _READY
        self._run_soon()

    def _proposal_ended(self, future: asyncio.Future[object]) -> None:
        """Passes the outcomes of the command in flight to its queues, or ends the dispatcher."""
        if future is not self._proposal:
            return  # `_run` has seen the result first.
        leaders = self._in_flight
        self._in_flight = []
        self._proposal = None
        if self._state is _PROPOSING:
            self._state = _READY
        error = future.exception()
        if error is not None:
            # All requests are idempotent, so their callers repeat them at the new leader.
            assert isinstance(error, ProposalLost | ProposalOutcomeUnknown), repr(error)
            for leader in leaders:
                leader.end(error, _not_leader())
            self.end()
            return
        if not self._leaders.is_complete:
            self._leaders.sync()  # A queue deleted meanwhile has no outcomes, so its calls fail.
        reply = future.result()
        assert isinstance(reply, Delivered), f"{reply!r} to a Deliver"
        planned = []
        for leader, outcomes in zip(leaders, reply.outcomes, strict=True):
            if leader.update_ended(outcomes) is UpdateScope.ALL:
                planned.append(leader)
        if self._state is _ENDED or self._end_if_deposed():
            return
        if planned:
            self._send_leases(planned)
        may_be_read_only = self._node.catalog.mirrors  # Only mirrors make a topic read-only.
        if self._requests.pending or (may_be_read_only and self._node.read_only(self.local.topic)):
            self._run_soon()

    def _send_leases(self, leaders: Iterable[QueueLeader]) -> None:
        """Sends the new leases of these queues, and arranges their next updates."""
        for leader in leaders:
            leader.sync_from_state()
            if leader.scheduler.is_caught_up or leader.planner.awaits_credit:
                if leader.may_have_due_times:
                    self._timers.schedule(leader, self.local.store.stamp(), self._request_update)
            elif not leader.settlements.acks.linger.pending:
                self._requests.repeat(leader.queue.number)

    # --- appends ---------------------------------------------------------------------------------

    def grant_appended(self, append: Append) -> list[int]:
        """Returns the leases to attach to an Append that is about to become the next log entry, and
        sets its `grant_terms`."""
        append.grant_terms = ()
        if not self._leaders.busy:
            return []
        if self._requests.lingering:
            self._propose_lingering()
        index = self.local.group.last_index + 1
        grants = []
        for leader in self._leaders.busy.values():
            grants += leader.grant_appended(append, index=index)
        return grants

    def _propose_lingering(self) -> None:
        """Puts the lingering updates into the log ahead of an Append, which can then use the credit
        that they renew. Those of other partitions follow it, and so cannot use up the work budget
        that its leases need."""
        if self._requests.lingering and self._state is _READY and not self._end_if_deposed():
            self._propose()

    @property
    def admits_all(self) -> bool:
        """Whether the leaders are up to date, and none of them would refuse or delay an Append."""
        leaders = self._leaders
        return (
            not (self._state is _ENDED or leaders.rejecting)
            and self.term == self.local.store.leader_term
            and leaders.catalog_version == self._node.catalog.alterations
            and leaders.is_complete
        )

    def admit(self, append: Append) -> tuple[QueueLeader, Overflow] | bool:
        """Applies the queues' length limits to the next Append. Returns True if it may be proposed,
        False if it must wait, or else the full queue that refuses it."""
        self._leaders.sync()
        if self._leaders.is_adding:
            return False
        if self._leaders.rejecting:
            if self.local.has_unadmitted_appends:
                return False
            self._propose_lingering()  # Proposed later, it would take the Append's index.
        for leader in self._leaders.rejecting.values():
            verdict = leader.admit(append, index=self.local.group.last_index + 1)
            if verdict is False:
                return False
            if verdict is not True:
                return leader, verdict
        return True

    # --- time ------------------------------------------------------------------------------------

    def tick(self, elapsed_ms: int, run_ms: int) -> list[QueueLeader]:
        """Advances the timeouts of the queues, and returns those that are now to be deleted.

        `elapsed_ms` is the time for which the event loop has run since the registry's previous
        tick, and `run_ms` is the total of these times.
        """
        leaders = self._leaders
        for leader in self._resting:
            leader.lifetime.add_rest(run_ms - elapsed_ms - self._ticked_ms)
        self._ticked_ms = run_ms
        self._resting = []
        leaders.follow_settings()
        needs_tick = False
        for leader in list(leaders.busy.values()):
            needs_tick |= leader.pass_time(elapsed_ms)
        leaders.poll_idle(self._end_if_deposed)
        expiring = leaders.that_can_expire()
        abandoned = [one for one in expiring if one.lifetime.abandon_if_due(elapsed_ms)]
        # An update can change a leader without writing an entry, so a tick must follow it.
        if needs_tick or leaders.unpolled or not self.has_nothing_to_do:
            leaders.ticks.request()
        elif expiring:
            self._resting = expiring
            leaders.ticks.request_in(min(one.lifetime.rest() for one in expiring))
        return abandoned

    def time_to_work_ms(self) -> float:
        """Returns for how long no queue needs its leader, unless the partition changes."""
        self._leaders.sync()
        now = self.local.store.stamp()
        return self._leaders.time_to_work_ms(now) if self.has_nothing_to_do else 0

    # --- ending ----------------------------------------------------------------------------------

    def end(self, refusal: RequestRefused | None = None) -> None:
        """Ends all queue leaders, by default because leadership was lost or the node stops."""
        if self._state is _ENDED:
            return
        self._state = _ENDED
        self._leaders.end()
        self.local.store.listeners.remove(self._store_changed)
        self.local.store.granters.remove(self.grant_appended)
        self._requests.end()
        self._backoff_timer.cancel()
        self._timers.cancel_all()
        for leader in self._leaders.by_number.values():
            leader.end(refusal or NotLeader("leadership was lost"), refusal or _not_leader())

    def _end_if_deposed(self) -> bool:
        """Ends the dispatcher and returns True if it may no longer act for the partition.

        If its last command has just been applied, `_proposal_ended` answers the callers first.
        They would otherwise repeat their settlements, and be told that the leases are lost.
        """
        store = self.local.store
        is_deposed = (
            store.leader_term != self.term
            or self.local.group.failure is not None
            or store.clock.corrections != self._corrections  # All its timers are wrong.
        )
        has_outcome = self._proposal is not None and self._proposal.done()
        if is_deposed and not has_outcome:
            self.end()
        return is_deposed

    def _end_if_read_only(self) -> bool:
        """Ends the dispatcher and returns True if the topic is read-only. It waits for the
        command in flight, whose callers must learn its outcome."""
        if self._state is _PROPOSING:
            return False
        refusal = self._node.read_only(self.local.topic)
        if refusal is None:
            return False
        self._node.interruptions.note(self.local.group_id, self.local.store.machine)
        self.end(refusal)
        return True

    def discard(self) -> None:
        """Ends the dispatcher, and breaks the cycles that would keep the partition in memory."""
        self.end()
        self._leaders.clear()
        self._timers.cancel_all()
        self._resting = []


def _not_leader() -> RequestRefused:
    return RequestRefused("NOT_LEADER", "this node does not lead the partition any more")
