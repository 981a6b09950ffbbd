"""The partitions that this node holds a replica of, as the catalog wants them.

Level-triggered: whenever the catalog changed a group, what this node should hold of it is compared
with what it holds, by a task that lets the loop go on after each group: there may be hundreds to
open. Replicas are created and deleted here and nowhere else, and only for entries that name this
very incarnation (rule R12).

After a restart the catalog replays the past: it names replicas that this node has deleted since, or
replaced by later ones of the same group. So the disk remembers, for each group, the last replica
that was here and whether it was deleted; ids only rise, and a name from the past is passed over.
Without that, a deleted founding replica would come back empty and vote again.

Nobody keeps a list of what a node has to delete: it would grow while the node is down. Once the
catalog here is known to be the present one, what is on the disk and not named is deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from cluster.api import OF_ONE_GROUP, Changes, Cluster, ControllerUnavailable, Group
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from cluster.interfaces import CorruptEntry, CorruptRow, Engine, StorageError, WriteBatch
from node.replica.store import PartitionStore
from node.storage import keys
from node.storage.checkpoints import CheckpointStore
from node.storage.deleting import delete_all
from node.storage.raft_log import RaftLog
from node.storage.tail_cache import TailBudget

logger = logging.getLogger(__name__)

_IDENTITY = struct.Struct("<Q?")  # replica id, whether it was deleted
_SWEPT_AT_ONCE = 256


@dataclass(slots=True)
class LocalReplica:
    """This node's replica of a partition: what agrees (`group`), what was agreed on and applied
    (`store`), and the entries (`log`). `topic` is the topic's number in the catalog. `moved_index`:
    the last entry proposed here that may move a subscription back."""

    group: Group
    store: PartitionStore
    log: RaftLog
    topic: int
    partition: int
    moved_index: int = 0
    letters_held_until: float = 0.0  # loop time; until then a backup keeps dead letters out

    @property
    def group_id(self) -> int:
        return self.group.group_id

    def moves_back(self) -> None:
        """What is proposed next may do so."""
        self.moved_index = self.group.last_index + 1

    @property
    def is_moving_back(self) -> bool:
        """Until that is applied, a subscription may need what it was done with."""
        return self.store.machine.applied_index < min(self.moved_index, self.group.last_index)


class LocalReplicas:
    def __init__(
        self,
        cluster: Cluster,
        engine: Engine,
        *,
        tail_budget: TailBudget,
        new_store: Callable[[CatalogGroup, RaftLog, dict[int, None]], PartitionStore],
        on_deleted: Callable[[int, int], None],
        damaged: Callable[[StorageError], None],
    ) -> None:
        """`damaged` is told when what is stored of a replica can not be trusted: durable data is
        gone, and this incarnation must not go on (rule R14). `on_deleted`: of each replica that is
        deleted, the group and how many bytes its log had."""
        self._cluster = cluster
        self._catalog = cluster.catalog
        self._engine = engine
        self._tail_budget = tail_budget
        self._new_store = new_store
        self._on_deleted = on_deleted
        self._damaged = damaged
        self.opened = 0  # so far
        self._replicas: dict[int, LocalReplica] = {}
        self._led: dict[int, LocalReplica] = {}  # with some that this node led until lately
        self._consumed: dict[int, None] = {}  # groups, as their stores say
        self._changed: dict[int, None] = {}  # groups to look at
        self._awake = asyncio.Event()
        self._is_current = False  # the catalog here shows no longer the past
        self._unopened: dict[int, None] = {}  # replica ids, of those that this code can not open
        cluster.on_change(self._catalog_changed)
        cluster.watch_leaders(self._leader_changed)

    @property
    def is_catalog_current(self) -> bool:
        """False while the catalog of a restarted node may still show the past."""
        return self._is_current

    def get(self, group_id: int) -> LocalReplica | None:
        return self._replicas.get(group_id)

    def all(self) -> list[LocalReplica]:
        return list(self._replicas.values())

    def led(self) -> list[LocalReplica]:
        """Those that lead and are ready to serve."""
        return [local for local in self._led.values() if local.store.leader_term]

    def consumed(self) -> list[LocalReplica]:
        """Those of them whose consumers, or dead letters, are looked after as time passes. Asked
        several times a second: the others may be thousands."""
        replicas = (self._led.get(group_id) for group_id in self._consumed)
        return [local for local in replicas if local is not None and local.store.leader_term]

    def _leader_changed(self, group_id: int) -> None:
        local = self._replicas.get(group_id)
        if local is not None and local.group.is_leader:
            self._led[group_id] = local
        else:
            self._led.pop(group_id, None)

    def _catalog_changed(self, changes: Changes) -> None:
        if changes.everything:
            me = self._cluster.me
            named = self._catalog.replicas_on(me.node_id, me.incarnation)
            self._look_at([*self._replicas, *(row.group_id for row, _ in named)])
        else:
            self._look_at(changes.groups)

    def _look_at(self, group_ids: Iterable[int]) -> None:
        self._changed.update(dict.fromkeys(group_ids))
        self._awake.set()

    async def run(self) -> None:
        """For ever: hold what the catalog names, and nothing else."""
        while True:
            await self._awake.wait()
            self._awake.clear()
            while self._changed:
                # The latest first: who creates a topic need not wait until a node that has just
                # started is through with the thousands that it had before.
                group_id, _ = self._changed.popitem()
                await self._follow(group_id)
                await asyncio.sleep(0)

    async def sweep(self) -> None:
        """Delete what the catalog ceased to name while this node was down. It shows only the past
        at first, which may lack what was created since: so this waits until it shows the present.
        """
        while not self._is_current:
            with contextlib.suppress(ControllerUnavailable):
                await self._cluster.controller.refresh()
                self._is_current = True
        for group_id in range(CONTROLLER_GROUP_ID + 1, self._catalog.counters.next_group_id):
            if group_id % _SWEPT_AT_ONCE == 0:
                await asyncio.sleep(0)
            try:
                if group_id in self._replicas or not self._is_stored(self._identity(group_id)):
                    continue
            except CorruptEntry:
                pass  # told where the group is looked at
            self._look_at((group_id,))

    async def _follow(self, group_id: int) -> None:
        if group_id == CONTROLLER_GROUP_ID:
            return
        row, named = self._named(group_id)
        local = self._replicas.get(group_id)
        if local is not None:
            if local.group.replica_id == named:
                return
            self._delete(local)  # it was named before, so this is not the past
        identity = self._identity(group_id)
        if row is None or not named:
            if self._is_current and self._is_stored(identity):
                self._purge(self._engine.new_batch(), group_id, identity[0])
            return
        if named in self._unopened or identity >= (named, True):
            return  # the latter: the catalog tells the past, this one was here and is deleted
        try:
            await self._create(row, named)
        except StorageError as error:
            self._changed.clear()
            self._damaged(error)
        except OF_ONE_GROUP as error:
            self._unopened[named] = None
            logger.critical(
                "group %d: replica %d can not be opened: %r. The node runs without it; its data"
                " stays as it is, for a version that can read it",
                group_id,
                named,
                error,
                exc_info=error,
            )

    def _named(self, group_id: int) -> tuple[CatalogGroup | None, int]:
        """The group, and the id of its replica that this incarnation should hold, 0 = none."""
        row, me = self._catalog.group(group_id), self._cluster.me
        for replica in row.replicas if row is not None else ():
            if (replica.node_id, replica.incarnation) == (me.node_id, me.incarnation):
                return row, replica.replica_id
        return row, 0

    async def _create(self, row: CatalogGroup, replica_id: int) -> None:
        self._begin(row.group_id, replica_id)
        log = await RaftLog.open(self._engine, row.group_id, self._tail_budget)
        store = self._new_store(row, log, self._consumed)
        group = self._cluster.create_replica(
            group_id=row.group_id,
            replica_id=replica_id,
            log=log,
            snapshots=CheckpointStore(self._engine, row.group_id),
            machine=store,
            founding=row.founding,
        )
        self._replicas[row.group_id] = LocalReplica(group, store, log, row.owner, row.partition)
        self.opened += 1
        is_new = replica_id in row.founding and log.last_index == 0
        if is_new and self._cluster.may_lead(row.node_of(row.desired[0])):
            if row.desired[0] == replica_id:
                group.campaign()  # at once: a new topic need not wait for an election timeout
            else:
                group.expect_leader()

    def _delete(self, local: LocalReplica) -> None:
        logger.info("group %d: replica %d is deleted", local.group_id, local.group.replica_id)
        del self._replicas[local.group_id]
        self._led.pop(local.group_id, None)
        self._consumed.pop(local.group_id, None)
        self._on_deleted(local.group_id, local.log.log_bytes)
        batch = self._engine.new_batch()
        self._cluster.remove_replica(local.group_id, batch)
        self._purge(batch, local.group_id, local.group.replica_id)

    def _identity(self, group_id: int) -> tuple[int, bool]:
        """The last replica of the group that was here, and whether it was deleted. Raises
        CorruptEntry: without it a replica that was deleted could come back and vote again."""
        try:
            stored = self._engine.get(keys.group_key(group_id, keys.IDENTITY))
            replica_id, deleted = (0, False) if stored is None else _IDENTITY.unpack(stored)
        except (CorruptRow, struct.error) as error:
            raise CorruptEntry(
                f"the last replica of group {group_id} is not known: {error}"
            ) from error
        return replica_id, deleted

    @staticmethod
    def _is_stored(identity: tuple[int, bool]) -> bool:
        replica_id, deleted = identity
        return replica_id > 0 and not deleted

    def _begin(self, group_id: int, replica_id: int) -> None:
        """What is stored of the group is this replica's: nothing, if it was not here before."""
        known, _ = self._identity(group_id)
        assert known <= replica_id, f"group {group_id}: replica {known} was here after {replica_id}"
        if known == replica_id:
            return
        batch = self._engine.new_batch()
        delete_all(self._engine, batch, *keys.group_bounds(group_id))
        identity = _IDENTITY.pack(replica_id, False)
        batch.put(keys.group_key(group_id, keys.IDENTITY), identity)
        self._engine.write(batch)

    def _purge(self, batch: WriteBatch, group_id: int, replica_id: int) -> None:
        """Write the batch, after which nothing is left of the group but the memory that this
        replica is gone: both or neither, whenever the node may crash."""
        delete_all(self._engine, batch, *keys.group_bounds(group_id))
        batch.put(keys.group_key(group_id, keys.IDENTITY), _IDENTITY.pack(replica_id, True))
        self._engine.write(batch)
