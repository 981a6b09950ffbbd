"""Adds the stored Raft groups that a salvaged catalog lacks to that catalog.

A catalog that has lost its latest changes does not list the topics that were created last. Their
records may have survived, but no client could name them. Each such group is therefore treated
according to its kind:

    the group stores                       what happens to it
    a partition with records               It gets a new topic, such as `default/salvaged-17`.
    a partition without records            It is deleted.
    a topic that has left a shared group   It gets an ordinary group id, and then as above.
    many topics, as a shared group         The catalog lists it again if it can, or it is deleted.

A group that stays gets a new replica id from the catalog. Its stored id is deleted here, or
replicas.py would take the data for that of a former replica.
"""

from __future__ import annotations

from collections.abc import Iterator

from cluster.interfaces import Engine
from node.store.metadata.shared.model import FIRST_INSTANCE_ID, topic_of_instance
from node.store.salvage.catalog import SalvagedCatalog
from node.store.salvage.losses import LossReport
from node.store.salvage.partition_remains import has_appends
from node.store.salvage.replica import StoredReplica
from node.store.salvage.shared_group import StoredSharedGroup, is_shared_group
from node.store.storage import keys

_GROUP_ID_BYTES = 8  # Each key begins with the id of its group.
_KEYS_END = b"\xff" * _GROUP_ID_BYTES


class UnknownGroups:
    """Makes the catalog place the groups that it lacks on the node `node_id`."""

    def __init__(
        self, engine: Engine, salvaged: SalvagedCatalog, node_id: int, report: LossReport
    ) -> None:
        self._engine = engine
        self._salvaged = salvaged
        self._catalog = salvaged.catalog
        self._node_id = node_id
        self._report = report

    def add_or_delete(self) -> None:
        engine = self._engine
        stored_ids = list(self._stored_group_ids(self._catalog.counters.next_group_id))
        unknown_ids = [group_id for group_id in stored_ids if self._catalog.group(group_id) is None]
        if not unknown_ids:
            return
        shared_ids = [group_id for group_id in unknown_ids if is_shared_group(engine, group_id)]
        self._reserve_stored_topic_numbers(shared_ids)
        for group_id in unknown_ids:
            batch = engine.new_batch()
            if group_id >= FIRST_INSTANCE_ID:
                self._add_moved_topic(group_id)
            elif group_id not in shared_ids:
                self._add_partition(group_id)
            elif self._salvaged.adopt_shared_group(group_id, self._node_id):
                batch.delete(keys.group_key(group_id, keys.IDENTITY))
            else:
                self._report.add(f"the unknown shared group {group_id} is not in this copy")
                batch.delete_range(*keys.group_bounds(group_id))
            engine.write(batch)

    def _stored_group_ids(self, first: int) -> Iterator[int]:
        """Yields the ids of the stored groups from `first` on. It reads one row of each."""
        while True:
            rows = self._engine.scan(first.to_bytes(_GROUP_ID_BYTES), _KEYS_END)
            row = next(rows, None)
            if row is None:
                return
            key, _ = row
            group_id = int.from_bytes(key[:_GROUP_ID_BYTES])
            yield group_id
            first = group_id + 1

    def _reserve_stored_topic_numbers(self, unknown_shared_ids: list[int]) -> None:
        """Keeps the new topics from getting the number of any stored shared topic."""
        shared_groups = self._catalog.shared_groups()
        known_shared_ids = shared_groups.group_ids if shared_groups else ()
        for group_id in (*known_shared_ids, *unknown_shared_ids):
            machine_version = self._catalog.counters.machine_version
            group = StoredSharedGroup(self._engine, group_id, machine_version)
            highest_number = max(group.numbers(), default=0)
            self._salvaged.skip_topic_numbers(highest_number)

    def _add_partition(self, group_id: int) -> None:
        """Gives the group a new topic, or frees its id if it has no records."""
        batch = self._engine.new_batch()
        if has_appends(StoredReplica(self._engine, group_id)):
            name = self._salvaged.adopt(group_id, self._node_id)
            self._report.add(f"the records of a partition with no known topic are in {name}")
            batch.delete(keys.group_key(group_id, keys.IDENTITY))
        else:
            batch.delete_range(*keys.group_bounds(group_id))
        self._engine.write(batch)

    def _add_moved_topic(self, group_id: int) -> None:
        """Adds the group of a topic that has left a shared group. Its id contains that topic's
        number, so it needs another id for a new topic."""
        new_id = self._catalog.counters.next_group_id
        if self._salvaged.is_topic_deleted(topic_of_instance(group_id)):
            return
        self._move_rows(group_id, new_id)
        self._add_partition(new_id)

    def _move_rows(self, old_id: int, new_id: int) -> None:
        for key, value in self._engine.scan(*keys.group_bounds(old_id)):
            new_key = new_id.to_bytes(_GROUP_ID_BYTES) + key[_GROUP_ID_BYTES:]
            batch = self._engine.new_batch()
            batch.put(new_key, value)
            batch.delete(key)
            self._engine.write(batch)
