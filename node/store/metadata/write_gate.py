"""Keeps the leaders of read-only or closed topics from proposing commands.

A mirror's copy accepts only the commands of its mirror. A source that has handed over to its
standby accepts only those that end earlier work. A closed topic (node/log/closing.py) accepts all
commands but appends. A backup can delay the settlements of all topics (settlement_holds.py).

A leader with a stale catalog might not know that its topic is read-only or closed. A partition can
therefore require a version of the catalog, which its leader must know before it proposes anything.
"""

from __future__ import annotations

from contextlib import suppress

from cluster.api import Cluster, ControllerUnavailable, RaftRefused, Transferring
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.rpc.errors import ReadOnly
from node.partition.commands import (
    UNSTAMPED,
    Append,
    AwaitPlaces,
    EndTransaction,
    NoteDecision,
    Offload,
    Promote,
    RequireCatalog,
    SetMachineVersion,
)
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_operations import propose
from node.store.metadata.settlement_holds import SettlementHolds
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.replica.store import PartitionStore

# With these, a source that has handed over still finishes its transactions and serves its log.
_ENDINGS = EndTransaction, NoteDecision, AwaitPlaces, SetMachineVersion


async def require_catalog(host: LocalReplica, catalog: TopicCatalog) -> None:
    """Logs that the leaders of a Raft group need this node's version of the catalog. Afterwards,
    the group applies no command that was proposed under an older one. Raises the errors of
    `propose`."""
    if host.store.machine.mirror.catalog_version != catalog.version:
        await propose(host, RequireCatalog(UNSTAMPED, catalog.version))


class WriteGate:
    """Every proposal of a partition passes `check`, so no service can write by mistake."""

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, tasks: TaskGroup) -> None:
        self.settlement_holds = SettlementHolds(cluster.platform.random)
        self._controller = cluster.controller
        self._catalog = catalog
        self._refreshes = KeyedTasks(tasks, "catalog for group")
        self._refreshed: dict[int, tuple[int, int]] = {}  # the term and the version, by group

    def check(self, topic: int, host: PartitionStore, data: bytes) -> None:
        """Raises RaftRefused unless the encoded command may be proposed for the topic with this
        number. `host` is the store of the Raft group, which may be a shared one."""
        if host.machine.mirror.catalog_version > self._catalog.version:
            self._require_refresh(host)
        self.settlement_holds.check(data)
        if topic in self._catalog.closed_topics and isinstance(codec.decode(data), Append):
            raise Transferring("a queue of the topic is being deleted")
        if not self._catalog.mirrors and not codec.is_mirrored(data):
            return
        row = self._catalog.topic(topic)
        if codec.is_mirrored(data):
            if row is not None and not row.mirror and isinstance(codec.decode(data), Promote):
                return  # A late promotion; see `due_promotion` in node/log/maintenance.py.
            if row is None or not self._catalog.is_filling(row, codec.source_index(data) > 0):
                raise RaftRefused("the mirror has stopped")
        elif row is not None and (why := self._catalog.why_read_only(row)):
            command = codec.decode(data)
            is_ending = isinstance(command, _ENDINGS) and not row.mirror
            if not is_ending and not isinstance(command, RequireCatalog | Offload):
                raise ReadOnly(why)

    def _require_refresh(self, host: PartitionStore) -> None:
        """Raises Transferring until this leader has caught up with the controller. That suffices
        even without the required version, which a forced recovery may have lost."""
        wanted = host.leader_term, host.machine.mirror.catalog_version
        if self._refreshed.get(host.group_id) != wanted:
            self._refreshes.start(host.group_id, self._refresh, host.group_id, wanted)
            raise Transferring("the leader is catching up with the catalog")

    async def _refresh(self, group_id: int, wanted: tuple[int, int]) -> None:
        with suppress(ControllerUnavailable):
            await self._controller.refresh()
            self._refreshed[group_id] = wanted
