"""Opens and deletes the partition replicas of this node as the catalog assigns them.

Whenever the catalog changes a Raft group, a task compares the replica that this node should hold
with the one that it holds. It yields after each group, because there may be hundreds to open. Only
this module creates and deletes replicas, and only for this incarnation of the node: one assigned to
an earlier incarnation has lost its votes and its log.

The catalog keeps no list of pending deletions, which would grow while a node is down. Once the
local catalog is known to be current, any stored replica that it does not name is deleted.

A group's stored *identity* names its latest replica on this node, and outlives that replica's data.
Replica ids only rise, so a replay of old catalog changes cannot bring back a deleted replica.

A new replica normally starts empty. When a topic moves out of a shared group, shared/moves.py
*prefills* it instead: `start_prefill`, `reserve`, the copy, `release`, and only then the opening.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, takewhile

from cluster.api import OF_ONE_GROUP, Changes, Cluster, ControllerUnavailable, Group
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from cluster.interfaces import CorruptEntry, CorruptRow, StorageError, WriteBatch
from node.base.work.pace import paced
from node.store.replica.attention import Attention
from node.store.replica.identity import ReplicaIdentity, put_identity, read_identity
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.shared_store import SharedStore
from node.store.replica.store import PartitionStore
from node.store.replica.stored_segments import StoredSegments
from node.store.storage import keys
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.deleting import delete_all
from node.store.storage.raft_log import RaftLog
from node.store.storage.tail_cache import TailBudget

logger = logging.getLogger(__name__)


class ReplicaReconciler:
    """Keeps `replicas` and their storage in line with the catalog.

    `on_deleted` receives the group id and the log size in bytes of each deleted replica.
    `on_damage` is called when a replica's stored state cannot be trusted. Durable data is lost
    then, so this incarnation must not vote again.
    """

    def __init__(
        self,
        cluster: Cluster,
        replicas: LocalReplicas,
        *,
        tail_budget: TailBudget,
        new_store: Callable[[CatalogGroup, RaftLog, CheckpointStore, Attention], PartitionStore],
        on_deleted: Callable[[int, int], None],
        on_damage: Callable[[StorageError], None],
    ) -> None:
        self._cluster = cluster
        self._engine = cluster.platform.engine
        self._replicas = replicas
        self._tail_budget = tail_budget
        self._new_store = new_store
        self._on_deleted = on_deleted
        self._on_damage = on_damage
        self._changed_groups: dict[int, None] = {}  # an ordered set of the groups to reconcile
        self._has_work = asyncio.Event()
        self._unopened: dict[int, int] = {}  # the group id of each replica that cannot be opened
        # This is called before a new replica is opened. It returns True if it has called `reserve`.
        self.start_prefill: Callable[[CatalogGroup, int], bool] = lambda _row, _replica_id: False
        self._reserved_groups: set[int] = set()  # being prefilled, and so not reconciled
        self._prefilled_replicas: set[int] = set()  # until they are open
        cluster.on_change(self._catalog_changed)

    async def run(self) -> None:
        """Reconciles each group that changes, until cancelled."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            while self._changed_groups:
                # Newest first, so that a new topic does not wait while a restarted node opens
                # thousands of existing replicas.
                group_id, _ = self._changed_groups.popitem()
                await self._reconcile(group_id)
                await asyncio.sleep(0)

    def count_unopened(self) -> int:
        """Counts the replicas that are assigned to this node and that it cannot open."""
        return sum(
            self._assigned_replica_id(group_id) == replica_id
            for replica_id, group_id in self._unopened.items()
        )

    def _catalog_changed(self, changes: Changes) -> None:
        if changes.everything:
            me = self._cluster.me
            assigned = self._cluster.catalog.replicas_on(me.node_id, me.incarnation)
            self._schedule(local.group_id for local in self._replicas.all())
            self._schedule(row.group_id for row, _ in assigned)
        else:
            self._schedule(changes.groups)

    def _schedule(self, group_ids: Iterable[int]) -> None:
        self._changed_groups.update(dict.fromkeys(group_ids))
        self._has_work.set()

    async def _reconcile(self, group_id: int) -> None:
        """Deletes or opens the group's replica, so that this node holds the one assigned to it."""
        if group_id == CONTROLLER_GROUP_ID or group_id in self._reserved_groups:
            return
        row = self._cluster.catalog.group(group_id)
        assigned_id = self._assigned_replica_id(group_id)
        local = self._replicas.of_raft_group(group_id)
        if local is not None:
            if local.group.replica_id == assigned_id:
                return
            self._delete(local)  # It was assigned earlier, so this change is not a replay.
        stored = read_identity(self._engine, group_id)
        if row is not None and assigned_id:
            await self._try_open(row, assigned_id, stored)
        elif stored.has_data and self._replicas.is_catalog_current:
            self._erase(group_id, ReplicaIdentity(stored.replica_id, is_deleted=True))

    def _assigned_replica_id(self, group_id: int) -> int:
        """Returns 0 if the group has no replica on this incarnation of the node."""
        row = self._cluster.catalog.group(group_id)
        if row is None:
            return 0
        me = self._cluster.me
        # The latest comes first, because a salvaged replica is replaced on its own node.
        for replica in reversed(row.replicas):
            if replica.node_id == me.node_id and replica.incarnation == me.incarnation:
                return replica.replica_id
        return 0

    # --- opening ---------------------------------------------------------------------------------

    async def _try_open(self, row: CatalogGroup, replica_id: int, stored: ReplicaIdentity) -> None:
        if replica_id in self._unopened or stored.supersedes(replica_id):
            return
        is_new = stored.replica_id != replica_id
        if is_new and self.start_prefill(row, replica_id):
            return
        try:
            if is_new:
                self._erase(row.group_id, ReplicaIdentity(replica_id))
            await self._open(row, replica_id)
        except StorageError as error:
            self._changed_groups.clear()
            self._on_damage(error)
        except OF_ONE_GROUP as error:  # errors that leave the other groups usable
            self._unopened[replica_id] = row.group_id
            logger.critical(
                "group %d: replica %d can not be opened: %r. The node runs without it; its data"
                " stays as it is, for a version that can read it",
                row.group_id,
                replica_id,
                error,
                exc_info=error,
            )

    async def _open(self, row: CatalogGroup, replica_id: int) -> None:
        log = await RaftLog.open(self._engine, row.group_id, self._tail_budget)
        checkpoints = CheckpointStore(self._engine, row.group_id, self._on_damage)
        store = self._new_store(row, log, checkpoints, self._replicas.attention)
        store.segments = StoredSegments(checkpoints.segment, checkpoints.request_checkpoint)
        group = self._cluster.create_replica(
            group_id=row.group_id,
            replica_id=replica_id,
            log=log,
            snapshots=checkpoints,
            machine=store,
            founding=row.founding,
        )
        group.gate = partial(self._replicas.gate, row.owner, store)
        if isinstance(store, SharedStore):
            group.set_may_lag(True)  # It may learn of commits late until one of its topics is used.
        self._replicas.add(LocalReplica(group, store, log, row.owner, row.partition))
        is_empty_founder = replica_id in row.founding and not log.last_index
        if is_empty_founder or replica_id in self._prefilled_replicas:
            self._prefilled_replicas.discard(replica_id)
            self._start_first_election(row, group)

    def _start_first_election(self, row: CatalogGroup, group: Group) -> None:
        preferred = takewhile(lambda replica_id: replica_id != group.replica_id, row.desired)
        self._cluster.start_first_election(group, tuple(map(row.node_of, preferred)))

    # --- filling a new replica before it opens ---------------------------------------------------

    def reserve(self, group_id: int, replica_id: int) -> None:
        """Empties a group's storage, which the caller may then write until it calls `release`.

        The data is marked as that of an earlier replica, so a restart deletes it.
        """
        self._reserved_groups.add(group_id)
        self._erase(group_id, ReplicaIdentity(replica_id - 1))

    def release(self, group_id: int, replica_id: int, last_batch: WriteBatch | None) -> None:
        """Completes the replica's storage with a batch. With None, the replica starts empty."""
        if last_batch is not None:
            put_identity(last_batch, group_id, ReplicaIdentity(replica_id))
            self._engine.write(last_batch)
            self._prefilled_replicas.add(replica_id)
        self._reserved_groups.remove(group_id)
        self._schedule((group_id,))

    # --- deleting --------------------------------------------------------------------------------

    async def delete_unassigned(self) -> None:
        """Deletes the replicas that were unassigned while this node was down. It first waits for a
        current catalog, because an outdated one may lack replicas that are still assigned."""
        while not self._replicas.is_catalog_current:
            with contextlib.suppress(ControllerUnavailable):
                await self._cluster.controller.refresh()
                self._replicas.is_catalog_current = True
        next_group_id = self._cluster.catalog.counters.next_group_id
        issued = range(CONTROLLER_GROUP_ID + 1, next_group_id)
        async for group_id in paced(chain(issued, self._stored_groups_from(next_group_id))):
            if self._replicas.of_raft_group(group_id) is None and self._may_have_data(group_id):
                self._schedule((group_id,))

    def _stored_groups_from(self, first_id: int) -> Iterator[int]:
        """Finds the groups of moved topics, whose ids do not come from the catalog's counter."""
        try:
            # Each key begins with its group's id, so one seek finds the next group.
            while row := next(self._engine.scan(first_id.to_bytes(8), b"\xff" * 8), None):
                key, _ = row
                group_id = int.from_bytes(key[:8])
                yield group_id
                first_id = group_id + 1
        except CorruptRow as error:
            logger.warning("unassigned replicas from group %d on are kept: %s", first_id, error)

    def _may_have_data(self, group_id: int) -> bool:
        try:
            return read_identity(self._engine, group_id).has_data
        except CorruptEntry:
            return True  # `_reconcile` reads the row again and raises the error.

    def _delete(self, local: LocalReplica) -> None:
        replica_id = local.group.replica_id
        logger.info("group %d: replica %d is deleted", local.group_id, replica_id)
        self._replicas.remove(local)
        self._on_deleted(local.group_id, local.log.log_bytes)
        batch = self._engine.new_batch()
        self._cluster.remove_replica(local.group_id, batch)
        self._erase(local.group_id, ReplicaIdentity(replica_id, is_deleted=True), batch)

    def _erase(
        self, group_id: int, identity: ReplicaIdentity, batch: WriteBatch | None = None
    ) -> None:
        """Deletes the group's data and records its identity, in one atomic write with `batch`."""
        if batch is None:
            batch = self._engine.new_batch()
        delete_all(self._engine, batch, *keys.group_bounds(group_id))
        put_identity(batch, group_id, identity)
        self._engine.write(batch)
