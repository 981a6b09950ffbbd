"""Restores the catalog from the controller's replica, as far as its log has no gap.

Entries after a gap cannot be used, because the ids that they allocate would differ from those under
which the partitions are stored. A partition that the catalog has lost becomes a topic of its own.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.api import CatalogMachine
from cluster.controller import commands as c
from cluster.controller.model import CONTROLLER_GROUP_ID, Member
from cluster.interfaces import Engine
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.topics.commands import CreateTopic
from node.store.metadata.topics.topic_settings import FEATURE_LEVEL
from node.store.salvage.replica import StoredReplica
from quorumq.v1 import admin_pb2

_UNKNOWN_ENDPOINT = "unknown:0"  # The node announces its addresses when it starts.


class SalvagedCatalog:
    """Holds the latest state of the catalog that can be derived, even from uncommitted entries."""

    def __init__(self, engine: Engine) -> None:
        self._stored = stored = StoredReplica(engine, CONTROLLER_GROUP_ID)
        self.catalog = TopicCatalog()
        self._machine = machine = CatalogMachine(self.catalog, CATALOG_CODEC)
        machine.restore(stored.checkpoint, stored.segments)
        self.lost_entries = 0
        for entry in stored.entries(machine.applied_index + 1):
            if entry.index == machine.applied_index + 1:
                machine.apply([entry], engine.new_batch())
            self.lost_entries = entry.index - machine.applied_index
        self.is_rebuilt = stored.log is None or not self.catalog.cluster_id

    def found(self, cluster_id: str, node_id: int, incarnation: str) -> Member:
        """Begins a catalog with only this node, in place of one that is lost."""
        me = c.Announcement(
            node_id=node_id,
            incarnation=incarnation,
            peer_endpoint=_UNKNOWN_ENDPOINT,
            advertised=_UNKNOWN_ENDPOINT,
            feature_level_max=FEATURE_LEVEL,
        )
        self.catalog.restore(())
        self._apply(c.Found(cluster_id=cluster_id, members=(me,)))
        (member,) = self.catalog.members()
        return member

    def adopt(self, group_id: int, node_id: int) -> str | None:
        """Creates a topic whose only partition is the group. Returns its name, or None if the node
        may hold no new replicas. The group must be newer than all others."""
        self.catalog.put(replace(self.catalog.counters, next_group_id=group_id))
        name = f"default/salvaged-{group_id}"
        settings = admin_pb2.TopicConfig(feature_level=self.catalog.counters.feature_level or 1)
        command = CreateTopic(
            name=name,
            partitions=1,
            replication_factor=1,
            settings=settings.SerializeToString(),
            assignment=(node_id,),
        )
        return None if isinstance(self._apply(command), c.CatalogRefused) else name

    def save(self, replica_id: int) -> None:
        if self.is_rebuilt:
            machine = self._machine
            machine.applied_index = max(1, machine.applied_index)
            self.catalog.skip_forgotten_ids()
            machine.mark_all_changed()
            self._stored.rewrite(machine.freeze(), machine.live_index(), replica_id)

    def _apply(self, command: c.CatalogCommand) -> c.CatalogReply:
        self.is_rebuilt, counters = True, self.catalog.counters
        stamp = c.CatalogStamp(log_time_ms=counters.log_time_ms, wall_ms=counters.wall_ms)
        return self.catalog.apply(command, stamp)
