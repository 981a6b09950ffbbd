"""Loads the instances that the services use, and unloads them when they are idle.

A loaded instance has a LocalReplica and a timer. When the timer finds it unused, it asks the
services how long they have no work for it. If that is long enough, it is unloaded, and a leader
*parks* it with the time at which it is due again. Otherwise it is *busy*, and is checked at growing
intervals.

An instance counts as unused after IDLE_S if the memory budget has room for it, and otherwise
almost at once. Services poll what is loaded, and a new leader loads what is not parked, so an idle
one does not stay even if there is room.

To its holders, an unloaded instance is like a replica that has left this node. They look it up
again, which loads it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf

from cluster.api import OF_ONE_GROUP, Changes, Cluster, NotLeader, RaftRefused, Transferring
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.shared.model import FIRST_INSTANCE_ID, topic_of_instance
from node.store.metadata.topics.model import Topic
from node.store.replica.instance_group import InstanceGroup, propose_commands
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.shared_entries import InstanceCommand
from node.store.replica.shared_store import ParkedChange, SharedStore
from node.v1.shared_pb2 import AtomicEntry, InstanceImage

logger = logging.getLogger(__name__)

IDLE_S = 30.0
BRIEF_IDLE_S = 0.5  # for an instance that no client has asked for, or that exceeds the budget
WAKE_EARLY_MS = 3_000  # A newly loaded queue waits this long for clients before it may expire.
_BUSY_PAUSE_S_MAX = 60.0
_TIMER_SLACK_S = 0.001  # A timer may fire this early.


@dataclass(slots=True)
class _Loaded:
    """A loaded instance, with the timer of its next idle check."""

    local: LocalReplica
    group: InstanceGroup
    timer: asyncio.Handle
    is_brief: bool  # Only maintenance has asked for it, and no client.
    busy_pause_s: float = 0.0  # the time between checks while it is busy, or else 0
    reserved_bytes: int = 0  # in the memory budget; only with a reservation it stays for IDLE_S

    def reserve(self) -> None:
        """Reserves the instance's current size in the memory budget, if it fits."""
        self.release()
        self.reserved_bytes = self.group.shared.budget.reserve(self.group.store.memory_bytes())

    def release(self) -> None:
        self.group.shared.budget.release(self.reserved_bytes)
        self.reserved_bytes = 0


class Instances:
    """Loads and unloads the instances of this node's shared groups.

    Services register these hooks:

    - Each of `rests` returns the milliseconds until a service next has work in an instance that
      is led here, provided that nothing changes. It is 0 while the instance has to stay loaded.
    - `passive_rests` take their place while the topic is read-only or being restored.
    - `led_watchers` receive the id of an instance whose leadership here may have begun or ended,
      or that was imported.
    - `parked_watchers` receive the changes of the parked instances that are led here.
    - `on_parked` receives the group, the topic's number and the due time of each unloaded leader.
    - `open` proposes the openings of new and old instances; see node/store/shared/openings.py.
    """

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, replicas: LocalReplicas) -> None:
        self.rests: list[Callable[[LocalReplica], float]] = []
        self.passive_rests: list[Callable[[LocalReplica], float]] = []
        self.led_watchers: list[Callable[[int], None]] = []
        self.parked_watchers: list[Callable[[ParkedChange], None]] = []
        self.on_parked: Callable[[int, int, int], None] = lambda _group, _number, _due_at_ms: None
        self.open: Callable[[LocalReplica, Iterable[Topic]], None] = lambda _host, _topics: None
        self._cluster = cluster
        self._catalog = catalog
        self._replicas = replicas
        self._loaded: dict[int, _Loaded] = {}
        cluster.on_change(self._catalog_changed)
        cluster.watch_leaders(self._leader_changed)

    def host(self, group_id: int) -> LocalReplica | None:
        """Returns this node's replica of the shared group that holds an instance."""
        host_id = self._catalog.host_of(group_id)
        return None if host_id == group_id else self._replicas.get(host_id)

    def get(self, group_id: int, *, is_brief: bool = False) -> LocalReplica | None:
        """Returns an instance, loading it if needed, or None if this node cannot serve it.
        Maintenance passes `is_brief`, so that its visit does not keep the instance for IDLE_S."""
        if group_id < FIRST_INSTANCE_ID:
            return None
        if (loaded := self._loaded.get(group_id)) is not None:
            if loaded.group.host.failure is None:
                loaded.is_brief &= is_brief
                loaded.group.touch()
                return loaded.local
            loaded.group.end()
        try:
            return self._load(group_id, is_brief)
        except RaftRefused:
            return None  # Its opening cannot be proposed now.
        except OF_ONE_GROUP as error:
            logger.critical("instance %d cannot be loaded: %r", group_id, error, exc_info=error)
            return None

    def _load(self, group_id: int, is_brief: bool) -> LocalReplica | None:
        number = topic_of_instance(group_id)
        host = self.host(group_id)
        topic = self._topic_of(group_id)
        if host is None or host.group.failure is not None or topic is None:
            return None
        shared = host.store
        assert isinstance(shared, SharedStore)
        if not shared.leadership.may_serve(number):
            return None
        self.open(host, [topic])
        group = InstanceGroup(host.raft, shared, number, self._ended)
        group.gate = partial(self._replicas.gate, number, shared)
        local = LocalReplica(group, group.store, host.log, number, 0)
        timer = self._check_later(min(BRIEF_IDLE_S, IDLE_S), group_id)
        self._loaded[group_id] = _Loaded(local, group, timer, is_brief)
        self._replicas.instances[group_id] = local
        if shared.leader_term:
            self.notify(group_id)
        return local

    def propose(
        self,
        host: LocalReplica,
        commands: Sequence[InstanceCommand],
        images: Sequence[InstanceImage],
        *,
        expected_term: int,
        atomic: AtomicEntry | None = None,
    ) -> asyncio.Future[object]:
        """Proposes commands for several instances of `host` as one entry. Raises NotLeader or
        Transferring if the term or a topic has changed. `images` hold the initial state of new
        instances, so with them all instances must still be new. With `atomic`, the commands apply
        all or none."""
        shared = host.store
        assert isinstance(shared, SharedStore)
        if shared.leader_term != expected_term:
            raise NotLeader("leadership was lost meanwhile")
        for command in commands:
            number = command.number
            leadership = shared.leadership
            may_change = leadership.is_new(number) if images else leadership.may_serve(number)
            if not may_change or self._topic_of(shared.id_of(number)) is None:
                raise Transferring("a topic has changed meanwhile")
            self._replicas.gate(number, shared, command.header)
        return propose_commands(host.raft, shared, commands, images=images, atomic=atomic)

    def _topic_of(self, group_id: int) -> Topic | None:
        """Returns the shared topic with this instance, if the catalog has one."""
        topic = self._catalog.topic(topic_of_instance(group_id))
        return topic if topic and topic.is_shared and topic.group_ids[0] == group_id else None

    def _check_later(self, delay_s: float, group_id: int) -> asyncio.Handle:
        return asyncio.get_running_loop().call_later(delay_s, self._check, group_id)

    def _check(self, group_id: int) -> None:
        """Unloads the instance if it is idle, and otherwise schedules the next check."""
        loaded = self._loaded[group_id]
        group = loaded.group
        last_pause_s = loaded.busy_pause_s
        loaded.busy_pause_s = 0.0
        if not loaded.is_brief:
            loaded.reserve()
        idle_s = IDLE_S if loaded.reserved_bytes else BRIEF_IDLE_S
        until_idle_s = group.used_at + idle_s - asyncio.get_running_loop().time()
        if group.failure is not None:
            group.end()
        elif until_idle_s > _TIMER_SLACK_S:
            loaded.timer = self._check_later(until_idle_s, group_id)
        elif (due_at_ms := self.due_at_ms(self._rest_ms(loaded))) is None:
            # No client uses it, but it has work soon, so it is busy.
            loaded.release()
            loaded.busy_pause_s = min(max(2 * last_pause_s, BRIEF_IDLE_S), _BUSY_PAUSE_S_MAX)
            loaded.timer = self._check_later(loaded.busy_pause_s, group_id)
        else:
            if group.is_leader:
                self.on_parked(group.host.group_id, group.store.number, due_at_ms)
            group.end()

    def due_at_ms(self, rest_ms: float) -> int | None:
        """Returns when to wake an instance whose next work is in `rest_ms`, or 0 for never. Returns
        None if it should stay loaded, because it would be loaded again almost at once."""
        if rest_ms == inf:
            return 0
        if rest_ms <= WAKE_EARLY_MS + 2 * BRIEF_IDLE_S * 1000:
            return None
        time = self._cluster.time
        return time.now_ms() + int(time.real_wait_ms(rest_ms)) - WAKE_EARLY_MS

    def _rest_ms(self, loaded: _Loaded) -> float:
        """Returns for how long nothing needs the instance, or 0 if it must stay loaded."""
        group = loaded.group
        store = loaded.group.store
        # A queue's dispatcher registers both as a listener and as a granter of leases. Any further
        # listener is a reader that waits for records.
        if group.users or len(store.listeners) > len(store.granters):
            return 0
        if store.machine.transactions.open and group.is_leader and self._catalog.mirrors:
            return 0  # A mirror's promotion looks for open transactions only in awake instances.
        # An instance is woken when its topic stops being passive.
        rests = self.passive_rests if self._catalog.is_passive(store.number) else self.rests
        rest_ms = inf
        used_at = group.used_at
        is_brief = loaded.is_brief
        for rest in rests if group.is_leader else ():
            try:
                rest_ms = min(rest_ms, rest(loaded.local))
            except OF_ONE_GROUP as error:
                logger.warning("instance %d stays loaded: %r", group.group_id, error)
                return 0
            if not rest_ms:
                break
        # The services may have looked the instance up, which must not count as use.
        group.used_at = used_at
        loaded.is_brief = is_brief
        has_commands_in_flight = group.last_index > group.applied_index
        return 0 if has_commands_in_flight else rest_ms

    def _ended(self, group: InstanceGroup) -> None:
        loaded = self._loaded.pop(group.group_id)
        del self._replicas.instances[group.group_id]
        loaded.timer.cancel()
        loaded.release()
        self.notify(group.group_id)

    def notify(self, group_id: int) -> None:
        for changed in self.led_watchers:
            changed(group_id)

    def _leader_changed(self, host_id: int) -> None:
        host = self._replicas.get(host_id)
        if host and isinstance(host.store, SharedStore):
            for store, _ in list(host.store.cache.held.values()):
                self.notify(store.group_id)

    def _catalog_changed(self, changes: Changes) -> None:
        for group_id in list(self._loaded if changes.everything else self._catalog.changed_shared):
            loaded = self._loaded.get(group_id)
            if loaded and not self._may_stay_loaded(loaded.group):
                loaded.group.end()

    def _may_stay_loaded(self, group: InstanceGroup) -> bool:
        """Returns False if the topic has left, or if a restore has ended and left the instance at
        an old version. Loading it again raises it."""
        topic = self._topic_of(group.group_id)
        if topic is None:
            return False
        is_filled = topic.is_hidden or topic.mirror
        return bool(is_filled) or not group.shared.leadership.needs_upgrade(topic.number)

    def close(self) -> None:
        for loaded in list(self._loaded.values()):
            loaded.group.end()
