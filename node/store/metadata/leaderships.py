"""Reports the leaders of partitions, and their changes.

The cluster knows the leaders of Raft groups. An instance has an id of its own, from
FIRST_INSTANCE_ID on. Its leader is that of its group, except for a moment after that node has
*denied* leading it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from cluster.api import Changes, Cluster, Leadership
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.shared.model import FIRST_INSTANCE_ID

_DENIED_S = 0.02


class Leaderships:
    """Looks up and watches leaders like `Cluster`, but also accepts the ids of instances."""

    def __init__(self, cluster: Cluster, catalog: TopicCatalog) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._denied: dict[int, Leadership] = {}  # by instance, for _DENIED_S
        self._waiters: dict[int, dict[asyncio.Event, None]] = {}  # calls of `change`, by instance
        self._watchers: list[tuple[Callable[[int], None], Callable[[], Iterable[int]]]] = []
        cluster.watch_leaders(self._leader_changed)
        cluster.on_change(self._catalog_changed)

    def of(self, group_id: int) -> Leadership | None:
        """Returns the node and the term of a partition's leader, or None if none is known."""
        if group_id < FIRST_INSTANCE_ID:
            return self._cluster.leader_of(group_id)
        if self._catalog.is_group_deleted(group_id):
            return None
        leadership = self._cluster.leader_of(self._catalog.host_of(group_id))
        return None if self._denied and self._denied.get(group_id) == leadership else leadership

    async def change(self, group_id: int, seen: Leadership | None) -> None:
        """Waits until `of(group_id)` may differ from `seen`, or the topic is deleted."""
        if group_id < FIRST_INSTANCE_ID:
            await self._cluster.leader_change(group_id, seen)
        elif self.of(group_id) == seen:
            changed = asyncio.Event()
            waiters = self._waiters.setdefault(group_id, {})
            waiters[changed] = None
            try:
                await changed.wait()
            finally:
                del waiters[changed]
                if not waiters:
                    del self._waiters[group_id]

    def watch(
        self, changed: Callable[[int], None], among: Callable[[], Iterable[int]] = tuple
    ) -> None:
        """Calls `changed` with a partition's id whenever its leader may have changed. The election
        of a shared group is reported for those of its instances that `among` returns."""
        self._watchers.append((changed, among))

    def forget(self, group_id: int, leadership: Leadership) -> None:
        """Discards a presumed leader that has replied that it does not lead.

        A leader also refuses an instance that is being deleted or reloaded, which must not affect
        the rest of its group. The instance alone therefore counts as leaderless, for a moment.
        """
        if self._catalog.host_of(group_id) == group_id:
            self._cluster.forget_leader(group_id, leadership)
        elif self.of(group_id) == leadership:
            self._denied[group_id] = leadership
            asyncio.get_running_loop().call_later(_DENIED_S, self._end_denial, group_id)
            self._notify(group_id)

    def _end_denial(self, group_id: int) -> None:
        self._denied.pop(group_id, None)
        self._notify(group_id)

    def _notify(self, group_id: int) -> None:
        for changed, _ in self._watchers:
            changed(group_id)
        for event in self._waiters.get(group_id, ()):
            event.set()

    def _leader_changed(self, group_id: int) -> None:
        self._notify(group_id)
        pool = self._catalog.shared_groups()
        if pool is not None and group_id in pool.group_ids:
            self._notify_instances(
                lambda instance_id: self._catalog.host_of(instance_id) == group_id
            )

    def _catalog_changed(self, changes: Changes) -> None:
        if changes.everything:
            self._notify_instances(lambda _instance_id: True)
        for group_id in self._catalog.changed_shared:
            topic = self._catalog.topic(self._catalog.changed_shared[group_id].number)
            if topic is None or not topic.is_shared or group_id in self._waiters:
                self._notify(group_id)

    def _notify_instances(self, is_affected: Callable[[int], bool]) -> None:
        watched = [instance_id for _, among in self._watchers for instance_id in among()] + list(
            self._waiters
        )
        for group_id in dict.fromkeys(watched):
            if group_id >= FIRST_INSTANCE_ID and is_affected(group_id):
                self._notify(group_id)
