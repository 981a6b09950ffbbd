"""Replica sets: what is desired, what is real, and when a replica may be dropped. Pure.

A desired state changes here and is numbered by `generation`; the group's own leader makes it real
by Raft configuration changes (partition_driver.py) and reports. A replica that is no longer
desired is dropped, and its data deleted, only by a report that (a) knows the present desired state
and (b) does not contain it. The leader confirms its leadership after it has seen that desired
state and before it reports, and asks here for the desired state before each change; so no leader
can still be adding what was dropped: it would have had to ask before the desired state changed,
and then its own addition is in the report; or a newer leader asked after it, and was told of the
new desired state.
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
    tables: Tables, *, partitions: int, replication_factor: int, assignment: tuple[int, ...]
) -> CatalogRefused | None:
    """What is wrong with `create_groups`, None if nothing is."""
    if tables.partition_count + partitions > PARTITIONS_MAX:
        return _refused(
            CatalogReason.QUOTA, f"the cluster can have {PARTITIONS_MAX} partitions at most"
        )
    refused = refuse_replication(tables, replication_factor, added=len(assignment))
    if refused is not None:
        return refused
    if len(assignment) != partitions * replication_factor:
        return _refused(CatalogReason.BAD_REQUEST, f"{len(assignment)} replicas assigned")
    for node_id in sorted(set(assignment)):
        member = tables.member(node_id)
        if member is None or member.state != MemberState.ACTIVE:
            return _refused(CatalogReason.STALE, f"node {node_id} is not active")
    for at in range(0, len(assignment), replication_factor):
        if len(set(assignment[at : at + replication_factor])) != replication_factor:
            return _refused(CatalogReason.BAD_REQUEST, "two replicas of a partition on one node")
    return None


def refuse_replication(tables: Tables, factor: int, *, added: int) -> CatalogRefused | None:
    """`added`: how many more replicas there would be."""
    if not 1 <= factor <= REPLICATION_FACTOR_MAX:
        return _refused(
            CatalogReason.BAD_CONFIG,
            f"replication_factor is not within 1 to {REPLICATION_FACTOR_MAX}",
        )
    if tables.replica_count + added > REPLICAS_MAX:
        return _refused(
            CatalogReason.QUOTA, f"the cluster can have {REPLICAS_MAX} replicas at most"
        )
    if factor > sum(member.state == MemberState.ACTIVE for member in tables.members()):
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
    """`assignment`: node ids, replication_factor for each group in order; in each the
    first is the preferred leader. Answers the groups' ids. Part of the command that puts their
    owner, which has asked `refuse_groups`."""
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
    """Their nodes delete what they have of them. Part of the command that drops the owner."""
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
    wrong = _wrong_in(tables, group, command)
    if wrong is not None:
        return wrong
    group = _with_desired_state(tables, group, command.node_ids, command.learner_node_ids)
    return desired_replicas(group)


def report_configuration(tables: Tables, command: ReportConfiguration) -> CatalogReply:
    group = tables.group(command.group_id)
    if group is None:
        return _refused(CatalogReason.GROUP_NOT_FOUND, f"no group {command.group_id}")
    if not command.voters:
        return _refused(CatalogReason.BAD_REQUEST, "a configuration has voters")
    if command.index < group.observed.index:
        return desired_replicas(group)  # an older leader's report, overtaken
    observed = ObservedReplicas(
        index=command.index,
        term=command.term,
        generation=max(command.generation, group.observed.generation),
        voters=command.voters,
        voters_outgoing=command.voters_outgoing,
        learners=command.learners,
    )
    if not _same_but_for_place(observed, group.observed):
        group = replace(group, observed=observed)
        tables.put(group)
    elif tables.counters.machine_version < features.RECOVERED_REPORTS:
        return desired_replicas(group)  # even if only now the leader knows the desired state
    if command.generation == group.generation:
        drop_unneeded(tables, group)
    return desired_replicas(group)


def note_recovery(tables: Tables, command: NoteRecovery) -> CatalogReply:
    group = tables.group(command.group_id)
    if group is None:
        return _refused(CatalogReason.GROUP_NOT_FOUND, f"no group {command.group_id}")
    observed = group.observed
    if tables.counters.machine_version >= features.RECOVERED_REPORTS:
        # What goes on may have fewer entries and terms than the lost ones had, and reports of them.
        observed = replace(observed, index=0, term=0)
    tables.put(replace(group, recovered_at_ms=tables.counters.wall_ms, observed=observed))
    return Done()


def desired_replicas(group: CatalogGroup) -> DesiredReplicas:
    return DesiredReplicas(
        group_id=group.group_id,
        generation=group.generation,
        desired=group.desired,
        desired_learners=group.desired_learners,
    )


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
    """Every desired replica on the node that is not of this incarnation gets a successor that is,
    in the same place. Answers {replica_id: its successor's}."""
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
        if not gone:
            continue
        old = gone[0].replica_id
        new = tables.take_number("next_replica_id")
        replaced[old] = new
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
    return replaced


def drop_unneeded(tables: Tables, group: CatalogGroup) -> None:
    """Drop replicas that are neither desired nor real. Only after a report that knew the desired
    state."""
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
    """Put the desired state; replicas that exist on the nodes, leaving ones too, are taken as they
    are."""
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


def _wrong_in(
    tables: Tables, group: CatalogGroup, command: SetDesiredReplicas
) -> CatalogRefused | None:
    voters, learners = command.node_ids, command.learner_node_ids
    everyone = (*voters, *learners)
    if not voters or len(voters) > REPLICATION_FACTOR_MAX or len(set(everyone)) != len(everyone):
        return _refused(CatalogReason.BAD_REQUEST, f"bad replica set {voters}, learners {learners}")
    if group.group_id != CONTROLLER_GROUP_ID and learners:
        return _refused(CatalogReason.BAD_REQUEST, "only the controller has desired learners")
    if group.group_id == CONTROLLER_GROUP_ID:
        members = [member.node_id for member in tables.members()]
        if sorted(everyone) != members:
            return _refused(
                CatalogReason.STALE, f"every member takes part in the controller: {members}"
            )
    before = (*group.desired_nodes(), *(group.node_of(r) for r in group.desired_learners))
    added = [node_id for node_id in everyone if node_id not in before]
    for node_id in added:
        member = tables.member(node_id)
        if member is None:
            return _refused(CatalogReason.STALE, f"node {node_id} is no member")
        if group.group_id != CONTROLLER_GROUP_ID and member.state != MemberState.ACTIVE:
            return _refused(CatalogReason.STALE, f"node {node_id} is {member.state.name}")
    if tables.replica_count + len(added) > REPLICAS_MAX:
        return _refused(
            CatalogReason.QUOTA, f"the cluster has {REPLICAS_MAX} replicas, the maximum"
        )
    return None


def _nodes_of(group: CatalogGroup) -> tuple[tuple[int, ...], tuple[int, ...]]:
    return group.desired_nodes(), tuple(group.node_of(r) for r in group.desired_learners)


def _same_but_for_place(new: ObservedReplicas, old: ObservedReplicas) -> bool:
    return replace(new, index=old.index, term=old.term) == old


def _refused(reason: CatalogReason, message: str) -> CatalogRefused:
    return CatalogRefused(reason=reason, message=message)
