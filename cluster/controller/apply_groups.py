"""Pure handlers for the desired and observed replica sets, and the rule for dropping a replica.

Each change of a group's desired state increments its `generation`. The group's own leader carries
it out through Raft configuration changes (partition_driver.py) and reports the result. A replica
that is no longer desired is dropped, and its data deleted, only after a report that has the current
generation and does not contain it.

This guarantees that no leader can still be adding a dropped replica. A leader confirms its
leadership after reading the desired state and before reporting, and it fetches the desired state
from the catalog before each change. If it fetched before the desired state changed, its addition is
in the report. Any leader that fetches later receives the new desired state.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from cluster.controller.commands import (
    CatalogReason,
    CatalogRefused,
    CatalogReply,
    DesiredReplicas,
    Done,
    NoteRecovery,
    ReplaceReplica,
    ReportConfiguration,
    SetDesiredReplicas,
)
from cluster.controller.model import (
    CONTROLLER_GROUP_ID,
    PARTITIONS_MAX,
    REPLICAS_MAX,
    REPLICATION_FACTOR_MAX,
    CatalogGroup,
    GroupOwner,
    MemberState,
    ObservedReplicas,
    Replica,
)
from cluster.controller.tables import Tables


def refuse_groups(
    tables: Tables,
    *,
    partitions: int,
    replication_factor: int,
    assignment: tuple[int, ...],
    is_limited: bool = True,
) -> CatalogRefused | None:
    """Validates the arguments of `create_groups`. Returns the rejection, or None. Without
    `is_limited`, the groups may exceed the cluster's limits on partitions and replicas."""
    if is_limited and tables.partition_count + partitions > PARTITIONS_MAX:
        return _refused(
            CatalogReason.QUOTA, f"the cluster can have {PARTITIONS_MAX} partitions at most"
        )
    refused = refuse_replication(
        tables, replication_factor, added=len(assignment) if is_limited else 0
    )
    if refused is not None:
        return refused
    if len(assignment) != partitions * replication_factor:
        return _refused(CatalogReason.BAD_REQUEST, f"{len(assignment)} replicas assigned")
    for node_id in sorted(set(assignment)):
        member = tables.member(node_id)
        if member is None or not member.takes_replicas:
            return _refused(CatalogReason.STALE, f"node {node_id} is not active")
    for at in range(0, len(assignment), replication_factor):
        if _shares_a_machine(tables, assignment[at : at + replication_factor]):
            return _refused(CatalogReason.BAD_REQUEST, "two replicas of a partition on one node")
    return None


def refuse_replication(tables: Tables, factor: int, *, added: int) -> CatalogRefused | None:
    """Validates a replication factor that would create `added` more replicas."""
    if not 1 <= factor <= REPLICATION_FACTOR_MAX:
        return _refused(
            CatalogReason.BAD_CONFIG,
            f"replication_factor is not within 1 to {REPLICATION_FACTOR_MAX}",
        )
    if added > 0 and tables.replica_count + added > REPLICAS_MAX:
        return _refused(
            CatalogReason.QUOTA, f"the cluster can have {REPLICAS_MAX} replicas at most"
        )
    if factor > tables.active_machine_count():
        return _refused(CatalogReason.NOT_ENOUGH_NODES, f"{factor} active nodes are needed")
    return None


def create_groups(
    tables: Tables,
    *,
    owner: int,
    replication_factor: int,
    assignment: tuple[int, ...],
    first_partition: int = 0,
) -> tuple[int, ...]:
    """Creates an owner's groups and returns their ids.

    `assignment` lists `replication_factor` node ids for each group in order, with the preferred
    leader first. The caller is the command that stores the owner, and must have checked
    `refuse_groups`.
    """
    partitions = len(assignment) // replication_factor
    first_group = tables.take_number("next_group_id", partitions)
    first_replica = tables.take_number("next_replica_id", len(assignment))
    incarnations = {node_id: _incarnation(tables, node_id) for node_id in dict.fromkeys(assignment)}
    all_replicas = [
        Replica(replica_id=replica_id, node_id=node_id, incarnation=incarnations[node_id])
        for replica_id, node_id in enumerate(assignment, start=first_replica)
    ]
    machine_version = tables.counters.machine_version
    for partition in range(partitions):
        first = partition * replication_factor
        replicas = tuple(all_replicas[first : first + replication_factor])
        ids = tuple(replica.replica_id for replica in replicas)
        tables.put(
            CatalogGroup(
                group_id=first_group + partition,
                owner=owner,
                partition=first_partition + partition,
                generation=1,
                founding=ids,
                desired=ids,
                desired_learners=(),
                replicas=replicas,
                observed=ObservedReplicas(voters=tuple(sorted(ids))),
                machine_version=machine_version,
            )
        )
    return tuple(range(first_group, first_group + partitions))


def delete_groups(tables: Tables, owner: GroupOwner) -> None:
    """Deletes an owner's groups, as part of the command that drops it. Their nodes then delete the
    replicas."""
    for group_id in owner.group_ids:
        group = tables.group(group_id)
        assert group is not None, f"{owner.name} lacks group {group_id}"
        tables.drop(group)


def set_desired_replicas(tables: Tables, command: SetDesiredReplicas) -> CatalogReply:
    group = tables.group(command.group_id)
    if group is None:
        return _refused(CatalogReason.GROUP_NOT_FOUND, f"no group {command.group_id}")
    if command.generation not in (0, group.generation):
        if _nodes_of(group) == (command.node_ids, command.learner_node_ids):
            return desired_replicas(group)
        return _refused(
            CatalogReason.STALE, f"group {group.group_id} is at generation {group.generation}"
        )
    rejection = _refuse_desired_state(tables, group, command)
    if rejection is not None:
        return rejection
    group = _with_desired_state(tables, group, command.node_ids, command.learner_node_ids)
    return desired_replicas(group)


def report_configuration(tables: Tables, command: ReportConfiguration) -> CatalogReply:
    group = tables.group(command.group_id)
    if group is None:
        return _refused(CatalogReason.GROUP_NOT_FOUND, f"no group {command.group_id}")
    if not command.voters:
        return _refused(CatalogReason.BAD_REQUEST, "a configuration has voters")
    if command.index < group.observed.index:
        return desired_replicas(group)  # a superseded report from an earlier leader
    observed = ObservedReplicas(
        index=command.index,
        term=command.term,
        generation=max(command.generation, group.observed.generation),
        voters=command.voters,
        voters_outgoing=command.voters_outgoing,
        learners=command.learners,
    )
    if not _same_except_position(observed, group.observed):
        group = replace(group, observed=observed)
        tables.put(group)
    elif tables.counters.machine_version < features.RECOVERED_REPORTS:
        # Older machine versions stop here, even if only this report knows the desired state.
        return desired_replicas(group)
    if command.generation == group.generation:
        drop_unneeded(tables, group)
    return desired_replicas(group)


def note_recovery(tables: Tables, command: NoteRecovery) -> CatalogReply:
    group = tables.group(command.group_id)
    if group is None:
        return _refused(CatalogReason.GROUP_NOT_FOUND, f"no group {command.group_id}")
    mark_recovered(tables, group, tables.counters.wall_ms)
    return Done()


def mark_recovered(tables: Tables, group: CatalogGroup, at_ms: int) -> None:
    observed = group.observed
    if tables.counters.machine_version >= features.RECOVERED_REPORTS:
        # The surviving replica may have a lower index and term than the lost ones last reported.
        observed = replace(observed, index=0, term=0)
    tables.put(replace(group, recovered_at_ms=at_ms, observed=observed))


def desired_replicas(group: CatalogGroup) -> DesiredReplicas:
    return DesiredReplicas(
        group_id=group.group_id,
        generation=group.generation,
        desired=group.desired,
        desired_learners=group.desired_learners,
    )


def least_loaded_worker(tables: Tables, machine_id: int) -> int:
    """Returns the worker of a member machine that should receive its next replica."""
    staying = [worker.node_id for worker in tables.workers_of(machine_id) if not worker.is_retiring]
    return min(staying, key=tables.replica_count_on)


def new_replica(tables: Tables, node_id: int) -> Replica:
    return Replica(
        replica_id=tables.take_number("next_replica_id"),
        node_id=node_id,
        incarnation=_incarnation(tables, node_id),
    )


def _incarnation(tables: Tables, node_id: int) -> str:
    member = tables.member(node_id)
    assert member is not None, f"replica for node {node_id}, which is no member"
    return member.incarnation


def replace_gone_replicas(tables: Tables, node_id: int, incarnation: str) -> dict[int, int]:
    """Replaces each desired replica on an earlier incarnation of the node with a new one in the
    same position. Returns a map from the old replica ids to the new."""
    replaced: dict[int, int] = {}
    for group in tables.groups_on(node_id):
        desired = (*group.desired, *group.desired_learners)
        gone = [
            replica
            for replica in group.replicas
            if replica.node_id == node_id
            and replica.incarnation != incarnation
            and replica.replica_id in desired
        ]
        assert len(gone) <= 1, f"group {group.group_id} wants two replicas on node {node_id}"
        if gone:
            old = gone[0].replica_id
            replaced[old] = _put_successor(tables, group, old, node_id, incarnation)
    return replaced


def replace_replica(tables: Tables, command: ReplaceReplica) -> CatalogReply:
    group = tables.group(command.group_id)
    if group is None or command.replica_id not in (*group.desired, *group.desired_learners):
        return Done()
    old = group.replica(command.replica_id)
    member = None if old is None else tables.member(old.node_id)
    if old is None or member is None or member.incarnation != old.incarnation:
        return _refused(CatalogReason.STALE, f"replica {command.replica_id} is on a former node")
    new = _put_successor(tables, group, old.replica_id, old.node_id, old.incarnation)
    if group.group_id == CONTROLLER_GROUP_ID:
        tables.put(replace(member, controller_replica_id=new))
    return Done()


def _put_successor(
    tables: Tables, group: CatalogGroup, old: int, node_id: int, incarnation: str
) -> int:
    """Puts a new replica in the position of a desired one, and returns its id."""
    new = tables.take_number("next_replica_id")
    successor = Replica(replica_id=new, node_id=node_id, incarnation=incarnation)
    tables.put(
        replace(
            group,
            generation=group.generation + 1,
            desired=tuple(new if r == old else r for r in group.desired),
            desired_learners=tuple(new if r == old else r for r in group.desired_learners),
            replicas=(*group.replicas, successor),
        )
    )
    return new


def drop_unneeded(tables: Tables, group: CatalogGroup) -> None:
    """Drops the replicas that are neither desired nor observed. This is safe only after a report
    with the current generation."""
    dropped = group.unneeded()
    if not dropped:
        return
    kept = tuple(replica for replica in group.replicas if replica not in dropped)
    tables.put(replace(group, replicas=kept))


def _with_desired_state(
    tables: Tables,
    group: CatalogGroup,
    node_ids: tuple[int, ...],
    learner_node_ids: tuple[int, ...],
) -> CatalogGroup:
    """Stores a new desired state. It reuses the nodes' existing replicas, even departing ones."""
    current = {
        replica.node_id: replica.replica_id
        for replica in group.replicas
        if replica.replica_id in (*group.desired, *group.desired_learners)
        or tables.is_current(replica.node_id, replica.incarnation)
    }
    added: list[Replica] = []
    ids: list[int] = []
    for node_id in (*node_ids, *learner_node_ids):
        if node_id not in current:
            replica = new_replica(tables, node_id)
            added.append(replica)
            current[node_id] = replica.replica_id
        ids.append(current[node_id])
    desired, learners = tuple(ids[: len(node_ids)]), tuple(ids[len(node_ids) :])
    if (desired, learners) == (group.desired, group.desired_learners):
        return group
    group = replace(
        group,
        generation=group.generation + 1,
        desired=desired,
        desired_learners=learners,
        replicas=(*group.replicas, *added),
    )
    tables.put(group)
    return group


def _refuse_desired_state(
    tables: Tables, group: CatalogGroup, command: SetDesiredReplicas
) -> CatalogRefused | None:
    voters, learners = command.node_ids, command.learner_node_ids
    everyone = (*voters, *learners)
    if not voters or len(voters) > REPLICATION_FACTOR_MAX or len(set(everyone)) != len(everyone):
        return _refused(CatalogReason.BAD_REQUEST, f"bad replica set {voters}, learners {learners}")
    if _shares_a_machine(tables, voters):
        return _refused(CatalogReason.BAD_REQUEST, f"two of the replicas {voters} are on one node")
    if tables.is_pinned(group):
        message = f"the replicas of group {group.group_id} are being copied: try again shortly"
        return _refused(CatalogReason.OPERATION_CONFLICT, message)
    if group.group_id != CONTROLLER_GROUP_ID and learners:
        return _refused(CatalogReason.BAD_REQUEST, "only the controller has desired learners")
    if group.group_id == CONTROLLER_GROUP_ID:
        members = [member.node_id for member in tables.members()]
        if sorted(everyone) != members:
            return _refused(
                CatalogReason.STALE, f"every member takes part in the controller: {members}"
            )
        if any(tables.machine_of(node_id) != node_id for node_id in voters):
            return _refused(CatalogReason.BAD_REQUEST, "only worker 0 votes in the controller")
    before = (*group.desired_nodes(), *(group.node_of(r) for r in group.desired_learners))
    added = [node_id for node_id in everyone if node_id not in before]
    for node_id in added:
        member = tables.member(node_id)
        if member is None:
            return _refused(CatalogReason.STALE, f"node {node_id} is no member")
        if group.group_id != CONTROLLER_GROUP_ID and member.state != MemberState.ACTIVE:
            return _refused(CatalogReason.STALE, f"node {node_id} is {member.state.name}")
        if group.group_id != CONTROLLER_GROUP_ID and member.is_retiring:
            return _refused(CatalogReason.STALE, f"worker {node_id} is retiring")
    if added and tables.replica_count + len(added) > REPLICAS_MAX:
        return _refused(
            CatalogReason.QUOTA, f"the cluster has {REPLICAS_MAX} replicas, the maximum"
        )
    return None


def _shares_a_machine(tables: Tables, node_ids: tuple[int, ...]) -> bool:
    return len(set(map(tables.machine_of, node_ids))) != len(node_ids)


def _nodes_of(group: CatalogGroup) -> tuple[tuple[int, ...], tuple[int, ...]]:
    return group.desired_nodes(), tuple(group.node_of(r) for r in group.desired_learners)


def _same_except_position(new: ObservedReplicas, old: ObservedReplicas) -> bool:
    return replace(new, index=old.index, term=old.term) == old


def _refused(reason: CatalogReason, message: str) -> CatalogRefused:
    return CatalogRefused(reason=reason, message=message)
