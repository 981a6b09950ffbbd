"""The leader of a partition, for its queue subscriptions: one command a turn for all that consumers
said and are given (house §4a).

One turn is under way at a time. So what is decided next rests on what holds, and the commands grow
with the load: what is said meanwhile shares the next one. Settlements that nobody waits for go with
the next Append if one comes soon, and cost no round of their own.

A turn looks only at queues that are in use: there may be a thousand others. These have something to
do now and then, such as records whose time is over, and take turns of their own.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice

from cluster.api import NotLeader, ProposalLost, ProposalOutcomeUnknown, RaftRefused, RandomSource
from cluster.interfaces import StorageError
from node.consume.queue.leader.queue_leader import QueueLeader
from node.metadata.subscription_settings import QueueSettings
from node.partition.commands import Append, Deliver, Delivered
from node.replica import codec
from node.replica.local import LocalReplica
from node.rpc.errors import RequestRefused

logger = logging.getLogger(__name__)

_RETRY_S = 0.02
_TIMER_S_MAX = 60.0
_COMPANY_S = 0.005  # so long settlements wait for an Append
_IDLE_AT_ONCE = 32  # queues that nobody uses, each time that time passes

SettingsOf = Callable[[str], QueueSettings | None]  # by subscription id, None = deleted


class Dispatcher:
    """Of a partition that this node leads, in one term. `settings_of` a subscription, from the
    catalog. `gave_up(queue leader)`: there are dead letters to be moved. `damaged`: what is stored
    here has to be repaired."""

    def __init__(
        self,
        local: LocalReplica,
        *,
        topic_id: str,
        settings_of: SettingsOf,
        random: RandomSource,
        gave_up: Callable[[Dispatcher, QueueLeader], None],
        damaged: Callable[[LocalReplica, StorageError], None],
    ) -> None:
        self.local = local
        self.term = local.store.leader_term
        self.has_ended = False
        self._topic_id = topic_id
        self._settings_of = settings_of
        self._random = random
        self._gave_up = gave_up
        self._damaged = damaged
        self._queues: dict[int, QueueLeader] = {}  # by number
        self._followed = -1  # as many changes of them
        self._busy: dict[int, QueueLeader] = {}
        self._idle: dict[int, int] = {}  # the others: where the partition ended at the last look
        self._under_way: list[QueueLeader] | None = None
        self._is_woken = self._is_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._company: asyncio.TimerHandle | None = None  # settlements wait for it
        self._retry: asyncio.TimerHandle | None = None  # no turn until it rings
        self._loop = asyncio.get_running_loop()
        local.store.listeners.append(self._look_soon)
        local.store.granters.append(self.grant_appended)
        self.wake()

    def queue(self, subscription_id: str) -> QueueLeader:
        """Raises NotLeader, RequestRefused SUBSCRIPTION_NOT_FOUND."""
        if self._has_lost():
            raise NotLeader("this replica does not lead any more")
        self._follow_queues()
        queue = self.local.store.machine.queues.get(subscription_id)
        if queue is None or queue.number not in self._queues:
            text = (
                f"partition {self.local.partition} does not know the queue subscription"
                f" {subscription_id}: it was deleted, or has to be created again as it was"
            )
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return self._queues[queue.number]

    def wake(self) -> None:
        """There may be something to do. It is done when what was applied can be read."""
        self._is_due = True
        self._look_soon()

    def wake_later(self) -> None:
        """There is something to do that can wait for company."""
        if self._company is None and not self.has_ended:
            self._company = self._loop.call_later(_COMPANY_S, self.wake)

    def _look_soon(self) -> None:
        if not self._is_woken and not self.has_ended:
            self._is_woken = True
            self._loop.call_soon(self._take_turn)

    def grant_appended(self, append: Append) -> Iterable[int]:
        """Leases for records that are about to be proposed, as the next entry of the log."""
        if self._company is not None and self._under_way is None and not self._has_lost():
            self._propose()
        index = self.local.group.last_index + 1
        for leader in self._busy.values():
            yield from leader.grant_appended(append, index=index)

    def pass_time(self, elapsed_ms: int) -> None:
        """So long the loop ran."""
        for leader in list(self._busy.values()):
            leader.pass_time(elapsed_ms)
        if not self._idle or self._has_lost():
            return
        now, next_offset = self.local.store.stamp(), self.local.store.machine.next_offset
        for number, looked_to in list(islice(self._idle.items(), _IDLE_AT_ONCE)):
            del self._idle[number]
            self._idle[number] = looked_to  # behind the others
            due_ms = self._queues[number].next_due_ms(now)
            if looked_to != next_offset or (due_ms is not None and due_ms <= 0):
                self._use(number)

    def tell_damage(self) -> None:
        """What could not be repaired keeps records from consumers."""
        for leader in self._busy.values():
            leader.tell_damage()

    def end(self) -> None:
        """This node leads no more, or goes away."""
        if self.has_ended:
            return
        self.has_ended = True
        self.local.store.listeners.remove(self._look_soon)
        self.local.store.granters.remove(self.grant_appended)
        for timer in (self._timer, self._company, self._retry):
            if timer is not None:
                timer.cancel()
        for leader in self._queues.values():
            leader.end(NotLeader("leadership was lost"), _not_leader())

    def _use(self, number: int, *, later: bool = False) -> None:
        """This queue has something to do, which may wait for company."""
        if (leader := self._queues.get(number)) is not None:
            self._idle.pop(number, None)
            self._busy[number] = leader
        if later:
            self.wake_later()
        else:
            self.wake()

    def _has_lost(self) -> bool:
        """Whether somebody else leads, or this node in another term."""
        is_lost = self.local.store.leader_term != self.term or self.local.group.failure is not None
        if is_lost:
            self.end()
        return is_lost

    def _follow_queues(self) -> None:
        """A leader for each queue that the machine knows and the catalog has."""
        queues = self.local.store.machine.queues
        if queues.changes == self._followed and len(queues) == len(self._queues):
            return
        self._followed = queues.changes
        for number in [n for n in self._queues if queues.numbered(n) is None]:
            gone = RequestRefused("SUBSCRIPTION_NOT_FOUND", "the subscription was deleted")
            self._queues.pop(number).end(gone, gone)
            self._busy.pop(number, None)
            self._idle.pop(number, None)
        for queue in queues:
            if queue.number not in self._queues:
                self._add(queue.number, queue.subscription_id)

    def _add(self, number: int, subscription_id: str) -> None:
        settings = self._settings_of(subscription_id)
        queue = self.local.store.machine.queues.numbered(number)
        if settings is None or queue is None:
            return  # deleted: node/replica/maintenance.py drops it
        known = settings

        def present() -> QueueSettings:
            nonlocal known
            known = self._settings_of(subscription_id) or known
            return known

        def gave_up() -> None:
            if (leader := self._queues.get(number)) is not None:
                self._gave_up(self, leader)

        self._queues[number] = QueueLeader(
            queue,
            self.local.store,
            topic_id=self._topic_id,
            settings=present,
            random=self._random,
            wake=partial(self._use, number),
            wake_later=partial(self._use, number, later=True),
            gave_up=gave_up,
            damaged=lambda error: self._damaged(self.local, error),
        )
        self._busy[number] = self._queues[number]
        if queue.dead_letters:
            gave_up()

    # --- turns -----------------------------------------------------------------------------------

    def _take_turn(self) -> None:
        self._is_woken = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.has_ended or self._has_lost():
            return
        self._follow_queues()
        for leader in self._busy.values():
            leader.look()
        is_caught_up = all(leader.is_caught_up for leader in self._busy.values())
        if self._under_way is None and (self._is_due or not is_caught_up):
            self._propose()
        self._set_timer()

    def _tried_again(self) -> None:
        self._retry = None
        self.wake()

    def _propose(self) -> None:
        if self._retry is not None:
            return  # consumers answer at once to what they are told of a turn, refused or not
        self._is_due = False
        if self._company is not None:
            self._company.cancel()
            self._company = None
        now, index = self.local.store.stamp(), self.local.group.last_index + 1
        leaders, turns = [], []
        for number, leader in list(self._busy.items()):
            if (turn := leader.next_turn(now, index=index)) is not None:
                leaders.append(leader)
                turns.append(turn)
                continue
            leader.turn_failed(index)
            if leader.is_idle:
                del self._busy[number]
                self._idle[number] = self.local.store.machine.next_offset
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
            self._retry = self._loop.call_later(_RETRY_S, self._tried_again)
            return
        self._under_way = leaders
        future.add_done_callback(self._turn_ended)

    def _turn_ended(self, future: asyncio.Future[object]) -> None:
        leaders, self._under_way = self._under_way, None
        assert leaders is not None
        error = future.exception()
        if error is None:
            self._follow_queues()  # one that was deleted before has no outcomes, and says so
            reply = future.result()
            assert isinstance(reply, Delivered), f"{reply!r} to a Deliver"
            for leader, outcomes in zip(leaders, reply.outcomes, strict=True):
                leader.turn_ended(outcomes)
            self._look_soon()
            return
        # Whoever leads now answers what was asked: all of it may be repeated.
        assert isinstance(error, ProposalLost | ProposalOutcomeUnknown), f"{error!r} of a proposal"
        for leader in leaders:
            leader.end(error, _not_leader())
        self.end()

    def _set_timer(self) -> None:
        if self._under_way is not None:
            return  # its end wakes
        now = self.local.store.stamp()
        looks = (leader.next_due_ms(now) for leader in self._busy.values())
        times = [due_ms for due_ms in looks if due_ms is not None]
        if times:
            after_s = min(max(min(times), 1) / 1000, _TIMER_S_MAX)
            self._timer = self._loop.call_later(after_s, self.wake)


def _not_leader() -> RequestRefused:
    return RequestRefused("NOT_LEADER", "this node does not lead the partition any more")
