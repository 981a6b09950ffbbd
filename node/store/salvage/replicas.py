"""Makes all replicas in a copy of a damaged database usable.

A partition's rows do not say which topic they belong to, or whether this node still had to store
them. Only the catalog does, and it may be damaged too. `Replicas.repair` therefore works in order:

1. It rebuilds the catalog (catalog.py), and finds out which of its members this node is.
2. It adds the stored groups that the catalog has lost to the catalog (unknown_groups.py).
3. It repairs each group that the catalog places on this node (group_repair.py).
4. It saves the catalog, and marks the replicas that it has rebuilt as salvaged.

Each step adds what it finds to be lost to a report for the operator (losses.py).
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator

from cluster.api import MEMBERSHIP_KEY, Membership
from cluster.controller.model import CONTROLLER_GROUP_ID, Member
from cluster.interfaces import Engine
from cluster.salvaged import mark_salvaged
from node.store.replica.identity import ReplicaIdentity
from node.store.salvage.catalog import SalvagedCatalog
from node.store.salvage.group_repair import GroupRepair
from node.store.salvage.losses import LossReport, PartitionEnds
from node.store.salvage.spare_entries import SpareEntries
from node.store.salvage.unknown_groups import UnknownGroups
from node.store.storage import keys
from node.store.storage.folder import FolderIdentity

_CATALOG_LOST = "the catalog of topics, subscriptions, users and rights is lost"


class Replicas:
    """Repairs the replicas in an engine. `known` is what remains of the node's identity file."""

    def __init__(
        self, engine: Engine, known: FolderIdentity, spare: SpareEntries | None = None
    ) -> None:
        self._engine = engine
        self._known = known
        self._spare = spare
        self._report = LossReport()
        self._ends = PartitionEnds()

    @property
    def findings(self) -> list[str]:
        """The losses that `repair` has found, as lines for the operator."""
        return self._report.findings

    def ends(self) -> Iterator[str]:
        """Says where each partition ends, beginning with those that were written last."""
        return self._ends.describe()

    def repair(self) -> FolderIdentity:
        """Returns the identity under which the node can use the replicas."""
        salvaged = SalvagedCatalog(self._engine, self._report.add_for_shared_topic)
        me = self._identify(salvaged)
        salvaged.keep_shared_topics()
        self._report_lost_catalog_changes(salvaged)

        UnknownGroups(self._engine, salvaged, me.node_id, self._report).add_or_delete()
        lost_by_replica = self._repair_groups(salvaged, me)
        self._report.add_count_of_omitted()

        self._save(salvaged, me, lost_by_replica)
        return FolderIdentity(me.node_id, me.incarnation, salvaged.catalog.cluster_id, ready=True)

    def _identify(self, salvaged: SalvagedCatalog) -> Member:
        """Returns the member that this node is, and starts an empty catalog if it is not listed. It
        prefers the database to the identity file, which has no checksum."""
        known = self._known
        members = salvaged.catalog.members()
        membership = self._stored_membership()
        for member in members:
            is_in_database = member.controller_replica_id == membership.controller_replica_id
            is_in_file = member.node_id == known.node_id and member.incarnation == known.incarnation
            if is_in_database or is_in_file:
                return member
        if not known.node_id:
            raise ValueError("neither identity.json nor the database says which node this was")
        self._report.add(_CATALOG_LOST)
        cluster_id = membership.cluster_id or salvaged.catalog.cluster_id or secrets.token_hex(16)
        incarnation = known.incarnation or secrets.token_hex(16)
        return salvaged.start_empty(cluster_id, known.node_id, incarnation)

    def _stored_membership(self) -> Membership:
        """Returns what the database says. If that is lost, only the cluster's id may be known."""
        unknown = Membership(self._known.cluster_id or "", 0)
        row = self._engine.get(MEMBERSHIP_KEY)
        if row is None:
            return unknown
        try:
            return Membership.decode(row)
        except ValueError:
            return unknown

    def _report_lost_catalog_changes(self, salvaged: SalvagedCatalog) -> None:
        if salvaged.lost_entries and _CATALOG_LOST not in self.findings:
            self._report.add(
                f"the last {salvaged.lost_entries:,} changes of topics, subscriptions, users and"
                " rights are lost"
            )

    def _repair_groups(self, salvaged: SalvagedCatalog, me: Member) -> dict[int, int]:
        """Returns the number of lost entries of each replica that was rebuilt, by replica id."""
        repair = GroupRepair(self._engine, salvaged, self._spare, self._report, self._ends)
        shared_groups = salvaged.catalog.shared_groups()
        own_replicas = list(salvaged.catalog.replicas_on(me.node_id, me.incarnation))
        for group, replica in own_replicas:
            if group.group_id == CONTROLLER_GROUP_ID:
                continue
            identity_key = keys.group_key(group.group_id, keys.IDENTITY)
            identity = ReplicaIdentity(replica.replica_id).encode()
            if self._engine.get(identity_key) not in (None, identity):
                continue  # The data belongs to a former replica, and the node will delete it.
            self._engine.open_batch().put(identity_key, identity)
            if shared_groups is not None and group.owner == shared_groups.number:
                repair.repair_shared_group(group, replica.replica_id)
            else:
                repair.repair_partition(group, replica.replica_id)
        if shared_groups is not None:
            repair.report_missing_shared_topics(shared_groups.partitions)
        return repair.lost_by_replica

    def _save(self, salvaged: SalvagedCatalog, me: Member, lost_by_replica: dict[int, int]) -> None:
        salvaged.save(me.controller_replica_id)
        if salvaged.is_rebuilt:
            lost_by_replica[me.controller_replica_id] = salvaged.lost_entries
        membership = Membership(salvaged.catalog.cluster_id, me.controller_replica_id)
        batch = self._engine.new_batch()
        batch.put(MEMBERSHIP_KEY, membership.encode())
        mark_salvaged(batch, lost_by_replica)
        self._engine.write(batch)
