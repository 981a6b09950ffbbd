"""Serves the queue subscriptions of the partitions that this node leads.

It streams leases to the nodes that serve the consumers, and answers their settlements.

    LeaderLink ──attach──► Dispatcher (of a partition) ──► QueueLeader ──► Deliver command
         ▲                                                      │
         └──────────────── AttachedConsumer: committed leases ◄─┘
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from weakref import WeakValueDictionary

from cluster.api import Group, NotLeader, RandomSource
from cluster.interfaces import CorruptEntry, StorageError
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import SLOW_RETRY_S, every
from node.base.rpc.errors import RequestRefused
from node.base.rpc.peer_channel import PeerCall
from node.base.work.budget import WorkBudget
from node.base.work.pace import paced
from node.delivery.liveness.timeouts import ConsumerTimeouts
from node.delivery.queue.leader.dispatcher import Dispatcher
from node.delivery.queue.leader.group_updates import GroupUpdates
from node.delivery.queue.leader.interruptions import Interruptions
from node.delivery.queue.leader.leader_link import FindQueue, LeaderLink
from node.delivery.queue.leader.queue_leader import DispatcherContext, QueueLeader
from node.delivery.queue.leader.rate_limits import RateLimits
from node.delivery.queue.scheduling.batch_reader import BatchCache, BatchReader
from node.delivery.queue.settings_in_force import SettingsOf
from node.log.partition_growth.order import GrowthOrder
from node.log.produce.overflow import Overflow
from node.log.queue_opening import due_opening
from node.partition.commands import Append
from node.partition.queues.queue import Queue
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter
from node.store.metadata.read_only import read_only_refusal, require_writable, stored_id
from node.store.replica.local import LocalReplica

logger = logging.getLogger(__name__)

_TICK_S = 0.25


class _NotOpenYet(RequestRefused, LeaderNotReady):
    """The partition has yet to open the queue. The router retries, and so does the caller."""


class DispatcherRegistry:
    """Owns a dispatcher for each partition that this node leads, and drives their timers. It calls
    `on_dead_letters` when a queue has dead letters to move."""

    def __init__(
        self,
        *,
        router: PartitionRouter,
        settings_of: SettingsOf,
        random: RandomSource,
        tasks: TaskGroup,
        on_dead_letters: Callable[[QueueLeader], None],
    ) -> None:
        self._router = router
        self._tasks = tasks
        self.growth_order = GrowthOrder(router, tasks)
        self.budget = WorkBudget()
        self.timeouts = ConsumerTimeouts()
        self._context = DispatcherContext(
            settings_of,
            router.catalog,
            random,
            self.growth_order,
            on_dead_letters,
            self._start_repair,
            KeyedTasks(tasks, "fetch"),
            router.attention.tick_due,
            partial(read_only_refusal, router.catalog),
            Interruptions(router),
            self.timeouts,
            router.load,
            RateLimits(router, settings_of),
            KeyedTasks(tasks, "ask for tokens"),
        )
        self._batches = BatchCache()
        self._dispatchers: dict[int, Dispatcher] = {}  # by group
        self._group_updates: WeakValueDictionary[Group, GroupUpdates] = WeakValueDictionary()
        self._repairs = KeyedTasks(tasks, "repair")  # by group and entry, or 0 for derived rows
        router.instances.rests.append(self._time_to_work_ms)
        router.watch_catalog(self._tick_changed_instances)
        router.watch_read_only(self._wake_read_only)

    def dispatcher(self, group_id: int) -> Dispatcher:
        """Returns a partition's dispatcher. Raises NotLeader unless this node leads it, and
        RequestRefused READ_ONLY."""
        local = self._router.led_here(group_id)
        if local is None:
            raise NotLeader(f"node {self._router.node_id} does not lead group {group_id}")
        require_writable(self._router.catalog, local.topic)
        return self._dispatcher(local)

    def queue_leader(self, group_id: int, subscription_id: str) -> QueueLeader:
        """Returns the leader of a queue.

        Raises NotLeader, or RequestRefused with SUBSCRIPTION_NOT_FOUND. A subscription that was
        just created through another node causes NO_LEADER instead, which callers retry.
        """
        dispatcher = self.dispatcher(group_id)
        is_known = self._context.settings_of(subscription_id) is not None
        if not is_known and not self._router.catalog.is_deleted(subscription_id):
            text = f"node {self._router.node_id} has not heard of the subscription yet"
            raise RequestRefused("NO_LEADER", text)
        if dispatcher.local.store.machine.queues.get(subscription_id) is None:
            self._refuse_if_opening(dispatcher.local, subscription_id)
        return dispatcher.queue(subscription_id)

    def resting_leader(self, local: LocalReplica, subscription_id: str) -> QueueLeader | None:
        """See `Dispatcher.resting_leader`. It does not delay the unloading of an instance."""
        dispatcher = self._dispatchers.get(local.group_id)
        if dispatcher is None or dispatcher.local is not local:
            return None
        return dispatcher.resting_leader(subscription_id)

    def admit(self, local: LocalReplica, append: Append) -> tuple[QueueLeader, Overflow] | bool:
        """Asks the queues of a partition that this node leads. See `Dispatcher.admit`."""
        if not local.store.machine.applied_index and local.opening is not None:
            return False
        if local.topic in self._router.catalog.closed_topics:
            return False  # Entries for several topics do not pass the WriteGate of each.
        dispatcher = self._dispatchers.get(local.group.group_id)
        if dispatcher is not None and dispatcher.local is local and dispatcher.admits_all:
            return True
        return not self._has_served_queues(local) or self._dispatcher(local).admit(append)

    def has_room(self, local: LocalReplica, append: Append) -> bool:
        """Returns whether the queues admit the append now. Otherwise it has had no effect."""
        return self.admit(local, append) is True

    def _has_served_queues(self, local: LocalReplica) -> bool:
        return len(local.store.machine.queues) > 0 and self._context.read_only(local.topic) is None

    def _wake_read_only(self) -> None:
        for dispatcher in self._dispatchers.values():
            if self._context.read_only(dispatcher.local.topic) is not None:
                dispatcher.wake()

    def _refuse_if_opening(self, local: LocalReplica, subscription_id: str) -> None:
        """Raises RequestRefused NO_LEADER if a queue that the partition lacks is yet to open."""
        catalog = self._router.catalog
        due = due_opening(catalog, local)
        if due and due.subscription_id == subscription_id:
            raise _NotOpenYet("NO_LEADER", "the queue was just created, and is not ready yet")
        topic = catalog.topic(local.topic)
        row = catalog.subscription_by_id(subscription_id)
        if topic and row and topic.was_added_after(local.partition, row):
            raise RequestRefused("NO_LEADER", "the partition was just added, and is not ready yet")

    def _dispatcher(self, local: LocalReplica) -> Dispatcher:
        """Returns the partition's dispatcher, and replaces one that has ended or is of another
        term."""
        dispatcher = self._dispatchers.get(local.group_id)
        is_current = (
            dispatcher and dispatcher.local is local and dispatcher.term == local.store.leader_term
        )
        if dispatcher is None or dispatcher.has_ended or not is_current:
            if dispatcher is not None:
                dispatcher.discard()
            topic = self._router.catalog.topic(local.topic)
            topic_id = topic.topic_id if topic else ""  # A deleted topic loses its replicas soon.
            reader = BatchReader(local.store, self.budget, self._batches)
            raft = local.raft
            updates = self._group_updates.setdefault(raft, GroupUpdates(raft, self.budget))
            dispatcher = Dispatcher(local, topic_id, reader, self._context, updates)
            self._dispatchers[local.group_id] = dispatcher
        return dispatcher

    def _tick_changed_instances(self) -> None:
        changed = filter(self._dispatchers.__contains__, self._router.catalog.changed_shared)
        self._router.attention.tick_due.update(dict.fromkeys(changed))

    def _time_to_work_ms(self, local: LocalReplica) -> float:
        """Returns for how long the queues of a shared partition allow it to be parked."""
        if not len(local.store.machine.queues) or self._is_empty_session(local):
            return inf
        return self._dispatcher(local).time_to_work_ms()

    def _is_empty_session(self, local: LocalReplica) -> bool:
        """Returns whether the partition holds only an MQTT session without a backlog. That reads
        without leases, and so needs no dispatcher."""
        machine = local.store.machine
        if not machine.mqtt.is_used or local.group_id in self._dispatchers:
            return False
        queue = machine.queues.get(machine.mqtt.state.subscription_id)
        if queue is None or len(machine.queues) > 1:
            return False
        return not queue.sessions and queue.done_below >= machine.next_offset

    def empty_cache(self) -> None:
        self._batches.clear()

    def close(self) -> None:
        while self._dispatchers:
            _, dispatcher = self._dispatchers.popitem()
            dispatcher.end()

    def link(self) -> LeaderLink:
        """Returns a new link for the node that serves a consumer."""
        return LeaderLink(self.queue_leader, self._router.repair, self._tasks)

    async def serve(self, _requests: object, call: PeerCall) -> None:
        """Serves a link that another node has opened."""
        link = self.link()
        async with TaskGroup("consumer-link") as tasks:
            writer = tasks.start(link.dispatch(call.send), name="writer")
            try:
                await call.dispatch(link.send)
            finally:
                link.cancel()
                writer.cancel()

    async def run(self, on_abandoned: Callable[[LocalReplica, QueueLeader], None]) -> None:
        """Drives the timeouts of all queues led here. This creates dispatchers for queues without
        consumers too, because their sessions must end and their dead letters must move.

        A tick visits only the partitions that have asked for one, or have changed.
        It calls `on_abandoned` on every tick for a declared queue that is to be deleted.
        """
        router = self._router
        catalog = router.catalog
        tick_due = router.attention.tick_due
        edits = 0
        async for elapsed_ms in every(_TICK_S):
            self.timeouts.advance(elapsed_ms)
            self._discard_ended(tick_due)
            # Any edit of the catalog may affect the settings of any queue.
            due = router.led_among(tick_due) if edits == catalog.edits else router.consumed()
            tick_due.clear()
            edits = catalog.edits
            # Variables of this loop would keep the last partition in memory after its deletion.
            await self._tick(due, elapsed_ms, on_abandoned)

    def _discard_ended(self, group_ids: Iterable[int]) -> None:
        for group_id in group_ids:
            dispatcher = self._dispatchers.get(group_id)
            if dispatcher is not None and dispatcher.has_ended:
                self._dispatchers.pop(group_id).discard()

    async def _tick(
        self,
        due: Iterable[LocalReplica],
        elapsed_ms: int,
        on_abandoned: Callable[[LocalReplica, QueueLeader], None],
    ) -> None:
        async for local in paced(due):
            is_served = self._has_served_queues(local) and local.group.is_leader
            if is_served and not self._is_empty_session(local):
                for leader in self._dispatcher(local).tick(elapsed_ms, self.timeouts.now_ms):
                    on_abandoned(local, leader)

    def _start_repair(self, local: LocalReplica, error: StorageError) -> None:
        """Runs one repair at a time for each fault, although every update reports it again."""
        entry_index = error.index if isinstance(error, CorruptEntry) else 0
        self._repairs.start((local.group_id, entry_index), self._repair, local, error)

    async def _repair(self, local: LocalReplica, error: StorageError) -> None:
        logger.warning("group %d: %s", local.group_id, error)
        if not await self._router.repair(local, error):  # No reachable replica has an intact copy.
            if (dispatcher := self._dispatchers.get(local.group_id)) is not None:
                dispatcher.report_damage()
            await asyncio.sleep(SLOW_RETRY_S)
        if (dispatcher := self._dispatchers.get(local.group_id)) is not None:
            dispatcher.wake()


def view_queue(
    catalog: TopicCatalog, find: FindQueue, local: LocalReplica, subscription_id: str
) -> tuple[Queue, QueueLeader | None]:
    """Returns the queue, and its leader unless the topic is read-only. Raises what `find` does."""
    if read_only_refusal(catalog, local.topic) is None:
        leader = find(local.group_id, subscription_id)
        return leader.queue, leader
    machine = local.store.machine
    if (queue := machine.queues.get(stored_id(catalog, local, subscription_id))) is None:
        # Its opening has not been copied yet, so it is shown as empty.
        queue = Queue(0, subscription_id, machine.stable_offset, machine.queues.context)
    return queue, None
