"""Repairs the replica of one Raft group, which stores either one partition or many shared topics.

Both kinds take the same steps:

1. Check whether an ordinary start could read all records. If so, the replica stays as it is.
2. Otherwise, put back the lost entries that other files still hold (spare_entries.py).
3. Rebuild the replica from what is left, and report what it has lost.
4. Note where its partitions end.

The catalog says which shared group stores each shared topic. It may have been damaged too, so it is
also corrected from what the group really stores. The shared groups are numbered from 0, and that
number is called `slot`, as in metadata/shared/model.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from cluster.controller.model import CatalogGroup
from cluster.interfaces import Engine
from node.store.metadata.shared.model import instance_id, slot_of_instance
from node.store.metadata.topics.model import Topic
from node.store.salvage.catalog import SalvagedCatalog
from node.store.salvage.losses import LossReport, PartitionEnd, PartitionEnds
from node.store.salvage.partition import salvage_partition
from node.store.salvage.partition_remains import is_whole, surviving_end
from node.store.salvage.replica import StoredReplica
from node.store.salvage.shared_group import StoredSharedGroup
from node.store.salvage.spare_entries import SpareEntries

_TOPICS_PER_SCAN = 256


class GroupRepair:
    """Repairs one group after another. Call `report_missing_shared_topics` after the last."""

    def __init__(
        self,
        engine: Engine,
        salvaged: SalvagedCatalog,
        spare: SpareEntries | None,
        report: LossReport,
        ends: PartitionEnds,
    ) -> None:
        self._engine = engine
        self._salvaged = salvaged
        self._catalog = salvaged.catalog
        self._spare = spare
        self._report = report
        self._ends = ends
        self.lost_by_replica: dict[int, int] = {}  # the lost entries of each rebuilt replica
        # The shared groups that may have lost whole topics, by slot.
        self._incomplete: dict[int, StoredSharedGroup] = {}

    # --- a group with one partition --------------------------------------------------------------

    def repair_partition(self, group: CatalogGroup, replica_id: int) -> None:
        version = group.machine_version
        stored = StoredReplica(self._engine, group.group_id)
        is_damaged = not is_whole(stored, version)
        if is_damaged and self._spare:
            has_restored = self._spare.restore(stored, is_only_replica=len(group.replicas) == 1)
            if has_restored:
                stored = StoredReplica(self._engine, group.group_id)
                is_damaged = not is_whole(stored, version)

        topic = self._catalog.topic(group.owner)
        assert topic is not None
        name = f"{topic.name} {group.partition}"
        if is_damaged:
            queues = self._catalog.queues_of(group.owner)
            loss = salvage_partition(
                stored, replica_id=replica_id, machine_version=version, queues=queues
            )
            stored = StoredReplica(self._engine, group.group_id)  # It has been rewritten.
            self.lost_by_replica[replica_id] = loss.lost_entries
            self._report.add_partition_loss(name, loss)

        if (end := surviving_end(stored)) is not None:
            time_ms, next_offset = end
            self._ends.add_dedicated(PartitionEnd(time_ms, next_offset, name))

    # --- a shared group --------------------------------------------------------------------------

    def repair_shared_group(self, group: CatalogGroup, replica_id: int) -> None:
        slot = group.partition
        shared = StoredSharedGroup(self._engine, group.group_id, group.machine_version)
        is_damaged = not shared.is_whole()
        if is_damaged and self._spare:
            self._spare.restore(shared.stored, is_only_replica=len(group.replicas) == 1)
            self._spare.restore_referenced(shared.stored, shared.referenced_terms())
            self._spare.restore_pages(self._engine, group.group_id)
            shared = StoredSharedGroup(self._engine, group.group_id, group.machine_version)

        moves_before = len(shared.sealed)  # A topic is sealed while it moves to a group of its own.
        for number in shared.numbers():
            is_listed = self._list_in_catalog(shared, number, slot)
            if is_listed and self._salvaged.is_rebuilt:
                shared.sealed.pop(number, None)  # The catalog has lost any move of this topic.
        has_cancelled_move = len(shared.sealed) < moves_before

        if is_damaged or has_cancelled_move:
            self._report_lost_log(shared, slot)
            self._rebuild_shared_group(shared, replica_id)
        self._note_shared_ends(shared)
        if shared.lacks_heads:
            self._incomplete[slot] = shared

    def _list_in_catalog(self, shared: StoredSharedGroup, number: int, slot: int) -> bool:
        """Makes the catalog place a stored topic in this shared group. Returns False if the topic
        does not belong there, because it is deleted, is unknown and empty, or has moved out."""
        topic = self._catalog.topic(number)
        if topic is None:
            return self._list_unknown_topic(shared, number, slot)
        if not topic.is_shared:
            return False
        if topic.group_ids[0] != instance_id(number, slot):
            self._salvaged.place_instance(number, slot)
        return True

    def _list_unknown_topic(self, shared: StoredSharedGroup, number: int, slot: int) -> bool:
        if self._salvaged.is_topic_deleted(number) or not shared.instance(number).has_records:
            return False
        self._salvaged.skip_topic_numbers(number)
        name = self._salvaged.place_instance(number, slot)
        finding = f"the records of a partition with no known topic are in {name}"
        self._report.add_for_shared_topic("", finding)
        return True

    def _report_lost_log(self, shared: StoredSharedGroup, slot: int) -> None:
        if lost := shared.lost_entries:
            loss = f"{lost:,} entries of its log are lost"
        elif not shared.stored.recorded_last_index:
            loss = "the end of its log may be lost"
        else:
            return
        self._report.add(
            f"shared group {slot}: {loss}, so any of its topics may lack its latest changes"
        )

    def _rebuild_shared_group(self, shared: StoredSharedGroup, replica_id: int) -> None:
        lost = shared.lost_entries
        losses = shared.rebuild(
            replica_id, deleted=self._salvaged.is_topic_deleted, queues=self._catalog.queues_of
        )
        for instance, loss, lacks_state in losses:
            lost += len(loss.lost_offsets)
            if lacks_state:
                lost += 1
            if (topic := self._catalog.topic(instance.number)) is not None:
                self._report.add_shared_topic_loss(topic.name, loss, lacks_state=lacks_state)
        self.lost_by_replica[replica_id] = lost

    def _note_shared_ends(self, shared: StoredSharedGroup) -> None:
        for number in shared.numbers():
            row = shared.last_row(number)
            if row is None or not self._ends.would_keep_shared(row.append_time_ms):
                continue
            if (topic := self._catalog.topic(number)) is not None:
                self._ends.add_shared(PartitionEnd(row.append_time_ms, row.next_offset, topic.name))

    # --- shared topics that no group stores ------------------------------------------------------

    def report_missing_shared_topics(self, shared_group_count: int) -> None:
        """Reports the shared topics that the catalog lists, but of which nothing is left."""
        if not self._incomplete and not self._salvaged.is_rebuilt:
            return
        for topic in self._shared_topics():
            slot = slot_of_instance(topic.group_ids[0])
            if slot >= shared_group_count:  # Its whole group is lost.
                self._salvaged.place_instance(topic.number, 0)
                is_missing = True
            else:
                incomplete = self._incomplete.get(slot)
                is_missing = incomplete is not None and not incomplete.has(topic.number)
            if is_missing:
                self._report.add_for_shared_topic(topic.name, "any records that it had are lost")

    def _shared_topics(self) -> Iterator[Topic]:
        """Reads the topics in portions, so that the caller may change the catalog meanwhile."""
        after = ""
        while True:
            next_rows = islice(self._catalog.shared.rows("", after), _TOPICS_PER_SCAN)
            topics = [rows.topic for rows in next_rows]
            if not topics:
                return
            yield from topics
            after = topics[-1].name
