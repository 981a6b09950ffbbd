"""Rebuilds the catalog from what is left of the controller's replica.

The catalog is stored in three parts: a checkpoint of the rows in memory, the *pages* that hold the
rows of shared topics, and the log of later commands. The log is replayed only up to its first gap,
because later commands would allocate other ids than those under which the partitions are stored.

unknown_groups.py then compares the result with the stored partitions. A partition that the catalog
lacks is *adopted*: it gets a new topic, so that its records can be read.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto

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
from node.store.metadata.topics.model import SHARED_TOPIC, TopicCounters
from node.store.metadata.topics.topic_settings import FEATURE_LEVEL
from node.store.salvage.catalog_pages import CatalogPages, bare_topic, raise_counter
from node.store.salvage.pages import StoredPages
from node.store.salvage.replica import StoredReplica

_UNKNOWN_ENDPOINT = "unknown:0"  # The node announces its addresses when it starts.


class _Basis(Enum):
    """Names what the catalog was derived from, which decides what becomes of the stored pages."""

    CHECKPOINT = auto()  # The pages belong to it, and are repaired before the log is replayed.
    WHOLE_LOG = auto()  # The pages are deleted, since the node's own replay writes them again.
    FRAGMENTS = auto()  # The pages may be newer than the rows, and `keep_shared_topics` adds them.


class SalvagedCatalog:
    """Holds the latest catalog that can be derived, even from uncommitted entries.

    - `report(topic, text)` receives each loss. The topic is empty if its name is unknown.
    - `lost_entries` counts the entries of the log from its first gap on.
    - `is_rebuilt` means that the stored replica would not yield this catalog, so that `save` has to
      rewrite it.
    """

    def __init__(self, engine: Engine, report: Callable[[str, str], None]) -> None:
        self.catalog = TopicCatalog()
        self._report = report
        self._pages = StoredPages(engine, CONTROLLER_GROUP_ID)
        self._stored = StoredReplica(engine, CONTROLLER_GROUP_ID)
        self._machine = CatalogMachine(self.catalog, CATALOG_CODEC)
        self.lost_entries = 0
        self.is_rebuilt = False
        self._known_topics_end = 0  # The catalog is right about the topics below this number.
        self._basis = self._load()

    def _load(self) -> _Basis:
        self._machine.restore(self._stored.checkpoint, self._stored.segments)
        if self._stored.checkpoint is not None:
            self._repair_pages(same_checkpoint=True)
            self._replay_log()
            return _Basis.CHECKPOINT
        self._replay_log()
        if self.is_rebuilt:
            return _Basis.FRAGMENTS
        self._pages.delete_starting_with(b"")
        return _Basis.WHOLE_LOG

    def _replay_log(self) -> None:
        """Applies the entries before the first gap, and counts the rest as lost."""
        machine = self._machine
        for entry in self._stored.entries(machine.applied_index + 1):
            if entry.index == machine.applied_index + 1:
                machine.apply([entry], self._stored.engine.new_batch())
            self.lost_entries = entry.index - machine.applied_index
        if self._stored.log is None or not self.catalog.cluster_id:
            self.is_rebuilt = True

    def _repair_pages(self, *, same_checkpoint: bool) -> None:
        """Connects the catalog to the stored pages, and makes them agree with its rows."""
        self.catalog.pages.attach(self._pages)
        self._write_pages()
        self.catalog.pages.reset()
        pages = CatalogPages(self.catalog, self._pages, self._report, same_checkpoint)
        had_right_counters = pages.mend()
        if self._pages.changes or not had_right_counters:
            self.is_rebuilt = True

    def _write_pages(self) -> None:
        """Moves the pages that the catalog has changed from memory to the database."""
        self.catalog.take_changes()
        self._pages.is_checkpoint_requested = False
        for name, data in self.catalog.pages.freeze():
            self._pages.put(name[len(PAGE) :], data)

    def keep_shared_topics(self) -> None:
        """Adds the surviving pages to a catalog that has lost its checkpoint. Call it once, when it
        is certain that `start_empty` will not follow."""
        if self._basis is _Basis.FRAGMENTS:
            self._repair_pages(same_checkpoint=False)
        if not self.is_rebuilt:
            self._known_topics_end = self.catalog.numbers.next_topic

    def is_topic_deleted(self, number: int) -> bool:
        """Returns whether a topic is absent because it was deleted, and not through damage. Call
        `keep_shared_topics` first."""
        is_known = number < self._known_topics_end or self.was_deleted(number)
        return is_known and self.catalog.topic(number) is None

    def start_empty(self, cluster_id: str, node_id: int, incarnation: str) -> Member:
        """Begins a catalog with only this node, in place of one that is lost."""
        me = c.Announcement(
            node_id=node_id,
            incarnation=incarnation,
            peer_endpoint=_UNKNOWN_ENDPOINT,
            advertised=_UNKNOWN_ENDPOINT,
            feature_level_max=FEATURE_LEVEL,
        )
        self.catalog.restore(())
        self._basis = _Basis.FRAGMENTS
        self.is_rebuilt = True
        counters = self.catalog.counters
        stamp = c.CatalogStamp(log_time_ms=counters.log_time_ms, wall_ms=counters.wall_ms)
        self.catalog.apply(c.Found(cluster_id=cluster_id, members=(me,)), stamp)
        (member,) = self.catalog.members()
        return member

    def adopt(self, group_id: int, node_id: int) -> str:
        """Creates a topic whose only partition is the group, and returns its name. The group must
        be newer than all others. Its records exist already, so no quota or limit applies."""
        catalog = self.catalog
        number = catalog.take_number("next_topic", of=TopicCounters)
        topic = bare_topic(catalog, number, self._unused_name(f"default/salvaged-{group_id}"), 0)
        catalog.put(replace(catalog.counters, next_group_id=group_id))
        group_ids = create_groups(
            catalog, owner=number, replication_factor=1, assignment=(node_id,)
        )
        catalog.put(replace(topic, replication_factor=1, group_ids=group_ids, is_shared=False))
        self.is_rebuilt = True
        return topic.name

    def _unused_name(self, name: str) -> str:
        """A backup or a mirror may have brought the name from another salvaged cluster."""
        while self.catalog.topic_by_name(name) or self.catalog.hidden_topic(name):
            name += "-new"
        return name

    def skip_topic_numbers(self, last: int) -> None:
        """Gives later topics numbers above `last`, which a stored shared topic may have."""
        raise_counter(self.catalog, "next_topic", last + 1, of=TopicCounters)

    def adopt_shared_group(self, group_id: int, node_id: int) -> bool:
        """Lists a stored group as the next shared group. Returns False if the catalog has all of
        them already. The group must be newer than all others."""
        catalog = self.catalog
        pool = catalog.shared_groups()  # the internal topic whose partitions they are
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
        """Records that the partition of a shared topic is in the shared group number `slot`. It
        creates the topic if the catalog lacks it, and returns the topic's name."""
        catalog = self.catalog
        topic = catalog.topic(number)
        if topic is None:
            name = self._unused_name(f"default/salvaged-shared-{number}")
            topic = bare_topic(catalog, number, name, slot)
        self.is_rebuilt = True
        catalog.put(replace(topic, group_ids=(instance_id(number, slot),)))
        catalog.take_changes()
        if self._pages.is_checkpoint_requested:
            self._write_pages()
        return topic.name

    def save(self, replica_id: int) -> None:
        """Replaces the controller's checkpoint and log, if the catalog was rebuilt."""
        if self.is_rebuilt:
            machine = self._machine
            machine.applied_index = max(1, machine.applied_index)
            self.catalog.skip_forgotten_ids()
            machine.mark_all_changed()
            self._stored.rewrite(machine.freeze(), machine.live_index(), replica_id)
