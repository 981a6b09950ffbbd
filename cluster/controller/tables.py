"""The catalog tables that the cluster itself needs, and their lookups.

This module holds no policy. Code that extends the catalog adds tables in a subclass, and defines
the owners of groups there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from cluster import features
from cluster.controller.commands import AppliedBatch, CatalogReply
from cluster.controller.model import (
    CONTROLLER_GROUP_ID,
    GONE_MEMBERS_MAX,
    CatalogGroup,
    Counters,
    GoneMember,
    GroupOwner,
    Member,
    MemberState,
    Operation,
    OperationState,
    Replica,
)
from cluster.controller.table import Table
from cluster.pages import Pages

_AHEAD_MS_MAX = 3_000
_APPLIED_BATCHES_MAX = 4_096


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """The ids of the rows that one or more commands changed, without duplicates.

    A listed group that can no longer be looked up has been deleted. A node is listed if its member
    row or its replicas changed. `version` is the catalog's after the changes. `everything` is set
    after a restore, when any row may have changed.
    """

    version: int
    nodes: tuple[int, ...] = ()
    groups: tuple[int, ...] = ()
    everything: bool = False


class Tables:
    """All rows of the catalog. They change only through `put` and `drop`, which select the table by
    the row's type.

    `edits` rises with each change of a row in memory, other than a tombstone or a number that is
    taken. Unlike the version, it ignores pages, which may change thousands of times per second. It
    differs between nodes, and serves caches.
    """

    edits = 0

    def __init__(self) -> None:
        self.pages = Pages()  # for the rows of a subclass that are too many for memory
        self.decode_page: Callable[[bytes], Any] = bytes
        self._clear()

    def _clear(self) -> None:
        """Creates empty tables."""
        self.edits += 1
        self._tables: dict[type[Any], Table[Any]] = {}
        self._counters = self._add(Table("counters", Counters, lambda _: 0, block_rows=1))
        self._counters.follow(self._counters_changed)
        self.counters = Counters()
        self.version = self.counters.version
        self._members = self._add(Table("members", Member, lambda row: row.node_id, block_rows=64))
        self._gone = self._add(
            Table(
                "gone",
                GoneMember,
                lambda row: row.number,
                block_rows=256,
                rows_max=GONE_MEMBERS_MAX,
            )
        )
        self._groups = self._add(
            Table("groups", CatalogGroup, lambda row: row.group_id, block_rows=64)
        )
        self._operations = self._add(
            Table("operations", Operation, lambda row: row.number, block_rows=64)
        )
        self._batches = self._add(
            Table("recent_batches", AppliedBatch, block_rows=64, rows_max=_APPLIED_BATCHES_MAX)
        )
        self.applied_batches = self._batches.unique(lambda row: row.batch_id)
        self._gone_by_identity = self._gone.unique(lambda row: (row.node_id, row.incarnation))
        self._operation_by_id = self._operations.unique(lambda row: row.operation_id)
        self.replica_count = 0  # over all groups
        self._node_replicas: dict[int, dict[int, int]] = {}
        self._preferred: dict[int, int] = {}
        self._sizes: dict[tuple[int, int], int] = {}  # groups by owner and number of desired voters
        self._unsettled: dict[int, None] = {}
        self._former_parents: dict[int, int] = {}
        self._members.follow(self._node_changed)
        self._gone.follow(self._gone_changed)
        self._groups.follow(self._group_changed)
        self.changed = False
        self._notified_version = 0
        self._changed_nodes: dict[int, None] = {}
        self._changed_groups: dict[int, None] = {}

    def _add[Row](self, table: Table[Row]) -> Table[Row]:
        self._tables[table.row_type] = table
        return table

    def rows_of[Row](self, row_type: type[Row]) -> Mapping[int, Row]:
        """Returns the rows of one table by number."""
        return self._tables[row_type].rows

    def tables(self) -> list[Table[Any]]:
        """Returns the tables in the order in which they were added."""
        return list(self._tables.values())

    # --- group owners, implemented by a subclass -------------------------------------------------

    def owner(self, number: int) -> GroupOwner | None:
        return None

    def owners(self) -> Sequence[GroupOwner]:
        """Returns all owners, ordered by number."""
        return ()

    def is_pinned(self, group: CatalogGroup) -> bool:
        """Returns whether the group's owner needs the replicas to stay where they are for now."""
        return False

    # --- lookups ---------------------------------------------------------------------------------

    def _counters_changed(self, _old: Counters | None, new: Counters | None) -> None:
        self.counters = new or Counters()
        self.version = self.counters.version

    @property
    def cluster_id(self) -> str:
        """The cluster id, which is empty until the cluster is founded."""
        return self.counters.cluster_id

    def member(self, node_id: int) -> Member | None:
        return self._members.rows.get(node_id)

    def members(self) -> list[Member]:
        """Returns all members, ordered by node id."""
        return self._members.sorted_rows()

    def machines(self) -> list[Member]:
        """Returns worker 0 of each machine, ordered by node id."""
        return [member for member in self.members() if not member.parent_id]

    def active_machine_count(self) -> int:
        return sum(member.state == MemberState.ACTIVE for member in self.machines())

    def machine_of(self, node_id: int) -> int:
        """Returns the machine of a present or former member. An unknown id is returned as it is."""
        member = self._members.rows.get(node_id)
        if member is None:
            return self._former_parents.get(node_id) or node_id
        return member.machine_id

    def desired_machines(self, group: CatalogGroup) -> tuple[int, ...]:
        """Returns the machines of the desired voters, with the preferred leader's first."""
        return tuple(map(self.machine_of, group.desired_nodes()))

    def workers_of(self, node_id: int) -> list[Member]:
        """Returns the members of a machine, with worker 0 first. For the id of another worker, it
        returns that worker alone."""
        return [m for m in self.members() if node_id in (m.node_id, m.parent_id)]

    def is_current(self, node_id: int, incarnation: str) -> bool:
        """Returns whether this is the node's current incarnation."""
        member = self._members.rows.get(node_id)
        return member is not None and member.incarnation == incarnation

    def is_gone(self, node_id: int, incarnation: str) -> bool:
        """Returns whether this incarnation was removed or replaced by a later one."""
        return (node_id, incarnation) in self._gone_by_identity

    def gone_members(self) -> list[GoneMember]:
        return list(self._gone.rows.values())

    def was_member(self, node_id: int) -> bool:
        """Returns whether the node is or has been a member."""
        return node_id in self._members.rows or any(
            row.node_id == node_id for row in self._gone.rows.values()
        )

    def group(self, group_id: int) -> CatalogGroup | None:
        return self._groups.rows.get(group_id)

    def is_group_deleted(self, group_id: int) -> bool:
        """Returns whether the group once existed and is gone. A group that this node has not
        learned of yet does not count as deleted."""
        return 0 < group_id < self.counters.next_group_id and self.group(group_id) is None

    def groups(self) -> list[CatalogGroup]:
        """Returns all groups, ordered by id. The controller is first."""
        return self._groups.sorted_rows()

    def groups_on(self, node_id: int) -> list[CatalogGroup]:
        """Returns the groups with a replica on any incarnation of the node, ordered by id."""
        numbers = sorted(set(self._node_replicas.get(node_id, {}).values()))
        return [self._groups.rows[number] for number in numbers]

    def groups_on_machine(self, node_id: int) -> list[CatalogGroup]:
        """Like `groups_on`, but includes the node's present and former workers."""
        numbers = {
            group_id
            for holder, held in self._node_replicas.items()
            if node_id in (holder, self.machine_of(holder))
            for group_id in held.values()
        }
        return [self._groups.rows[number] for number in sorted(numbers)]

    def replicas_on(self, node_id: int, incarnation: str) -> list[tuple[CatalogGroup, Replica]]:
        """Returns the replicas that this incarnation should hold, ordered by replica id."""
        found = []
        for replica_id, group_id in sorted(self._node_replicas.get(node_id, {}).items()):
            group = self._groups.rows[group_id]
            replica = group.replica(replica_id)
            assert replica is not None, f"replica {replica_id} is not in group {group_id}"
            if replica.incarnation == incarnation:
                found.append((group, replica))
        return found

    def replica_count_on(self, node_id: int) -> int:
        """Counts the node's partition replicas. Departing ones count until they are dropped."""
        controller = self.group(CONTROLLER_GROUP_ID)
        own = sum(one.node_id == node_id for one in controller.replicas) if controller else 0
        return len(self._node_replicas.get(node_id, ())) - own

    def is_replicated_as_asked(self, owner: GroupOwner) -> bool:
        """Returns whether each of the owner's groups desires as many voters as its factor."""
        return self._sizes.get((owner.number, owner.replication_factor)) == len(owner.group_ids)

    def preferred_count_on(self, node_id: int) -> int:
        """Counts the groups whose preferred leader is on the node."""
        return self._preferred.get(node_id, 0)

    def nodes_with_replicas(self) -> list[int]:
        """Returns the nodes that have replicas, including former members."""
        return sorted(self._node_replicas)

    def unsettled_groups(self) -> list[CatalogGroup]:
        """Returns the groups whose observed replicas differ from the desired, ordered by id."""
        return [self._groups.rows[group_id] for group_id in sorted(self._unsettled)]

    def operation(self, operation_id: str) -> Operation | None:
        return self._operation_by_id.get(operation_id)

    def operations(self) -> list[Operation]:
        """Returns all operations by number, which is the order in which they started."""
        return self._operations.sorted_rows()

    def running_operations(self) -> list[Operation]:
        return [row for row in self.operations() if row.state == OperationState.RUNNING]

    @property
    def partition_count(self) -> int:
        """The number of groups, excluding the controller."""
        return len(self._groups.rows) - (1 if CONTROLLER_GROUP_ID in self._groups.rows else 0)

    # --- changes ---------------------------------------------------------------------------------

    def put(self, row: object) -> None:
        """Inserts a row, replacing any with the same number."""
        table = self._tables[type(row)]
        table.put(row)
        self.changed = True
        self.edits += not table.rows_max

    def drop(self, row: object) -> None:
        self._tables[type(row)].drop(row)
        self.changed = True
        self.edits += 1

    def take_number(self, counter: str, count: int = 1, *, of: type[Any] = Counters) -> int:
        """Allocates `count` numbers that are never reused, and returns the first. `of` is the row
        type of the single-row table that holds the counter."""
        row = self._tables[of].rows.get(0) or of()
        number: int = getattr(row, counter)
        self._tables[of].put(replace(row, **{counter: number + count}))
        self.changed = True
        return number

    def stamp(self, *, log_time_ms: int, wall_ms: int) -> None:
        """Advances the catalog's times. Wall time goes back only if it was far ahead. Unlike `put`,
        this does not count as a change."""
        now = self.counters
        log_time_ms = max(now.log_time_ms, log_time_ms)
        if now.machine_version < features.TIME_CORRECTION or now.wall_ms - wall_ms <= _AHEAD_MS_MAX:
            wall_ms = max(now.wall_ms, wall_ms)
        if (log_time_ms, wall_ms) != (now.log_time_ms, now.wall_ms):
            self._counters.put(replace(now, log_time_ms=log_time_ms, wall_ms=wall_ms))

    def remember_batch(self, batch_id: str, replies: tuple[CatalogReply, ...]) -> None:
        """Keeps a batch's replies for its repeats. This does not count as a change."""
        number = max(self._batches.rows, default=0) + 1
        self._batches.put(AppliedBatch(number=number, batch_id=batch_id, replies=replies))

    def take_changes(self) -> Changes | None:
        """Returns the changes since the last call, or None if there were none.

        The result may list no rows. It is still needed by callers that wait for a version.
        """
        if self.version == self._notified_version:
            return None
        self._notified_version = self.version
        nodes, self._changed_nodes = self._changed_nodes, {}
        groups, self._changed_groups = self._changed_groups, {}
        return Changes(
            version=self.version, nodes=tuple(sorted(nodes)), groups=tuple(sorted(groups))
        )

    def _node_changed(self, old: Member | None, new: Member | None) -> None:
        for row in (old, new):
            if row is not None:
                self._changed_nodes[row.node_id] = None

    def _gone_changed(self, old: GoneMember | None, new: GoneMember | None) -> None:
        """Indexes the latest tombstone of each id. The oldest tombstones are dropped first."""
        if new is not None:
            self._former_parents[new.node_id] = new.parent_id
        elif old is not None and all(
            row is old or row.node_id != old.node_id for row in self._gone.rows.values()
        ):
            del self._former_parents[old.node_id]

    def _group_changed(self, old: CatalogGroup | None, new: CatalogGroup | None) -> None:
        if old is not None:
            self._unindex_group(old)
        if new is not None:
            self._index_group(new)
        for group in (old, new):
            if group is not None:
                self._changed_groups[group.group_id] = None
                for replica in group.replicas:
                    self._changed_nodes[replica.node_id] = None

    def _index_group(self, group: CatalogGroup) -> None:
        self.replica_count += len(group.replicas)
        for replica in group.replicas:
            on_node = self._node_replicas.setdefault(replica.node_id, {})
            on_node[replica.replica_id] = group.group_id
        leader = group.node_of(group.desired[0])
        self._preferred[leader] = self._preferred.get(leader, 0) + 1
        size = group.owner, len(group.desired)
        self._sizes[size] = self._sizes.get(size, 0) + 1
        if not group.is_settled():
            self._unsettled[group.group_id] = None

    def _unindex_group(self, group: CatalogGroup) -> None:
        self.replica_count -= len(group.replicas)
        for replica in group.replicas:
            del self._node_replicas[replica.node_id][replica.replica_id]
            if not self._node_replicas[replica.node_id]:
                del self._node_replicas[replica.node_id]
        self._preferred[group.node_of(group.desired[0])] -= 1
        size = group.owner, len(group.desired)
        if count := self._sizes.pop(size) - 1:
            self._sizes[size] = count
        self._unsettled.pop(group.group_id, None)
