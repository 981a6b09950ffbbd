"""Restores the catalog from the controller's replica, as far as its log has no gap.

Entries after a gap cannot be used, because the ids that they allocate would differ from those under
which the partitions are stored. A partition that the catalog has lost becomes a topic of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from cluster import features
from cluster.api import CatalogMachine
from cluster.controller import commands as c
from cluster.controller.apply_groups import create_groups
from cluster.controller.model import CONTROLLER_GROUP_ID, Member, identity
from cluster.interfaces import Engine
from cluster.pages import PAGE
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.shared.model import SHARED_GROUPS, instance_id
from node.store.metadata.topics.commands import CreateTopic
from node.store.metadata.topics.model import SHARED_TOPIC, TopicCounters
from node.store.metadata.topics.topic_settings import FEATURE_LEVEL
from node.store.salvage.catalog_pages import CatalogPages, bare_topic, plain_settings, raise_counter
from node.store.salvage.pages import StoredPages
from node.store.salvage.replica import StoredReplica

_UNKNOWN_ENDPOINT = "unknown:0"  # The node announces its addresses when it starts.


class SalvagedCatalog:
    """Holds the latest state of the catalog that can be derived, even from uncommitted entries.

    `report` receives the name of a topic, or "", and what it has lost.
    """

    def __init__(self, engine: Engine, report: Callable[[str, str], None]) -> None:
        self._report = report
        self._pages = pages = StoredPages(engine, CONTROLLER_GROUP_ID)
        self._stored = stored = StoredReplica(engine, CONTROLLER_GROUP_ID)
        self.catalog = TopicCatalog()
        self._machine = machine = CatalogMachine(self.catalog, CATALOG_CODEC)
        machine.restore(stored.checkpoint, stored.segments)
        self.lost_entries, self._has_mended_pages = 0, stored.checkpoint is not None
        is_whole = not self._has_mended_pages or self._mend_pages(same_checkpoint=True)
        for entry in stored.entries(machine.applied_index + 1):
            if entry.index == machine.applied_index + 1:
                machine.apply([entry], engine.new_batch())
            self.lost_entries = entry.index - machine.applied_index
        self.is_rebuilt = stored.log is None or not self.catalog.cluster_id or not is_whole
        if not (self._has_mended_pages or self.is_rebuilt):
            pages.delete_starting_with(b"")  # The node replays the log from its beginning.
            self._has_mended_pages = True

    def _mend_pages(self, *, same_checkpoint: bool) -> bool:
        """Attaches the pages, and returns whether they were intact."""
        self.catalog.pages.attach(self._pages)
        self._store_pages()
        self.catalog.pages.reset()
        pages = CatalogPages(
            self.catalog, self._pages, self._report, same_checkpoint=same_checkpoint
        )
        return pages.mend() and not self._pages.changes

    def _store_pages(self) -> None:
        self.catalog.take_changes()
        self._pages.is_checkpoint_requested = False
        for name, data in self.catalog.pages.freeze():
            self._pages.put(name[len(PAGE) :], data)

    def keep_shared_topics(self) -> None:
        """Adds the surviving pages to a catalog that has lost its checkpoint."""
        if not self._has_mended_pages:
            self._mend_pages(same_checkpoint=False)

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
        self._has_mended_pages = False
        self._apply(c.Found(cluster_id=cluster_id, members=(me,)))
        (member,) = self.catalog.members()
        return member

    def adopt(self, group_id: int, node_id: int) -> str | None:
        """Creates a topic whose only partition is the group. Returns its name, or None if the node
        may hold no new replicas. The group must be newer than all others."""
        self.catalog.put(replace(self.catalog.counters, next_group_id=group_id))
        name = f"default/salvaged-{group_id}"
        command = CreateTopic(
            name=name,
            partitions=1,
            replication_factor=1,
            settings=plain_settings(self.catalog),
            assignment=(node_id,),
        )
        return None if isinstance(self._apply(command), c.CatalogRefused) else name

    def skip_topic_numbers(self, last: int) -> None:
        """Keeps the numbers of the stored instances from the topics that are created here."""
        raise_counter(self.catalog, "next_topic", last + 1, of=TopicCounters)

    def adopt_shared_group(self, group_id: int, node_id: int) -> bool:
        """Makes it the next shared group, unless there are enough. It must be the newest group."""
        catalog, pool = self.catalog, self.catalog.shared_groups()
        if pool is None:
            number = catalog.take_number("next_topic", of=TopicCounters)
            pool = bare_topic(catalog, number, SHARED_TOPIC, 0)
            pool = replace(pool, partitions=0, group_ids=(), is_shared=False)
        elif pool.partitions >= SHARED_GROUPS:
            return False
        version = max(catalog.counters.machine_version, features.SHARED_GROUPS)
        catalog.put(replace(catalog.counters, next_group_id=group_id, machine_version=version))
        group_ids = pool.group_ids + create_groups(
            catalog,
            owner=pool.number,
            replication_factor=1,
            assignment=(node_id,),
            first_partition=pool.partitions,
        )
        catalog.put(replace(pool, partitions=len(group_ids), group_ids=group_ids))
        self.is_rebuilt = True
        return True

    def was_deleted(self, number: int) -> bool:
        catalog = self.catalog
        return catalog.was_deleted(identity("t", cluster_id=catalog.cluster_id, number=number))

    def place_instance(self, number: int, slot: int) -> str:
        """Assigns a shared topic to the group that has its instance, and returns its name. It
        creates the topic if necessary."""
        catalog = self.catalog
        topic = catalog.topic(number)
        topic = topic or bare_topic(catalog, number, f"default/salvaged-shared-{number}", slot)
        self.is_rebuilt = True
        catalog.put(replace(topic, group_ids=(instance_id(number, slot),)))
        catalog.take_changes()
        if self._pages.is_checkpoint_requested:
            self._store_pages()
        return topic.name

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
