"""Compares the objects of the remote store with those that the partitions' logs have recorded."""

import asyncio
from contextlib import asynccontextmanager, suppress

from cluster.api import ControllerUnavailable
from cluster.interfaces import shown
from cluster.raft.errors import RaftRefused
from cluster.tasks import TaskGroup
from tests.simulation.whole.ledger import now

_POLL_S = 0.05
_COLLECTED_WITHIN_S = 120.0


class RemoteObjects:
    """Watches all clusters that share the store of a World, such as a standby or a restored one."""

    def __init__(self, world):
        self._world = world
        self._store, self._clusters = world.cluster.remote, world.cluster.store_users
        self._store.on_delete = self._note_deletion
        self._deleted = set()
        self._unjudged = {}  # The names of deleted objects are listed by cluster id and group id.
        self._recorded = set()
        self._boundaries = {}  # by node and group id

    @asynccontextmanager
    async def watching(self):
        async with TaskGroup("remote objects") as tasks:
            tasks.start(self._repeat(self._check_uploads), name="uploads")
            tasks.start(self._repeat(self._check_deletions), name="deletions")
            yield
            tasks.cancel()

    async def _repeat(self, check):
        while True:
            await asyncio.sleep(_POLL_S)
            await check()

    async def _check_uploads(self):
        """No replica may learn of an object before the store has it."""
        for node in (one for each in self._clusters for one in each.nodes.values() if one.is_up):
            for group in node.broker.cluster.groups():
                if (remote := getattr(group.machine, "remote", None)) is None:
                    continue
                known = self._boundaries.get((node, group.group_id), 0)
                self._boundaries[node, group.group_id] = remote.end_offset()
                for name in {one.name for one in remote.segments(known)} - self._recorded:
                    self._recorded.add(name)
                    self._world.facts["tiering: objects recorded"] += 1
                    topics = node.broker.catalog.topics()
                    owners = (one.name for one in topics if group.group_id in one.group_ids)
                    self._world.acted_on("tiering", *owners)
                    if name not in self._store.objects and name not in self._deleted:
                        self._report("recorded before its upload", name)

    def _note_deletion(self, name):
        cluster_id, group_id, _ = name.split("/")
        self._deleted.add(name)
        self._unjudged.setdefault((cluster_id, int(group_id)), []).append(name)
        self._world.facts[
            f"tiering: {'objects' if name in self._recorded else 'orphans'} deleted"
        ] += 1

    async def _check_deletions(self):
        """A deletion is judged by a state that includes all that was committed before it."""
        for (cluster_id, group_id), names in list(self._unjudged.items()):
            count = len(names)
            if (live := await self._live_names(cluster_id, group_id)) is not None:
                for name in sorted(live.intersection(names[:count])):
                    self._report("live object deleted", name)
                del names[:count]
            if not names:
                del self._unjudged[cluster_id, group_id]

    async def _live_names(self, cluster_id, group_id):
        """Returns None if no leader can tell at present."""
        with suppress(TimeoutError, RaftRefused, ControllerUnavailable):
            async with asyncio.timeout(0.5):
                for cluster, broker in self._brokers(cluster_id):
                    if (leader := cluster.leader(group_id)) is not None:
                        await leader.group.read_index()
                        if not (names := _names(leader)) & self._deleted:
                            return names
                    await broker.controller.refresh()
                    if broker.catalog.group(group_id) is None:
                        return set()
                    return None if leader is None else names
        return None

    def _brokers(self, cluster_id):
        pairs = ((cluster, broker) for cluster in self._clusters for broker in cluster.brokers())
        return [pair for pair in pairs if shown(pair[1].catalog.cluster_id) == cluster_id]

    async def check_at_end(self):
        """Waits until the running clusters have exactly the objects that their partitions need."""
        deadline = now() + _COLLECTED_WITHIN_S
        while (problem := self._difference()) and now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(1.0)
        if problem:
            self._report(*problem)

    def _difference(self):
        if self._store.pending:
            return "requests do not end", self._store.pending
        for cluster in self._clusters:
            if not cluster.brokers():
                continue
            catalog = max((one.catalog for one in cluster.brokers()), key=lambda one: one.version)
            topics = (topic for topic in catalog.topics() if not topic.is_shared)
            leaders = [cluster.leader(number) for topic in topics for number in topic.group_ids]
            if None in leaders:
                return "no leader at the end", catalog.cluster_id
            live = set().union(*map(_names, leaders))
            stored = set(self._store.segments(f"{shown(catalog.cluster_id)}/"))
            if live - stored:
                return "live object missing", sorted(live - stored)[:3]
            if stored - live:
                return "orphan remains", sorted(stored - live)[:3]
        return None

    def _report(self, rule, what):
        self._world.violations.append((f"tiering: {rule}", f"{what} at {now():.3f}"))


def _names(replica):
    return {segment.name for segment in replica.store.remote_segments()}
