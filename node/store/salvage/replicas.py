"""Makes all replicas in a copied database usable, and describes what they have lost."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator
from datetime import UTC, datetime

from cluster.api import MEMBERSHIP_KEY
from cluster.controller.model import CONTROLLER_GROUP_ID, Member
from cluster.founding import Membership
from cluster.interfaces import Engine
from cluster.salvaged import mark_salvaged
from node.store.metadata.catalog import TopicCatalog
from node.store.replica.local import REPLICA_IDENTITY
from node.store.salvage.catalog import SalvagedCatalog
from node.store.salvage.partition import (
    PartitionLoss,
    has_appends,
    is_whole,
    salvage_partition,
    surviving_end,
)
from node.store.salvage.replica import StoredReplica
from node.store.salvage.spare_entries import SpareEntries
from node.store.storage import keys
from node.store.storage.folder import FolderIdentity

_RANGES_SHOWN_MAX = 5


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
        self._ends: list[tuple[int, int, str]] = []  # the time, the next offset, the partition

    def repair(self) -> FolderIdentity:
        """Returns the identity under which the node can use the replicas."""
        salvaged = SalvagedCatalog(self._engine)
        catalog, me = salvaged.catalog, self._identify(salvaged)
        if salvaged.lost_entries and not self.findings:  # Otherwise all of it is lost.
            self.findings.append(
                f"the last {salvaged.lost_entries:,} changes of topics, subscriptions, users and"
                " rights are lost"
            )
        for group_id in list(self._group_ids(catalog.counters.next_group_id)):
            self._adopt(salvaged, group_id, me)
        salvaged.save(me.controller_replica_id)
        if salvaged.is_rebuilt:
            self._rebuilt[me.controller_replica_id] = salvaged.lost_entries
        for group, replica in catalog.replicas_on(me.node_id, me.incarnation):
            if group.group_id != CONTROLLER_GROUP_ID:
                self._repair_partition(catalog, group.group_id, replica.replica_id)
        batch = self._engine.new_batch()
        batch.put(MEMBERSHIP_KEY, Membership(catalog.cluster_id, me.controller_replica_id).encode())
        mark_salvaged(batch, self._rebuilt)
        self._engine.write(batch)
        return FolderIdentity(me.node_id, me.incarnation, catalog.cluster_id, ready=True)

    def _identify(self, salvaged: SalvagedCatalog) -> Member:
        """Prefers the database to the identity file, which has no checksum."""
        known, members = self._known, salvaged.catalog.members()
        cluster_id, replica_id = known.cluster_id, 0
        if (row := self._engine.get(MEMBERSHIP_KEY)) is not None:
            with contextlib.suppress(ValueError):
                membership = Membership.decode(row)
                cluster_id, replica_id = membership.cluster_id, membership.controller_replica_id
        for member in members:
            is_named = (member.node_id, member.incarnation) == (known.node_id, known.incarnation)
            if member.controller_replica_id == replica_id or is_named:
                return member
        if not known.node_id:
            raise ValueError("neither identity.json nor the database says which node this was")
        self.findings.append("the catalog of topics, subscriptions, users and rights is lost")
        return salvaged.found(
            cluster_id or salvaged.catalog.cluster_id or secrets.token_hex(16),
            known.node_id,
            known.incarnation or secrets.token_hex(16),
        )

    def _group_ids(self, first: int) -> Iterator[int]:
        """Yields the ids of the stored groups from `first` on."""
        while row := next(self._engine.scan(first.to_bytes(8), b"\xff" * 8), None):
            yield int.from_bytes(row[0][:8])
            first = int.from_bytes(row[0][:8]) + 1

    def _adopt(self, salvaged: SalvagedCatalog, group_id: int, me: Member) -> None:
        """Gives a topic to a group that the catalog lacks, or frees its id if it has no records."""
        batch = self._engine.new_batch()
        has_records = has_appends(StoredReplica(self._engine, group_id))
        if has_records and (name := salvaged.adopt(group_id, me.node_id)):
            self.findings.append(f"the records of a partition with no known topic are in {name}")
            batch.delete(keys.group_key(group_id, keys.IDENTITY))
        else:
            batch.delete_range(*keys.group_bounds(group_id))
        self._engine.write(batch)

    def _repair_partition(self, catalog: TopicCatalog, group_id: int, replica_id: int) -> None:
        engine, identity_key = self._engine, keys.group_key(group_id, keys.IDENTITY)
        identity, group = REPLICA_IDENTITY.pack(replica_id, False), catalog.group(group_id)
        if engine.get(identity_key) not in (None, identity):
            return  # The data belongs to a former replica, which the node will delete.
        engine.open_batch().put(identity_key, identity)
        assert group is not None
        stored, version = StoredReplica(engine, group_id), group.machine_version
        is_damaged, is_alone = not is_whole(stored, version), len(group.replicas) == 1
        if is_damaged and self._spare and self._spare.restore(stored, is_only_replica=is_alone):
            stored = StoredReplica(engine, group_id)
            is_damaged = not is_whole(stored, version)
        topic = catalog.topic(group.owner)
        assert topic is not None
        name = f"{topic.name} {group.partition}"
        if is_damaged:
            queues = [row.subscription_id for row in catalog.queues_of(group.owner)]
            loss = salvage_partition(
                stored, replica_id=replica_id, machine_version=version, queues=queues
            )
            stored = StoredReplica(engine, group_id)  # It has been rewritten.
            self._rebuilt[replica_id] = loss.lost_entries
            self.findings += (f"{name}: {one}" for one in _describe(loss))
        if (end := surviving_end(stored)) is not None:
            self._ends.append((*end, name))

    def ends(self) -> Iterator[str]:
        """Says where each partition ends, beginning with those that were written last."""
        for time_ms, offset, name in sorted(self._ends, reverse=True):
            time = f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
            yield f"{name}: any records from offset {offset} on (after {time}) are not in this copy"


def _describe(loss: PartitionLoss) -> Iterator[str]:
    if loss.is_empty:
        yield "nothing is left of it, and its offsets begin at 0 again"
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
    return ", ".join(shown) + ", and more" * (len(ranges) > len(shown))
