"""Makes all replicas in a copied database usable, and describes what they have lost.

The catalog comes first, and says which node this is. Stored groups that it lacks are *adopted*:
they get new topics. Each replica is then checked, and rebuilt unless it is *whole*, which means
that an ordinary start could read all its records.

A shared group's *slot* is its position among the shared groups. A *finding* is a line of the report
to the operator.
"""

from __future__ import annotations

import contextlib
import heapq
import secrets
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import NamedTuple

from cluster.api import MEMBERSHIP_KEY, Membership
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup, Member
from cluster.interfaces import Engine
from cluster.salvaged import mark_salvaged
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.shared.model import (
    FIRST_INSTANCE_ID,
    instance_id,
    slot_of_instance,
    topic_of_instance,
)
from node.store.replica.identity import ReplicaIdentity
from node.store.salvage.catalog import SalvagedCatalog
from node.store.salvage.partition import (
    PartitionLoss,
    has_appends,
    is_whole,
    salvage_partition,
    surviving_end,
)
from node.store.salvage.replica import StoredReplica
from node.store.salvage.shared_group import StoredSharedGroup, is_shared_group
from node.store.salvage.spare_entries import SpareEntries
from node.store.storage import keys
from node.store.storage.folder import FolderIdentity

_CATALOG_LOST = "the catalog of topics, subscriptions, users and rights is lost"
_RANGES_SHOWN_MAX = 5
_SHARED_FINDINGS_MAX = 10_000
_SHARED_ENDS_MAX = 100  # of the shared topics that were written last
_TOPICS_PER_SCAN = 256


class _PartitionEnd(NamedTuple):
    """Describes the last surviving batch of a partition. Ends sort by time."""

    time_ms: int
    next_offset: int
    partition_name: str


class Replicas:
    """Repairs the replicas in an engine. `known` is what remains of the node's identity.

    `findings` describes the losses.
    """

    def __init__(
        self, engine: Engine, known: FolderIdentity, spare: SpareEntries | None = None
    ) -> None:
        self._spare = spare
        self._engine = engine
        self._known = known
        self._rebuilt: dict[int, int] = {}  # lost entries by replica id
        self.findings: list[str] = []
        self._ends: list[_PartitionEnd] = []  # of the dedicated partitions
        self._shared_ends: list[_PartitionEnd] = []  # a heap, with the oldest first
        self._shared_findings = 0  # counts even those that `findings` omits
        self._known_topics_end = 0  # The catalog is right about the topics below this number.

    def repair(self) -> FolderIdentity:
        """Returns the identity under which the node can use the replicas."""
        salvaged = SalvagedCatalog(self._engine, self._report)
        catalog = salvaged.catalog
        me = self._identify(salvaged)
        salvaged.keep_shared_topics()
        self._known_topics_end = 0 if salvaged.is_rebuilt else catalog.numbers.next_topic
        if salvaged.lost_entries and _CATALOG_LOST not in self.findings:
            self.findings.append(
                f"the last {salvaged.lost_entries:,} changes of topics, subscriptions, users and"
                " rights are lost"
            )
        self._adopt_groups(salvaged, me)
        self._repair_groups(salvaged, me)
        omitted = self._shared_findings - _SHARED_FINDINGS_MAX
        if omitted > 0:
            self.findings.append(f"and {omitted:,} more findings about shared topics")
        salvaged.save(me.controller_replica_id)
        if salvaged.is_rebuilt:
            self._rebuilt[me.controller_replica_id] = salvaged.lost_entries
        batch = self._engine.new_batch()
        batch.put(MEMBERSHIP_KEY, Membership(catalog.cluster_id, me.controller_replica_id).encode())
        mark_salvaged(batch, self._rebuilt)
        self._engine.write(batch)
        return FolderIdentity(me.node_id, me.incarnation, catalog.cluster_id, ready=True)

    def _repair_groups(self, salvaged: SalvagedCatalog, me: Member) -> None:
        """Repairs the partitions and shared groups that the catalog places on this node."""
        catalog = salvaged.catalog
        shared_groups = catalog.shared_groups()
        incomplete = dict[int, StoredSharedGroup]()  # They may have lost whole topics.
        for group, replica in list(catalog.replicas_on(me.node_id, me.incarnation)):
            if group.group_id == CONTROLLER_GROUP_ID or not self._claim(group, replica.replica_id):
                continue
            if shared_groups is None or group.owner != shared_groups.number:
                self._repair_partition(catalog, group, replica.replica_id)
                continue
            shared = self._repair_shared(salvaged, group, replica.replica_id)
            if shared.lacks_heads:
                incomplete[group.partition] = shared
        if shared_groups is not None and (incomplete or salvaged.is_rebuilt):
            self._find_missing_instances(salvaged, incomplete, shared_groups.partitions)

    def _identify(self, salvaged: SalvagedCatalog) -> Member:
        """Returns the member that this node is, and starts an empty catalog if it is not listed. It
        prefers the database to the identity file, which has no checksum."""
        known = self._known
        members = salvaged.catalog.members()
        cluster_id = known.cluster_id
        replica_id = 0
        if (row := self._engine.get(MEMBERSHIP_KEY)) is not None:
            with contextlib.suppress(ValueError):
                membership = Membership.decode(row)
                cluster_id = membership.cluster_id
                replica_id = membership.controller_replica_id
        for member in members:
            is_named = (member.node_id, member.incarnation) == (known.node_id, known.incarnation)
            if member.controller_replica_id == replica_id or is_named:
                return member
        if not known.node_id:
            raise ValueError("neither identity.json nor the database says which node this was")
        self.findings.append(_CATALOG_LOST)
        return salvaged.start_empty(
            cluster_id or salvaged.catalog.cluster_id or secrets.token_hex(16),
            known.node_id,
            known.incarnation or secrets.token_hex(16),
        )

    def _group_ids(self, first: int) -> Iterator[int]:
        """Yields the ids of the stored groups from `first` on. Each key begins with such an id."""
        while row := next(self._engine.scan(first.to_bytes(8), b"\xff" * 8), None):
            key, _ = row
            group_id = int.from_bytes(key[:8])
            yield group_id
            first = group_id + 1

    def _report(self, name: str, finding: str) -> None:
        """Adds a finding about shared topics, of which there may be a million."""
        self._shared_findings += 1
        if self._shared_findings <= _SHARED_FINDINGS_MAX:
            self.findings.append(f"{name}: {finding}" if name else finding)

    def _adopt_groups(self, salvaged: SalvagedCatalog, me: Member) -> None:
        """Adds the stored groups that the catalog lacks to it, or deletes them. An adopted group
        loses its stored replica identity, so that `_claim` gives it the new one."""
        catalog = salvaged.catalog
        engine = self._engine
        stored_ids = list(self._group_ids(catalog.counters.next_group_id))
        unknown_ids = [group_id for group_id in stored_ids if catalog.group(group_id) is None]
        if not unknown_ids:
            return
        unknown_shared_ids = [
            group_id for group_id in unknown_ids if is_shared_group(engine, group_id)
        ]
        shared_groups = catalog.shared_groups()
        known_shared_ids = shared_groups.group_ids if shared_groups else ()
        # The new topics must not get the number of any stored shared topic.
        for group_id in (*known_shared_ids, *unknown_shared_ids):
            group = StoredSharedGroup(engine, group_id, catalog.counters.machine_version)
            salvaged.skip_topic_numbers(max(group.numbers(), default=0))
        for group_id in unknown_ids:
            batch = engine.new_batch()
            if group_id >= FIRST_INSTANCE_ID:
                self._adopt_moved(salvaged, group_id, me)
            elif group_id not in unknown_shared_ids:
                self._adopt(salvaged, group_id, me)
            elif salvaged.adopt_shared_group(group_id, me.node_id):
                batch.delete(keys.group_key(group_id, keys.IDENTITY))
            else:
                self.findings.append(f"the unknown shared group {group_id} is not in this copy")
                batch.delete_range(*keys.group_bounds(group_id))
            engine.write(batch)

    def _adopt(self, salvaged: SalvagedCatalog, group_id: int, me: Member) -> None:
        """Gives a topic to a group that the catalog lacks, or frees its id if it has no records."""
        batch = self._engine.new_batch()
        if has_appends(StoredReplica(self._engine, group_id)):
            name = salvaged.adopt(group_id, me.node_id)
            self.findings.append(f"the records of a partition with no known topic are in {name}")
            batch.delete(keys.group_key(group_id, keys.IDENTITY))
        else:
            batch.delete_range(*keys.group_bounds(group_id))
        self._engine.write(batch)

    def _adopt_moved(self, salvaged: SalvagedCatalog, group_id: int, me: Member) -> None:
        """Adopts the group of a topic that has left a shared group. Its id contains that topic's
        number, so its rows are first moved to the next ordinary group id."""
        engine = self._engine
        new_id = salvaged.catalog.counters.next_group_id
        if self._is_deleted(salvaged, topic_of_instance(group_id)):
            return
        for key, value in engine.scan(*keys.group_bounds(group_id)):
            batch = engine.new_batch()
            batch.put(new_id.to_bytes(8) + key[8:], value)
            batch.delete(key)
            engine.write(batch)
        self._adopt(salvaged, new_id, me)

    def _is_deleted(self, salvaged: SalvagedCatalog, number: int) -> bool:
        """Returns whether a topic is absent because it was deleted, and not through damage."""
        is_known = number < self._known_topics_end or salvaged.was_deleted(number)
        return is_known and salvaged.catalog.topic(number) is None

    def _claim(self, group: CatalogGroup, replica_id: int) -> bool:
        """Marks a group's data as this replica's. Returns False if it belongs to a former replica,
        which the node will delete."""
        key = keys.group_key(group.group_id, keys.IDENTITY)
        identity = ReplicaIdentity(replica_id).encode()
        is_current = self._engine.get(key) in (None, identity)
        if is_current:
            self._engine.open_batch().put(key, identity)
        return is_current

    def _repair_shared(
        self, salvaged: SalvagedCatalog, group: CatalogGroup, replica_id: int
    ) -> StoredSharedGroup:
        """Rebuilds a shared group if it is damaged, and notes where its latest topics end."""
        catalog = salvaged.catalog
        engine = self._engine
        shared = StoredSharedGroup(engine, group.group_id, group.machine_version)
        is_damaged = not shared.is_whole()
        if is_damaged and self._spare:
            self._spare.restore(shared.stored, is_only_replica=len(group.replicas) == 1)
            self._spare.restore_referenced(shared.stored, shared.referenced_terms())
            self._spare.restore_pages(engine, group.group_id)
            shared = StoredSharedGroup(engine, group.group_id, group.machine_version)
        has_cancelled_move = self._list_instances(salvaged, shared, group.partition)
        if is_damaged or has_cancelled_move:
            self._rebuild_shared(salvaged, shared, group.partition, replica_id)
        self._note_latest_ends(catalog, shared)
        return shared

    def _rebuild_shared(
        self, salvaged: SalvagedCatalog, shared: StoredSharedGroup, slot: int, replica_id: int
    ) -> None:
        """Rebuilds a shared group, and reports the losses of its log and of each instance."""
        catalog = salvaged.catalog
        lost = shared.lost_entries
        if lost or not shared.stored.recorded_last_index:
            what = f"{lost:,} entries of its log are" if lost else "the end of its log may be"
            self.findings.append(
                f"shared group {slot}: {what} lost, so any of its topics may lack"
                " its latest changes"
            )
        for instance, loss, lacks_state in shared.rebuild(
            replica_id,
            deleted=lambda number: self._is_deleted(salvaged, number),
            queues=catalog.queues_of,
        ):
            lost += len(loss.lost_offsets) + (1 if lacks_state else 0)
            if (topic := catalog.topic(instance.number)) is not None:
                for finding in _describe_instance(loss, lacks_state=lacks_state):
                    self._report(topic.name, finding)
        self._rebuilt[replica_id] = lost

    def _note_latest_ends(self, catalog: TopicCatalog, shared: StoredSharedGroup) -> None:
        ends = self._shared_ends
        for number in shared.numbers():
            if (row := shared.last_row(number)) is None:
                continue
            is_full = len(ends) >= _SHARED_ENDS_MAX
            if is_full and row.append_time_ms <= ends[0].time_ms:
                continue
            if (topic := catalog.topic(number)) is not None:
                add = heapq.heappushpop if is_full else heapq.heappush
                add(ends, _PartitionEnd(row.append_time_ms, row.next_offset, topic.name))

    def _list_instances(
        self, salvaged: SalvagedCatalog, shared: StoredSharedGroup, slot: int
    ) -> bool:
        """Makes the catalog list each of the group's partitions that has records. Returns whether
        it has cancelled a topic's move to a group of its own, because the catalog has lost that
        move."""
        sealed_count = len(shared.sealed)  # An instance is sealed while it moves.
        for number in shared.numbers():
            if (topic := salvaged.catalog.topic(number)) is None:
                if self._is_deleted(salvaged, number) or not shared.instance(number).has_records:
                    continue
                salvaged.skip_topic_numbers(number)
                name = salvaged.place_instance(number, slot)
                self._report("", f"the records of a partition with no known topic are in {name}")
            elif not topic.is_shared:
                continue
            elif topic.group_ids[0] != instance_id(number, slot):
                salvaged.place_instance(number, slot)
            if salvaged.is_rebuilt:
                shared.sealed.pop(number, None)
        return len(shared.sealed) < sealed_count

    def _find_missing_instances(
        self, salvaged: SalvagedCatalog, incomplete: dict[int, StoredSharedGroup], slots: int
    ) -> None:
        """Reports the shared topics of which nothing is left. `slots` counts the shared groups."""
        after = ""
        while True:
            next_rows = islice(salvaged.catalog.shared.rows("", after), _TOPICS_PER_SCAN)
            topics = [rows.topic for rows in next_rows]
            if not topics:
                return
            for topic in topics:
                slot = slot_of_instance(topic.group_ids[0])
                is_group_lost = slot >= slots
                if is_group_lost:
                    salvaged.place_instance(topic.number, 0)
                if is_group_lost or (slot in incomplete and not incomplete[slot].has(topic.number)):
                    self._report(topic.name, "any records that it had are lost")
            after = topics[-1].name

    def _repair_partition(
        self, catalog: TopicCatalog, group: CatalogGroup, replica_id: int
    ) -> None:
        engine = self._engine
        group_id = group.group_id
        stored = StoredReplica(engine, group_id)
        version = group.machine_version
        is_damaged = not is_whole(stored, version)
        is_alone = len(group.replicas) == 1
        if is_damaged and self._spare and self._spare.restore(stored, is_only_replica=is_alone):
            stored = StoredReplica(engine, group_id)
            is_damaged = not is_whole(stored, version)
        topic = catalog.topic(group.owner)
        assert topic is not None
        name = f"{topic.name} {group.partition}"
        if is_damaged:
            queues = catalog.queues_of(group.owner)
            loss = salvage_partition(
                stored, replica_id=replica_id, machine_version=version, queues=queues
            )
            stored = StoredReplica(engine, group_id)  # It has been rewritten.
            self._rebuilt[replica_id] = loss.lost_entries
            self.findings += (f"{name}: {finding}" for finding in _describe(loss))
        if (end := surviving_end(stored)) is not None:
            time_ms, next_offset = end
            self._ends.append(_PartitionEnd(time_ms, next_offset, name))

    def ends(self) -> Iterator[str]:
        """Says where each partition ends, beginning with those that were written last."""
        for time_ms, offset, name in sorted(self._ends + self._shared_ends, reverse=True):
            time = f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
            yield f"{name}: any records from offset {offset} on (after {time}) are not in this copy"


def _describe_instance(loss: PartitionLoss, *, lacks_state: bool) -> Iterator[str]:
    if lacks_state:
        yield "its state is lost, with any expiry and the positions of its consumers"
        yield "any records that it had before the surviving ones are lost"
    yield from _describe(loss)


def _describe(loss: PartitionLoss) -> Iterator[str]:
    if loss.is_empty:
        yield "nothing is left of it, and its offsets begin at 0 again"
    elif loss.may_lack_end:
        yield "the end of its log may be lost, so it may lack its latest changes"
    if ranges := loss.lost_offsets:
        count = sum(end - first for first, end in ranges)
        yield f"{count:,} records are lost, at the offsets {_shown(ranges)}"
    if ranges := loss.guessed_offsets:
        yield f"the records at {_shown(ranges)} may have had other offsets"
    if loss.has_guessed_outcomes:
        yield "records of recently aborted transactions may have reappeared"
    if count := loss.open_transactions:
        yield f"{count:,} transactions are open, and are aborted if their outcomes are lost"
    if loss.repeats_deliveries:
        spared = "" if loss.is_empty or loss.lost_offsets else "no record is known to be lost, but "
        yield f"{spared}consumers may receive records again"


def _shown(ranges: list[tuple[int, int]]) -> str:
    shown = [f"{first} to {end - 1}" for first, end in ranges[:_RANGES_SHOWN_MAX]]
    if len(ranges) > len(shown):
        shown.append("and more")
    return ", ".join(shown)
