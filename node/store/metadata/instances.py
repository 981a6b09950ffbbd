"""Loads the instances that the services use, and unloads them when they are idle.

An *instance* is the partition of a shared topic, which lives within a shared Raft group. A loaded
one has a LocalReplica and a timer. When the timer finds it unused, it asks the services how long
they have no work for it. If that is long enough, it is unloaded, and a leader *parks* it with the
time at which it is due again. Otherwise it is *busy*, and is checked at growing intervals.

To its holders, an unloaded instance is like a replica that has left this node. They look it up
again, which loads it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf

from cluster.api import OF_ONE_GROUP, Changes, Cluster
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.shared.model import FIRST_INSTANCE_ID, topic_of_instance
from node.store.replica.instance_group import InstanceGroup
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.shared_store import ParkedChange, SharedStore

logger = logging.getLogger(__name__)

IDLE_S = 30.0
BRIEF_IDLE_S = 0.5  # for an instance that no client has asked for, or beyond LOADED_MAX
LOADED_MAX = 500  # not counting those that were found busy
WAKE_EARLY_MS = 3_000  # A queue's new leader waits this long for clients before it expires.
_BUSY_PAUSE_S_MAX = 60.0


@dataclass(slots=True)
class _Loaded:
    """Holds a loaded instance. It `is_brief` if only maintenance has asked for it, and
    `busy_pause_s` is the time between checks while it is busy, or else 0."""

    local: LocalReplica
    group: InstanceGroup
    timer: asyncio.Handle
    is_brief: bool
    busy_pause_s: float = 0.0


class Instances:
    """Loads and unloads the instances of this node's shared groups.

    - Each of `rests` returns for how many milliseconds a service has no work in an instance that
      is led here, unless it changes. It is 0 while the instance has to stay loaded.
    - `led_watchers` receive the id of an instance whose leadership here may have begun or ended.
    - `parked_watchers` receive the changes of the parked instances that are led here.
    - `on_parked` receives the group, the topic's number and the due time of each unloaded leader.
    """

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, replicas: LocalReplicas) -> None:
        self.rests: list[Callable[[LocalReplica], float]] = []
        self.led_watchers: list[Callable[[int], None]] = []
        self.parked_watchers: list[Callable[[ParkedChange], None]] = []
        self.on_parked: Callable[[int, int, int], None] = lambda _group, _number, _due_at_ms: None
        self._cluster = cluster
        self._catalog = catalog
        self._replicas = replicas
        self._loaded: dict[int, _Loaded] = {}
        self._busy_count = 0
        cluster.on_change(self._catalog_changed)
        cluster.watch_leaders(self._leader_changed)

    def host(self, group_id: int) -> LocalReplica | None:
        """Returns this node's replica of the shared group that holds an instance."""
        host_id = self._catalog.host_of(group_id)
        return None if host_id == group_id else self._replicas.get(host_id)

    def get(self, group_id: int, *, is_brief: bool = False) -> LocalReplica | None:
        """Returns an instance, or None if the id is not that of one that this node can serve."""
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
        except OF_ONE_GROUP as error:
            logger.critical("instance %d cannot be loaded: %r", group_id, error, exc_info=error)
            return None

    def _load(self, group_id: int, is_brief: bool) -> LocalReplica | None:
        number, host = topic_of_instance(group_id), self.host(group_id)
        if host is None or host.group.failure is not None or not self._is_listed(group_id):
            return None
        shared = host.store
        assert isinstance(shared, SharedStore)
        if not shared.may_serve(number):
            return None
        group = InstanceGroup(host.raft, shared, number, self._ended)
        group.gate = partial(self._replicas.gate, number, shared)
        local = LocalReplica(group, group.store, host.log, number, 0)
        idle_s = BRIEF_IDLE_S if is_brief or self._is_crowded else IDLE_S
        self._loaded[group_id] = _Loaded(
            local, group, self._check_later(idle_s, group_id), is_brief
        )
        self._replicas.instances[group_id] = local
        if shared.leader_term:
            self._notify(group_id)
        return local

    def _is_listed(self, group_id: int) -> bool:
        """Returns whether the catalog has a shared topic with this instance."""
        topic = self._catalog.topic(topic_of_instance(group_id))
        return topic is not None and topic.is_shared and topic.group_ids[0] == group_id

    @property
    def _is_crowded(self) -> bool:
        return len(self._loaded) - self._busy_count > LOADED_MAX

    def _check_later(self, delay_s: float, group_id: int) -> asyncio.Handle:
        return asyncio.get_running_loop().call_later(delay_s, self._check, group_id)

    def _check(self, group_id: int) -> None:
        """Unloads the instance if it is idle, and otherwise schedules the next check."""
        loaded = self._loaded[group_id]
        group, pause_s = loaded.group, loaded.busy_pause_s
        self._set_busy(loaded, 0.0)
        idle_s = BRIEF_IDLE_S if loaded.is_brief or self._is_crowded else IDLE_S
        left_s = group.used_at + idle_s - asyncio.get_running_loop().time()
        if group.failure is not None:
            group.end()
        elif left_s > 0.001:
            loaded.timer = self._check_later(left_s, group_id)
        elif (due_at_ms := self.due_at_ms(self._rest_ms(loaded))) is None:
            self._set_busy(loaded, min(max(2 * pause_s, BRIEF_IDLE_S), _BUSY_PAUSE_S_MAX))
            loaded.timer = self._check_later(loaded.busy_pause_s, group_id)
        else:
            if group.is_leader:
                self.on_parked(group.host.group_id, group.store.number, due_at_ms)
            group.end()

    def due_at_ms(self, rest_ms: float) -> int | None:
        """Returns the due time of an instance that has no work for so long, or 0 for never. It is
        None if the instance has work now, or would be loaded again almost at once."""
        if rest_ms == inf:
            return 0
        if rest_ms <= WAKE_EARLY_MS + 2_000 * BRIEF_IDLE_S:
            return None
        time = self._cluster.time
        return time.now_ms() + int(time.real_wait_ms(rest_ms)) - WAKE_EARLY_MS

    def _set_busy(self, loaded: _Loaded, pause_s: float) -> None:
        self._busy_count += bool(pause_s) - bool(loaded.busy_pause_s)
        loaded.busy_pause_s = pause_s

    def _rest_ms(self, loaded: _Loaded) -> float:
        """Returns for how long nothing needs the instance, or 0 if it must stay loaded."""
        group, store = loaded.group, loaded.group.store
        # The dispatcher is a listener and the only granter. Any other listener is a waiting reader.
        if group.users or len(store.listeners) > len(store.granters):
            return 0
        rest_ms = inf
        used_at = group.used_at
        is_brief = loaded.is_brief
        if store.machine.transactions.open and group.is_leader and self._catalog.mirrors:
            return 0  # A promotion looks for them among the instances that are awake.
        # A passive topic is woken when that ends.
        is_served = group.is_leader and not self._catalog.is_passive(store.number)
        for rest in self.rests if is_served else ():
            try:
                if not (rest_ms := min(rest_ms, rest(loaded.local))):
                    break
            except OF_ONE_GROUP as error:
                logger.warning("instance %d stays loaded: %r", group.group_id, error)
                return 0
        group.used_at, loaded.is_brief = used_at, is_brief  # These queries do not count as use.
        return 0 if group.last_index > group.applied_index else rest_ms

    def _ended(self, group: InstanceGroup) -> None:
        loaded = self._loaded.pop(group.group_id)
        del self._replicas.instances[group.group_id]
        loaded.timer.cancel()
        self._set_busy(loaded, 0.0)
        self._notify(group.group_id)

    def _notify(self, group_id: int) -> None:
        for changed in self.led_watchers:
            changed(group_id)

    def _leader_changed(self, host_id: int) -> None:
        if (host := self._replicas.get(host_id)) and isinstance(host.store, SharedStore):
            for store, _ in list(host.store.held.values()):
                self._notify(store.group_id)

    def _catalog_changed(self, changes: Changes) -> None:
        for group_id in list(self._loaded if changes.everything else self._catalog.changed_shared):
            if (loaded := self._loaded.get(group_id)) and not self._is_listed(group_id):
                loaded.group.end()

    def close(self) -> None:
        for loaded in list(self._loaded.values()):
            loaded.group.end()
