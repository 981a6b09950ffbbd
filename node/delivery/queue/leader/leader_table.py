"""Keeps a QueueLeader for each queue of a partition, on behalf of its dispatcher.

A queue is *busy* from the moment at which it asks for an update until an update finds it unused,
and *idle* otherwise. The dispatcher follows busy queues after every applied entry. Idle ones are
only polled here, a few at each of the registry's periodic ticks, so that thousands of them do not
slow down appends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from math import inf

from node.base.background.weak import ignore, weakly
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.leader.queue_leader import DispatcherContext, QueueLeader
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.partition.commands import Stamp
from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.local import LocalReplica

TIMER_S_MAX = 60.0
_IDLE_POLLS_PER_TICK = 32
_UNPACED_QUEUES = 100  # Further leaders are created within the work budget.


@dataclass(eq=False)
class LeaderTable:
    """Holds the leaders of one partition. All tables are by queue number.

    `request_update` and `defer_update` take such a number. `resume` is called when `sync` has run
    out of work budget and can continue.
    """

    local: LocalReplica
    topic_id: str
    reader: BatchReader
    node: DispatcherContext
    request_update: Callable[..., None]
    defer_update: Callable[[int, asyncio.Future[bytes]], None]
    resume: Callable[[], None]

    def __post_init__(self) -> None:
        self.by_number: dict[int, QueueLeader] = {}
        self.with_rules: dict[int, QueueLeader] = {}  # those that have QueueRules
        self.rejecting: dict[int, QueueLeader] = {}  # those whose rules can refuse an append
        self.busy: dict[int, QueueLeader] = {}
        self.idle: dict[int, int] = {}  # the other queues, with the end offset at their last update
        self.unpolled = 0  # how many idle queues are still to be polled
        self.is_adding = False  # Some queues still wait for their leaders.
        self._has_ended = False
        self.ticks = TickRequests(self.node.tick_due, self.local.group_id)
        self._settings: dict[int, QueueSettings] = {}  # as of `catalog_version`
        self.catalog_version = self.node.catalog.alterations
        self._synced_changes = -1  # the state machine's count of added and removed queues
        self._complete_changes = -1  # that count when no leader was missing
        self._polled_state = (0, 0)  # the applied index and the alarms when the polls began

    @property
    def is_complete(self) -> bool:
        """Whether each queue of the state machine has its leader, and no other has."""
        return self.local.store.machine.queues.changes == self._complete_changes

    def sync(self) -> None:
        """Keeps a leader for each queue that both the state machine and the catalog have."""
        if self._has_ended and not self.by_number:
            return
        if self.catalog_version != self.node.catalog.alterations:
            self.follow_settings()
        queues = self.local.store.machine.queues
        if queues.changes == self._complete_changes:
            return
        budget = self.reader.budget
        # No queue was added or removed since `_add_missing` ran out of budget, and it still would.
        if queues.changes == self._synced_changes and self.is_adding and budget.is_exhausted:
            budget.defer(self.resume)
            return
        self._synced_changes = queues.changes
        for number in [n for n in self.by_number if queues.numbered(n) is None]:
            gone = RequestRefused("SUBSCRIPTION_NOT_FOUND", "the subscription was deleted")
            self.by_number.pop(number).end(gone, gone)
            for table in (self.with_rules, self.rejecting, self._settings, self.busy, self.idle):
                table.pop(number, None)
        budget.measure(self._add_missing)

    def _add_missing(self) -> None:
        """Creates leaders for the queues that have none, until the work budget runs out."""
        queues = self.local.store.machine.queues
        budget = self.reader.budget
        self.is_adding = False
        for queue in queues:
            if queue.number in self.by_number:
                continue
            if len(self.by_number) >= _UNPACED_QUEUES and budget.is_exhausted:
                self.is_adding = True
                budget.defer(self.resume)
                return
            self.add(queue)
        if len(queues) == len(self.by_number):
            self._complete_changes = queues.changes

    def add(self, queue: Queue) -> None:
        """Creates the queue's leader, and requests its first update."""
        if (settings := self.node.settings_of(queue.subscription_id)) is None:
            return  # It was deleted, and node/log/maintenance.py will drop it.
        last_known = settings

        def current_settings() -> QueueSettings:
            """Falls back on the last settings once the subscription is deleted."""
            nonlocal last_known
            last_known = self.node.settings_of(queue.subscription_id) or last_known
            return last_known

        leader = self.by_number[queue.number] = QueueLeader(
            queue,
            self.local,
            self.reader,
            self.node,
            topic_id=self.topic_id,
            settings=current_settings,
            # Consumers keep `wake`, and may have to wait for the garbage collector.
            wake=partial(weakly(self.request_update), queue.number),
            wake_later=partial(self.request_update, queue.number, later=True),
            defer=partial(self.defer_update, queue.number),
        )
        self._configure(queue.number, settings)
        interrupted_below = self.node.interruptions.sessions_below(self.local.group_id, queue)
        if interrupted_below:
            leader.close_interrupted(interrupted_below)

    def follow_settings(self) -> None:
        """Gives an update to each queue whose settings have changed, even if it is idle."""
        version = self.node.catalog.alterations
        if self.catalog_version != version:
            self.catalog_version = version
            for number, leader in self.by_number.items():
                settings = leader.settings()
                previous = self._settings[number]
                if settings is not previous and settings != previous:
                    self._configure(number, settings)

    def _configure(self, number: int, settings: QueueSettings) -> None:
        self._settings[number] = settings
        self.by_number[number].gate.follow(settings)
        if settings.former_name:
            self.by_number[number].dismiss_all()
        if settings.rules is None:
            self.with_rules.pop(number, None)
        else:
            self.with_rules[number] = self.by_number[number]
        if settings.rules is not None and settings.rules.rejects_overflow:
            self.rejecting[number] = self.by_number[number]
        else:
            self.rejecting.pop(number, None)
        self.request_update(number)

    def set_busy(self, number: int) -> None:
        if (leader := self.by_number.get(number)) is not None:
            self.idle.pop(number, None)
            self.busy[number] = leader
            self.ticks.request()

    def set_idle(self, number: int) -> None:
        del self.busy[number]
        self.idle[number] = self.local.store.machine.stable_offset
        self.unpolled = len(self.idle)
        self.ticks.request()

    def is_behind(self, leader: QueueLeader) -> bool:
        """Returns whether an idle queue has yet to see the latest records."""
        end = self.local.store.machine.stable_offset
        return self.idle.get(leader.queue.number, end) != end

    def that_can_expire(self) -> list[QueueLeader]:
        """Returns the queues whose lifetime depends on the passing of time."""
        return [leader for leader in self.with_rules.values() if leader.lifetime.needs_ticks]

    def time_to_work_ms(self, now: Stamp) -> float:
        """Returns for how long no queue will request an update, unless the partition changes."""
        leaders = self.by_number.values()
        if self.is_adding or any(map(self.is_behind, leaders)):
            return 0
        if not all(one.is_unused for one in self.busy.values()):
            return 0
        if any(one.queue.dead_letters or one.dead_letters.can_resume for one in leaders):
            return 0
        times = [one.lifetime.time_to_work_ms() for one in self.with_rules.values()]
        due = (one.next_due_ms(now) for one in leaders)
        times += (due_ms for due_ms in due if due_ms is not None)
        return max(0, min(times, default=inf))

    def poll_idle(self, end_if_deposed: Callable[[], bool]) -> None:
        """Checks every idle queue once after each change of the partition, and when it is due."""
        machine = self.local.store.machine
        state = machine.applied_index, self.ticks.alarms
        if state != self._polled_state:
            self._polled_state = state
            self.unpolled = len(self.idle)
        count = min(self.unpolled, _IDLE_POLLS_PER_TICK)
        self.unpolled -= count
        if not count or end_if_deposed():
            return
        now = self.local.store.stamp()
        for number, seen_offset in list(islice(self.idle.items(), count)):
            del self.idle[number]
            self.idle[number] = seen_offset  # moves it behind the others
            due_ms = self.by_number[number].next_due_ms(now)
            if seen_offset != machine.stable_offset or (due_ms is not None and due_ms <= 0):
                self.request_update(number)
            elif due_ms is not None:
                self.ticks.request_in(min(due_ms, TIMER_S_MAX * 1000))

    def end(self) -> None:
        self._has_ended = True
        self.ticks.end()

    def clear(self) -> None:
        """Drops the leaders and the callbacks, which refer to the dispatcher."""
        for table in (self.by_number, self.with_rules, self.busy, self._settings, self.idle):
            table.clear()
        self.rejecting.clear()
        self.is_adding = False
        self.request_update = self.defer_update = self.resume = ignore


class TickRequests:
    """Asks the registry to visit a partition at its next tick, or at the first tick after a delay.

    Only the earliest time is kept. When it has come, `alarms` grows, and the owner has to request
    the later ones again.
    """

    def __init__(self, tick_due: dict[int, None], group_id: int) -> None:
        self.alarms = 0
        self._tick_due = tick_due
        self._group_id = group_id
        self._timer: asyncio.Handle | None = None
        self._timer_at = inf

    def request(self) -> None:
        self._tick_due[self._group_id] = None

    def request_in(self, delay_ms: float) -> None:
        loop = asyncio.get_running_loop()
        # The timer is a little early, so that it precedes a tick at the very time.
        at = loop.time() + (delay_ms - 1) / 1000
        if delay_ms <= 1:
            self._ring()
        elif at < self._timer_at:
            self._cancel()
            self._timer = loop.call_at(at, self._ring)
            self._timer_at = at

    def end(self) -> None:
        """Requests a last tick, at which the registry removes or replaces the dispatcher."""
        self._cancel()
        self._timer_at = -inf
        self.request()

    def _ring(self) -> None:
        self._cancel()
        self.alarms += 1
        self.request()

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._timer_at = inf
