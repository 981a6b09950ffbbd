"""Pure functions that compute the progress of running operations and decide when they end.

The desired states drive the actual work (plan.py); this module only compares and reports. Progress
is counted in replicas or groups. `steps_total` is the amount of work first seen, and grows if more
appears.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.controller import commands as c
from cluster.controller.catalog import Catalog
from cluster.controller.losses import is_lost, leaves_controller_able, names_of, owner_names_of
from cluster.controller.model import (
    CONTROLLER_GROUP_ID,
    MESSAGE_CHARS_MAX,
    WAITS,
    CatalogGroup,
    MemberState,
    Operation,
    OperationKind,
    OperationState,
)
from cluster.controller.plan import ClusterView, balancing_moves, full_machines, worker_loads
from cluster.controller.worker_placement import machine_loads

_Planner = Callable[[Catalog, ClusterView, Operation], list[c.CatalogCommand]]


def plan_operations(catalog: Catalog, view: ClusterView) -> list[c.CatalogCommand]:
    """Returns commands that update or finish operations, and that remove fully drained nodes."""
    commands: list[c.CatalogCommand] = []
    for operation in catalog.running_operations():
        planner = _PLANNERS.get(operation.kind)
        if planner is not None:
            commands += planner(catalog, view, operation)
    return commands


def _add_node(catalog: Catalog, view: ClusterView, operation: Operation) -> list[c.CatalogCommand]:
    member = catalog.member(operation.node_id)
    if member is None:
        return [_failed(operation, "NODE_NOT_FOUND", "the node was removed")]
    controller = catalog.group(CONTROLLER_GROUP_ID)
    assert controller is not None, "a founded cluster has its controller group"
    if member.controller_replica_id not in controller.observed.members():
        return _progress(operation, left=1, text="joining the controller group")
    if operation.node_id not in view.alive:
        return _progress(operation, left=1, text="the node is silent")
    if member.state != MemberState.ACTIVE:
        return [_failed(operation, "OPERATION_CONFLICT", "the node is drained")]
    coming = [
        group
        for group in _partitions_on(catalog, operation.node_id)
        if not group.is_settled() and not is_lost(catalog, group)
    ]
    left = len(coming) + _unplanned_replicas(catalog, view, member.node_id)
    left += _imbalance(catalog, view)
    if not left:
        return [_succeeded(operation, _remaining_shortage(catalog, view, operation.node_id))]
    text = f"{left} replicas to move"
    if operation.node_id in view.full:
        text += "; its disk is full: enlarge it, or add another node"
    return _progress(operation, left=left, text=text)


def _remaining_shortage(catalog: Catalog, view: ClusterView, added_node_id: int) -> str:
    """Tells the operator about the disks that are still full when a node has been added."""
    if added_node_id in view.full:
        return "its disk has no room for more"
    if not (full := full_machines(catalog, view)):
        return ""
    nodes = ", ".join(f"node {node_id}" for node_id in full)
    return (
        f"the disks are still full on {nodes}. Unless space returns within a minute, move the"
        " topics that `quorumq cluster health` names with `quorumq cluster move-replica`"
    )


def _drain_node(
    catalog: Catalog, view: ClusterView, operation: Operation
) -> list[c.CatalogCommand]:
    member = catalog.member(operation.node_id)
    if member is None:
        return [_failed(operation, "NODE_NOT_FOUND", "the node was removed")]
    if member.state == MemberState.DRAINED:
        return [_succeeded(operation)]
    if member.state == MemberState.ACTIVE:
        return [_failed(operation, "OPERATION_CONFLICT", "the node was made active")]
    return _drain_progress(catalog, view, operation)


def _remove_node(
    catalog: Catalog, view: ClusterView, operation: Operation
) -> list[c.CatalogCommand]:
    member = catalog.member(operation.node_id)
    if member is not None and member.incarnation == operation.incarnation:
        if member.state == MemberState.DRAINED:
            if not leaves_controller_able(catalog, member.node_id, view.alive):
                text = f"{WAITS}without this node the controller has no majority of live voters"
                return _progress(operation, left=1, text=text)
            return [c.RemoveMember(node_id=member.node_id, incarnation=member.incarnation)]
        if member.state == MemberState.ACTIVE:
            return [_failed(operation, "OPERATION_CONFLICT", "the node was made active")]
        return _drain_progress(catalog, view, operation)
    return _replace_removed_replicas(catalog, view, operation)


def _replace_removed_replicas(
    catalog: Catalog, view: ClusterView, operation: Operation
) -> list[c.CatalogCommand]:
    """Tracks the re-creation of a removed node's replicas on other nodes."""
    node_id = operation.node_id
    orphaned = [
        group
        for group in _partitions_on(catalog, node_id)
        if any(
            node_id in (replica.node_id, catalog.machine_of(replica.node_id))
            and not catalog.is_current(replica.node_id, replica.incarnation)
            for replica in group.replicas
        )
    ]
    left = _permanent_blockers(catalog, view, orphaned)
    if left is None:
        return _progress(operation, left=len(orphaned), text=f"{len(orphaned)} replicas to move")
    if _awaits_controller_change(catalog, view):
        return _progress(operation, left=1, text="leaving the controller group")
    return [_succeeded(operation, left)]


def _awaits_controller_change(catalog: Catalog, view: ClusterView) -> bool:
    """Returns whether a removed node still votes in the controller, which could lose its majority
    if that node were stopped. A change that needs a dead node is not awaited."""
    group = catalog.group(CONTROLLER_GROUP_ID)
    assert group is not None, "a founded cluster has its controller group"
    voters = (group.node_of(replica_id) for replica_id in group.observed.voters)
    has_removed_voter = any(catalog.member(node_id) is None for node_id in voters)
    return has_removed_voter and view.dead.isdisjoint(group.desired_nodes())


def _permanent_blockers(
    catalog: Catalog, view: ClusterView, unfinished: list[CatalogGroup]
) -> str | None:
    """Returns None while any of the groups can make progress, and otherwise a message for the
    operator that says what blocks them.

    An operation does not wait for such blockers, because they can last indefinitely: dead nodes
    may never return, and are removed one at a time.
    """
    usable = {member.node_id for member in catalog.members()} - view.dead - view.full
    eligible = set(worker_loads(catalog, usable))
    lost, stopped, crowded = list[CatalogGroup](), list[CatalogGroup](), 0
    for group in unfinished:
        if is_lost(catalog, group):
            lost.append(group)
        elif is_lost(catalog, group, without=view.dead):
            stopped.append(group)
        elif _lacks_target_node(catalog, group, eligible):
            crowded += 1
        else:
            return None
    left = []
    if crowded:
        left.append(f"{crowded} partitions have a replica less until you add a node")
    if stopped:
        names = names_of(catalog, stopped)
        left.append(f"no majority is up of {names}: start the nodes that are down, or remove them")
    if lost:
        left.append(f"no majority is left of {names_of(catalog, lost)}")
    return "; ".join(left)


def _lacks_target_node(catalog: Catalog, group: CatalogGroup, eligible: set[int]) -> bool:
    """Returns whether the group lacks a replica although each machine in `eligible` already has
    one, and all of those are voters."""
    owner = catalog.owner(group.owner)
    assert owner is not None, f"group {group.group_id} belongs to nobody"
    there = [
        replica
        for replica in group.replicas
        if replica.replica_id in group.desired
        and catalog.is_current(replica.node_id, replica.incarnation)
    ]
    return (
        len(there) < owner.replication_factor
        and eligible.issubset(catalog.machine_of(replica.node_id) for replica in there)
        and all(replica.replica_id in group.observed.voters for replica in there)
    )


def _move_replica(
    catalog: Catalog, view: ClusterView, operation: Operation
) -> list[c.CatalogCommand]:
    owner = catalog.owner(operation.owner)
    if owner is None:
        return [_deleted(operation)]
    group = catalog.group(owner.group_ids[operation.partition])
    assert group is not None, f"{owner.name} lacks partition {operation.partition}"
    if operation.to_node_id not in catalog.desired_machines(group):
        return [_failed(operation, "OPERATION_CONFLICT", "the replica was desired elsewhere since")]
    if group.is_settled():
        return [_succeeded(operation)]
    if is_lost(catalog, group):
        return [_failed(operation, "OPERATION_CONFLICT", "the partition lost its majority")]
    return _progress(operation, left=1, text="the new replica catches up")


def _alter_replication(
    catalog: Catalog, view: ClusterView, operation: Operation
) -> list[c.CatalogCommand]:
    owner = catalog.owner(operation.owner)
    if owner is None:
        return [_deleted(operation)]
    unfinished = []
    for group_id in owner.group_ids:
        group = catalog.group(group_id)
        assert group is not None, f"{owner.name} lacks group {group_id}"
        if len(group.desired) != owner.replication_factor or not group.is_settled():
            unfinished.append(group)
    left = _permanent_blockers(catalog, view, unfinished)
    if left is None:
        text = f"{len(unfinished)} partitions to change"
        return _progress(operation, left=len(unfinished), text=text)
    return [_succeeded(operation, left)]


def _redrive(catalog: Catalog, _view: ClusterView, operation: Operation) -> list[c.CatalogCommand]:
    """Fails a redrive whose owner was deleted. Otherwise its executor reports the progress."""
    return [_deleted(operation)] if catalog.owner(operation.owner) is None else []


_PLANNERS: dict[OperationKind, _Planner] = {
    OperationKind.ADD_NODE: _add_node,
    OperationKind.DRAIN_NODE: _drain_node,
    OperationKind.REMOVE_NODE: _remove_node,
    OperationKind.MOVE_REPLICA: _move_replica,
    OperationKind.ALTER_REPLICATION: _alter_replication,
    OperationKind.REDRIVE: _redrive,
}


def _drain_progress(
    catalog: Catalog, view: ClusterView, operation: Operation
) -> list[c.CatalogCommand]:
    groups = _partitions_on(catalog, operation.node_id)
    eligible = worker_loads(catalog, view.eligible).keys()
    stuck = []
    for group in groups:
        nodes = catalog.desired_machines(group)
        owner = catalog.owner(group.owner)
        is_surplus = owner is not None and len(nodes) > owner.replication_factor
        if operation.node_id in nodes and eligible <= set(nodes) and not is_surplus:
            stuck.append(group)
    text = f"{len(groups)} replicas to move"
    if stuck:
        text = (
            f"{WAITS}{len(stuck)} of {len(groups)} replicas have no node to move to."
            f" {_drain_remedy(catalog, view, operation.node_id, stuck)}"
        )
    elif stalled := [ids for group in groups if (ids := _missed_nodes(catalog, view, group))]:
        names = " and ".join(f"node {one}" for one in sorted(set().union(*stalled)))
        text = (
            f"{WAITS}{len(stalled)} of {len(groups)} replicas cannot move, because their"
            f" partitions have no majority. Start {names}"
        )
    return _progress(operation, left=len(groups), text=text)


def _missed_nodes(catalog: Catalog, view: ClusterView, group: CatalogGroup) -> set[int]:
    """Returns the machines of a group's silent voters, unless the others are a majority."""
    voters = [group.node_of(replica_id) for replica_id in group.observed.voters]
    silent = [node_id for node_id in voters if node_id not in view.alive]
    if 2 * len(silent) < len(voters):
        return set()
    return set(map(catalog.machine_of, silent))


def _drain_remedy(
    catalog: Catalog, view: ClusterView, node_id: int, stuck: list[CatalogGroup]
) -> str:
    """Names the nodes that could take replicas but for their state, or else the topics that have
    too many replicas for the remaining nodes."""
    active = worker_loads(catalog, [member.node_id for member in catalog.members()])
    alive = worker_loads(catalog, view.alive)
    unfit = [
        one for one in active if any(one not in catalog.desired_machines(group) for group in stuck)
    ]
    if unfit:
        remedies = (
            f"free disk space on node {one}" if one in alive else f"start node {one}"
            for one in sorted(unfit)
        )
        return f"Add a node, or {', or '.join(remedies)}"
    return (
        f"Add a node, or run `quorumq cluster drain {node_id} --lower-replication` to lower the"
        f" replication factor of {owner_names_of(catalog, stuck)}"
    )


def _partitions_on(catalog: Catalog, node_id: int) -> list[CatalogGroup]:
    return [g for g in catalog.groups_on_machine(node_id) if g.group_id != CONTROLLER_GROUP_ID]


def _unplanned_replicas(catalog: Catalog, view: ClusterView, node_id: int) -> int:
    """Counts the working groups that lack a replica which some node could take. A group that gains
    two replicas may give the first one to the new node, and the second to an older one."""
    if node_id not in view.eligible:
        return 0
    machines = worker_loads(catalog, view.eligible).keys()
    return sum(
        len(group.desired) < owner.replication_factor
        and not machines <= set(catalog.desired_machines(group))
        and view.eligible.issuperset(group.desired_nodes())
        and view.leader_of(group.group_id) != 0
        for owner in catalog.owners()
        for group in map(catalog.group, owner.group_ids)
        if group is not None
    )


def _imbalance(catalog: Catalog, view: ClusterView) -> int:
    """Estimates how many replicas must move for an even load. Returns 0 if no move would help."""
    lost = [group.group_id for group in catalog.unsettled_groups() if is_lost(catalog, group)]
    if not balancing_moves(catalog, view, moves_max=1, fixed=lost):
        return 0
    loads = [load.replicas for load in machine_loads(worker_loads(catalog, view.alive))]
    even = sum(loads) // len(loads)
    return max(1, sum(max(0, even - load) for load in loads))


def _progress(operation: Operation, *, left: int, text: str) -> list[c.CatalogCommand]:
    total = max(operation.steps_total, operation.steps_done + left)
    done = total - left
    text = text[:MESSAGE_CHARS_MAX]  # A longer text would never equal the one that is stored.
    if (operation.steps_done, operation.steps_total, operation.progress) == (done, total, text):
        return []
    return [
        c.UpdateOperation(
            operation_id=operation.operation_id,
            steps_done=done,
            steps_total=total,
            progress=text,
        )
    ]


def _succeeded(operation: Operation, message: str = "") -> c.CatalogCommand:
    return c.FinishOperation(
        operation_id=operation.operation_id, state=OperationState.SUCCEEDED, message=message
    )


def _deleted(operation: Operation) -> c.CatalogCommand:
    text = f"{operation.owner_name} was deleted"
    return _failed(operation, c.CatalogReason.GROUP_NOT_FOUND, text)


def _failed(operation: Operation, reason: str, message: str) -> c.CatalogCommand:
    return c.FinishOperation(
        operation_id=operation.operation_id,
        state=OperationState.FAILED,
        reason=reason,
        message=message,
    )
