"""A pure function from the catalog and node liveness to the controller leader's next commands.

Planning is level-triggered. It compares the observed state with the desired state, keeps no state
of its own, and plans a few changes at a time. The caller applies those commands before planning
again. Replicas move for these reasons, in order of priority:

1. Their node is no longer a member.
2. The target node of a move has died or has a full disk.
3. The replication factor has changed.
4. Their node is draining.
5. A node has been added.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from cluster import features
from cluster.controller import commands as c
from cluster.controller.catalog import Catalog
from cluster.controller.model import (
    CONTROLLER_GROUP_ID,
    CatalogGroup,
    Member,
    MemberState,
    OperationKind,
)
from cluster.controller.placement import (
    NodeLoad,
    VoterCandidate,
    assign,
    controller_voters,
    rebalance_moves,
    replacement,
    surplus,
)

MOVES_MAX = 4  # groups whose replicas may be moving at the same time

_MemberTest = Callable[[Member | None], bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The controller leader's view of the nodes.

    alive       nodes that are currently responding, including its own
    dead        nodes that have been silent for so long that others should take over their work
    full        live nodes without disk space for more data
    leader_of   returns the node of a group's leader, or 0 if none is known
    """

    alive: frozenset[int]
    dead: frozenset[int]
    leader_of: Callable[[int], int]
    full: frozenset[int] = frozenset()

    @property
    def homes(self) -> frozenset[int]:
        """The nodes that appear able to receive a replica."""
        return self.alive - self.full


def assign_groups(
    catalog: Catalog,
    *,
    partitions: int,
    replication_factor: int,
    rotation: int,
    homes: frozenset[int],
    alive: frozenset[int],
) -> tuple[int, ...]:
    """Returns the `assignment` of new groups for apply_groups.create_groups.

    It uses `homes`, the live nodes with disk space, if there are enough. Otherwise it falls back to
    all live nodes and then to all active ones, since a group can start with only a majority. See
    placement.assign for `rotation`. Raises ValueError if there are too few nodes.
    """
    loads = node_loads(catalog)
    for wanted in (homes, alive):
        found = [load for load in loads if load.node_id in wanted]
        if len(found) >= replication_factor:
            loads = found
            break
    sets = assign(
        loads,
        partitions=partitions,
        replication_factor=replication_factor,
        rotation=rotation,
    )
    return tuple(node_id for node_ids in sets for node_id in node_ids)


def node_loads(catalog: Catalog) -> list[NodeLoad]:
    """Returns the load of each node that may receive replicas."""
    return [
        NodeLoad(
            node_id=member.node_id,
            zone=member.zone,
            replicas=catalog.replica_count_on(member.node_id),
            leaders=catalog.preferred_count_on(member.node_id),
        )
        for member in catalog.members()
        if member.state == MemberState.ACTIVE
    ]


def plan(catalog: Catalog, view: ClusterView) -> list[c.CatalogCommand]:
    """Returns commands in proposal order. One rejected as STALE is planned again next round."""
    if not catalog.cluster_id:
        return []
    moves = Moves(catalog, view)
    commands: list[c.CatalogCommand] = [
        *_plan_versions(catalog),
        *_plan_controller_voters(catalog, view),
    ]
    moves.leave_nodes(lambda member: member is None)
    moves.redirect_blocked_moves()
    moves.fit_replication()
    moves.leave_nodes(lambda member: member is not None and member.state != MemberState.ACTIVE)
    if any(row.kind == OperationKind.ADD_NODE for row in catalog.running_operations()):
        moves.rebalance()
    return [*commands, *moves.commands, *_plan_drained_nodes(catalog)]


class Moves:
    """Plans new desired states for partitions, within the limit on concurrent moves."""

    def __init__(self, catalog: Catalog, view: ClusterView) -> None:
        self.commands: list[c.CatalogCommand] = []
        self._catalog = catalog
        self._view = view
        self._zones = {member.node_id: member.zone for member in catalog.members()}
        self._loads = {
            load.node_id: load for load in node_loads(catalog) if load.node_id in view.homes
        }
        self._touched: dict[int, None] = {}
        moving = [group for group in catalog.unsettled_groups() if self._is_progressing(group)]
        self._free_slots = MOVES_MAX - len(moving)

    def leave_nodes(self, leaving: _MemberTest) -> None:
        """Moves replicas off each node for which `leaving(member)` is true. `member` is None for a
        node that is no longer a member."""
        for node_id in self._catalog.nodes_with_replicas():
            if not leaving(self._catalog.member(node_id)):
                continue
            for group in self._catalog.groups_on(node_id):
                if self._free_slots <= 0:
                    return
                if self._may_move(group) and node_id in group.desired_nodes():
                    self._replace(group, node_id)

    def redirect_blocked_moves(self) -> None:
        """Redirects moves whose target node has died or has no disk space.

        The new replica holds nothing yet, so nothing is lost. A voter on such a node stays desired
        if the change can proceed without it, because its node may return with the data.
        """
        for group in self._catalog.unsettled_groups():
            if group.group_id == CONTROLLER_GROUP_ID:
                continue
            for node_id in self._awaited_nodes(group):
                member = self._catalog.member(node_id)
                active = member is not None and member.state == MemberState.ACTIVE
                blocked = node_id in self._view.dead | self._view.full or not active
                if blocked and self._free_slots > 0:
                    self._replace(group, node_id)
                    break

    def fit_replication(self) -> None:
        for owner in self._catalog.owners():
            for group_id in owner.group_ids:
                group = self._catalog.group(group_id)
                assert group is not None, f"{owner.name} lacks group {group_id}"
                difference = owner.replication_factor - len(group.desired)
                if difference == 0 or self._free_slots <= 0 or not self._may_move(group):
                    continue
                nodes = group.desired_nodes()
                if difference < 0:
                    given_up = surplus(nodes, list(self._loads.values()), self._zones)
                    self._set_desired(group, tuple(n for n in nodes if n != given_up))
                elif (added := self._target(nodes)) is not None:
                    self._set_desired(group, (*nodes, added))

    def rebalance(self) -> None:
        if self._free_slots <= 0:
            return
        groups = {
            group.group_id: group.desired_nodes()
            for group in self._catalog.groups()
            if group.group_id != CONTROLLER_GROUP_ID
        }
        fixed = [g.group_id for g in self._catalog.unsettled_groups()]
        moves = rebalance_moves(
            groups,
            eligible=list(self._loads),
            zones=self._zones,
            moves_max=self._free_slots,
            fixed=[*fixed, *self._touched],
        )
        for move in moves:
            group = self._catalog.group(move.group_id)
            assert group is not None, f"group {move.group_id} to be moved is not there"
            nodes = tuple(move.to_node if n == move.from_node else n for n in group.desired_nodes())
            self._set_desired(group, nodes)

    def _replace(self, group: CatalogGroup, node_id: int) -> None:
        nodes = group.desired_nodes()
        target = self._target(tuple(n for n in nodes if n != node_id))
        if target is not None and target != node_id:
            self._set_desired(group, tuple(target if n == node_id else n for n in nodes))

    def _target(self, staying: tuple[int, ...]) -> int | None:
        return replacement(staying, list(self._loads.values()), self._zones)

    def _set_desired(self, group: CatalogGroup, node_ids: tuple[int, ...]) -> None:
        self._touched[group.group_id] = None
        self._free_slots -= 1
        for node_id in node_ids:
            if node_id in self._loads and node_id not in group.desired_nodes():
                load = self._loads[node_id]
                self._loads[node_id] = replace(load, replicas=load.replicas + 1)
        self.commands.append(
            c.SetDesiredReplicas(
                group_id=group.group_id, generation=group.generation, node_ids=node_ids
            )
        )

    def _may_move(self, group: CatalogGroup) -> bool:
        return (
            group.group_id != CONTROLLER_GROUP_ID
            and group.group_id not in self._touched
            and group.is_settled()
        )

    def _is_progressing(self, group: CatalogGroup) -> bool:
        """Returns whether a group's move has no visible obstacle. A blocked move does not occupy a
        slot, so that a few stuck groups cannot stall a drain."""
        return (
            group.group_id != CONTROLLER_GROUP_ID
            and self._view.leader_of(group.group_id) != 0
            and all(node_id in self._view.homes for node_id in self._awaited_nodes(group))
        )

    def _awaited_nodes(self, group: CatalogGroup) -> list[int]:
        """Returns the nodes of the desired replicas that are not voters yet.

        Nodes that are down or full are included too if the rest are not a majority, because the
        leader then postpones the change of voters (partition_driver.py).
        """
        coming = [
            group.node_of(replica_id)
            for replica_id in group.desired
            if replica_id not in group.observed.voters
        ]
        lacking = [n for n in group.desired_nodes() if n not in self._view.homes]
        if self._view.leader_of(group.group_id) and 2 * len(lacking) >= len(group.desired):
            coming += lacking
        return coming


def _plan_controller_voters(catalog: Catalog, view: ClusterView) -> list[c.CatalogCommand]:
    group = catalog.group(CONTROLLER_GROUP_ID)
    assert group is not None, "a founded cluster has its controller group"
    members = catalog.members()
    candidates = [
        VoterCandidate(
            node_id=member.node_id,
            zone=member.zone,
            eligible=member.state == MemberState.ACTIVE,
            alive=member.node_id not in view.dead,
        )
        for member in catalog.machines()
    ]
    voters = controller_voters(candidates, group.desired_nodes())
    learners = tuple(m.node_id for m in members if m.node_id not in voters)
    if (set(voters), set(learners)) == (
        set(group.desired_nodes()),
        {group.node_of(replica_id) for replica_id in group.desired_learners},
    ):
        return []
    return [
        c.SetDesiredReplicas(
            group_id=CONTROLLER_GROUP_ID,
            generation=group.generation,
            node_ids=voters,
            learner_node_ids=learners,
        )
    ]


def _plan_versions(catalog: Catalog) -> list[c.CatalogCommand]:
    """Raises the machine version and feature level once every member supports the higher one. Until
    then, all releases in a rolling upgrade apply commands by the same rules and cannot diverge."""
    members, in_force = catalog.members(), catalog.counters
    commands: list[c.CatalogCommand] = []
    version = min(features.MACHINE_VERSION, *(member.machine_version_max for member in members))
    if version > in_force.machine_version:
        commands.append(c.SetCatalogMachineVersion(version=version))
    level = min(member.feature_level_max for member in members)
    if level > in_force.feature_level:
        commands.append(c.SetFeatureLevel(level=level))
    return commands


def _plan_drained_nodes(catalog: Catalog) -> list[c.CatalogCommand]:
    return [
        c.SetMemberState(node_id=member.node_id, state=MemberState.DRAINED)
        for member in catalog.members()
        if member.state == MemberState.DRAINING and not catalog.replica_count_on(member.node_id)
    ]
