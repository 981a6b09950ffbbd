"""Pure handlers for the commands that found the cluster and add, replace, drain or remove nodes."""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from cluster.controller.apply_groups import replace_gone_replicas
from cluster.controller.commands import (
    Announcement,
    CatalogReason,
    CatalogRefused,
    CatalogReply,
    Done,
    Found,
    Founded,
    MemberRegistered,
    RegisterMember,
    RemoveMember,
    SetCatalogMachineVersion,
    SetFeatureLevel,
    SetMemberState,
)
from cluster.controller.model import (
    ALL_WORKERS_MAX,
    CONTROLLER_GROUP_ID,
    ENDPOINT_CHARS_MAX,
    MEMBERS_MAX,
    NODE_ID_MAX,
    ZONE_CHARS_MAX,
    CatalogGroup,
    GoneMember,
    Member,
    MemberState,
    ObservedReplicas,
    Replica,
    known_machine_version,
)
from cluster.controller.tables import Tables

_TRANSITIONS: dict[MemberState, tuple[MemberState, ...]] = {
    MemberState.ACTIVE: (MemberState.DRAINING,),
    MemberState.DRAINING: (MemberState.DRAINED, MemberState.ACTIVE),
    MemberState.DRAINED: (MemberState.ACTIVE, MemberState.DRAINING),
}


def found(tables: Tables, command: Found) -> CatalogReply:
    if tables.cluster_id:
        if tables.cluster_id == command.cluster_id:
            return Founded(cluster_id=command.cluster_id)
        return _refused(CatalogReason.OPERATION_CONFLICT, "another cluster was founded already")
    node_ids = [announcement.node_id for announcement in command.members]
    if not command.cluster_id or not node_ids or len(node_ids) > MEMBERS_MAX:
        return _refused(CatalogReason.BAD_REQUEST, "a cluster needs an id and 1 to 64 members")
    if node_ids != sorted(set(node_ids)):
        return _refused(CatalogReason.BAD_REQUEST, f"node ids not rising: {node_ids}")
    for announcement in command.members:
        problem = _validation_error(announcement)
        if problem or announcement.parent_id:
            return _refused(CatalogReason.BAD_REQUEST, problem or "only worker 0 can be a founder")
    common = min(member.machine_version_max for member in command.members)
    tables.put(
        replace(
            tables.counters,
            cluster_id=command.cluster_id,
            machine_version=known_machine_version(common),
            feature_level=min(member.feature_level_max for member in command.members),
        )
    )
    first = tables.take_number("next_replica_id", len(node_ids))
    assert first == 1, f"replica ids given before the founding: {first}"
    replicas = []
    for replica_id, announcement in enumerate(command.members, start=1):
        tables.put(_member(tables, announcement, replica_id, MemberState.ACTIVE))
        replicas.append(_replica(replica_id, announcement))
    voters = tuple(range(1, len(node_ids) + 1))
    tables.put(
        CatalogGroup(
            group_id=CONTROLLER_GROUP_ID,
            owner=0,
            partition=0,
            generation=1,
            founding=voters,
            desired=voters,
            desired_learners=(),
            replicas=tuple(replicas),
            observed=ObservedReplicas(voters=voters),
            machine_version=common,
        )
    )
    return Founded(cluster_id=command.cluster_id)


def register_member(tables: Tables, command: RegisterMember) -> CatalogReply:
    announced = command.member
    problem = _validation_error(announced)
    if problem:
        return _refused(CatalogReason.BAD_REQUEST, problem)
    if tables.is_gone(announced.node_id, announced.incarnation):
        return _refused(
            CatalogReason.MEMBER_GONE,
            f"node {announced.node_id} incarnation {announced.incarnation} was removed or replaced",
        )
    active_version = tables.counters.machine_version
    if not announced.machine_version_min <= active_version <= announced.machine_version_max:
        return _refused(
            CatalogReason.MACHINE_VERSION,
            f"the cluster is at machine version {active_version}, node {announced.node_id} knows"
            f" {announced.machine_version_min} to {announced.machine_version_max}",
        )
    level = tables.counters.feature_level
    if announced.feature_level_max < level:
        return _refused(
            CatalogReason.MACHINE_VERSION,
            f"features of level {level} are in use, node {announced.node_id} knows those up to"
            f" {announced.feature_level_max}",
        )
    refused = refuse_worker(tables, announced) or _refuse_taken_id(tables, announced)
    if refused is not None:
        return refused
    old = tables.member(announced.node_id)
    if old is None:
        if not announced.parent_id and len(tables.machines()) >= MEMBERS_MAX:
            return _refused(
                CatalogReason.QUOTA, f"the cluster has {MEMBERS_MAX} members, the maximum"
            )
        if len(tables.members()) >= ALL_WORKERS_MAX:
            return _refused(
                CatalogReason.QUOTA, f"the cluster has {ALL_WORKERS_MAX} workers, the maximum"
            )
        return _join(tables, announced)
    if old.incarnation != announced.incarnation:
        return _rejoin_empty(tables, old, announced)
    member = _member(tables, announced, old.controller_replica_id, old.state)
    member = replace(member, joined_at_ms=old.joined_at_ms)
    if member != old:
        tables.put(member)
    return _registered(tables, member, joined=False)


def refuse_worker(tables: Tables, announced: Announcement) -> CatalogRefused | None:
    """Returns why a worker other than worker 0 cannot register yet, or None.

    The member that forwards a registration checks this too, which keeps the attempts of a waiting
    worker out of the log.
    """
    if not announced.parent_id:
        return None
    if tables.counters.machine_version < features.WORKERS:
        return _refused(
            CatalogReason.OPERATION_CONFLICT,
            f"several workers need machine version {features.WORKERS}: upgrade all nodes",
        )
    parent = tables.member(announced.parent_id)
    is_gone = tables.is_gone(announced.node_id, announced.incarnation)
    if (parent is None or parent.parent_id) and not is_gone:
        return _refused(
            CatalogReason.NODE_NOT_FOUND, f"the cluster has no node {announced.parent_id}"
        )
    return None


def _refuse_taken_id(tables: Tables, announced: Announcement) -> CatalogRefused | None:
    """Keeps an id on one machine for as long as it has replicas, which a new holder inherits."""
    node_id = announced.node_id
    machine_id = tables.machine_of(node_id)
    if machine_id == (announced.parent_id or node_id) or not tables.groups_on(node_id):
        return None
    holder = "another node" if machine_id == node_id else f"a worker of node {machine_id}"
    return _refused(CatalogReason.ALREADY_EXISTS, f"the id {node_id} belongs to {holder}")


def set_member_state(tables: Tables, command: SetMemberState) -> CatalogReply:
    member = tables.member(command.node_id)
    if member is None or member.parent_id:
        return _refused(CatalogReason.NODE_NOT_FOUND, f"the cluster has no node {command.node_id}")
    if member.state == command.state:
        return Done()
    if command.state not in _TRANSITIONS[member.state]:
        return _refused(
            CatalogReason.OPERATION_CONFLICT,
            f"node {member.node_id} is {member.state.name}, and cannot become {command.state.name}",
        )
    if command.state == MemberState.DRAINED and holds_partitions(tables, member.node_id):
        return _refused(CatalogReason.STALE, f"node {member.node_id} still holds replicas")
    if command.state == MemberState.DRAINING and not _others_active(tables, member.node_id):
        return _refused(
            CatalogReason.NOT_ENOUGH_NODES, f"node {member.node_id} is the only active one"
        )
    put_machine_state(tables, member.node_id, command.state)
    return Done()


def put_machine_state(tables: Tables, machine_id: int, state: MemberState) -> None:
    for worker in tables.workers_of(machine_id):
        tables.put(replace(worker, state=state))


def remove_member(tables: Tables, command: RemoveMember) -> CatalogReply:
    member = tables.member(command.node_id)
    if member is None or command.incarnation not in ("", member.incarnation):
        if command.incarnation and tables.is_gone(command.node_id, command.incarnation):
            return Done()
        return _refused(CatalogReason.NODE_NOT_FOUND, f"the cluster has no node {command.node_id}")
    if member.parent_id:
        if not command.force and (
            not member.is_retiring or holds_partitions(tables, member.node_id)
        ):
            return _refused(CatalogReason.STALE, f"worker {member.node_id} has not retired")
    elif not _others_active(tables, member.node_id):
        return _refused(CatalogReason.NOT_ENOUGH_NODES, "the last active node cannot be removed")
    elif not command.force:
        if member.state != MemberState.DRAINED:
            return _refused(
                CatalogReason.OPERATION_CONFLICT, f"node {member.node_id} is not drained"
            )
        if holds_partitions(tables, member.node_id):
            return _refused(
                CatalogReason.OPERATION_CONFLICT, f"node {member.node_id} holds replicas"
            )
    leaving = tables.workers_of(member.node_id)
    for worker in leaving:
        tables.drop(worker)
        add_tombstone(tables, worker, removed=True)
    controller = tables.group(CONTROLLER_GROUP_ID)
    assert controller is not None, "a founded cluster has its controller group"
    theirs = {worker.controller_replica_id for worker in leaving}
    voters = tuple(r for r in controller.desired if r not in theirs)
    learners = tuple(r for r in controller.desired_learners if r not in theirs)
    if not voters:
        may_vote = {machine.controller_replica_id for machine in tables.machines()}
        voters = tuple(r for r in learners if r in may_vote)[:1]
        learners = tuple(r for r in learners if r not in voters)
    # Its partition replicas stay desired until the reconciler has placed them elsewhere. Its
    # controller replica needs no replacement, because every node already has one.
    tables.put(
        replace(
            controller,
            generation=controller.generation + 1,
            desired=voters,
            desired_learners=learners,
        )
    )
    return Done()


def set_machine_version(tables: Tables, command: SetCatalogMachineVersion) -> CatalogReply:
    now = tables.counters.machine_version
    if command.version == now:
        return Done()
    if command.version < now:
        return _refused(
            CatalogReason.BAD_REQUEST, f"machine version {now} cannot fall to {command.version}"
        )
    for member in tables.members():
        if not member.machine_version_min <= command.version <= member.machine_version_max:
            return _refused(
                CatalogReason.OPERATION_CONFLICT,
                f"node {member.node_id} cannot run machine version {command.version}",
            )
    version = known_machine_version(command.version)
    tables.put(replace(tables.counters, machine_version=version))
    return Done()


def set_feature_level(tables: Tables, command: SetFeatureLevel) -> CatalogReply:
    now = tables.counters.feature_level
    if command.level == now:
        return Done()
    if command.level < now:
        return _refused(
            CatalogReason.BAD_REQUEST, f"feature level {now} cannot fall to {command.level}"
        )
    for member in tables.members():
        if member.feature_level_max < command.level:
            return _refused(
                CatalogReason.OPERATION_CONFLICT,
                f"node {member.node_id} has features up to level {member.feature_level_max}",
            )
    tables.put(replace(tables.counters, feature_level=command.level))
    return Done()


def holds_partitions(tables: Tables, node_id: int) -> bool:
    """Returns whether any incarnation of the node, or of its workers, has a desired or observed
    partition replica."""
    return any(tables.replica_count_on(worker.node_id) for worker in tables.workers_of(node_id))


def add_tombstone(tables: Tables, member: Member, *, removed: bool) -> None:
    """Records that this incarnation is permanently gone."""
    tables.put(
        GoneMember(
            number=tables.take_number("next_gone"),
            node_id=member.node_id,
            incarnation=member.incarnation,
            gone_at_ms=tables.counters.wall_ms,
            removed=removed,
            parent_id=member.parent_id,
        )
    )


def _join(tables: Tables, announced: Announcement) -> CatalogReply:
    """Adds a node id that is not a member: a new node, or a removed one with a new incarnation."""
    replace_gone_replicas(tables, announced.node_id, announced.incarnation)
    replica_id = tables.take_number("next_replica_id")
    parent = tables.member(announced.parent_id)
    member = _member(tables, announced, replica_id, parent.state if parent else MemberState.ACTIVE)
    tables.put(member)
    controller = tables.group(CONTROLLER_GROUP_ID)
    assert controller is not None, "a founded cluster has its controller group"
    tables.put(
        replace(
            controller,
            generation=controller.generation + 1,
            desired_learners=(*controller.desired_learners, replica_id),
            replicas=(*controller.replicas, _replica(replica_id, announced)),
        )
    )
    return _registered(tables, member, joined=True)


def _rejoin_empty(tables: Tables, old: Member, announced: Announcement) -> CatalogReply:
    """Handles a member that has lost its data, by replacing each of its replicas with a new one."""
    replaced = replace_gone_replicas(tables, announced.node_id, announced.incarnation)
    replica_id = replaced.get(old.controller_replica_id, 0)
    assert replica_id, f"controller replica {old.controller_replica_id} was not desired"
    member = _member(tables, announced, replica_id, old.state)
    tables.put(member)
    add_tombstone(tables, old, removed=False)
    # A machine with an empty disk does not know how many workers it had. Those that it still runs
    # register again, which ends their retirement.
    for worker in tables.workers_of(member.node_id):
        if worker.parent_id == member.node_id:
            tables.put(replace(worker, is_retiring=True))
    return _registered(tables, member, joined=True)


def _registered(tables: Tables, member: Member, *, joined: bool) -> CatalogReply:
    return MemberRegistered(
        cluster_id=tables.cluster_id,
        node_id=member.node_id,
        controller_replica_id=member.controller_replica_id,
        joined=joined,
    )


def _member(
    tables: Tables, announced: Announcement, controller_replica_id: int, state: MemberState
) -> Member:
    return Member(
        node_id=announced.node_id,
        incarnation=announced.incarnation,
        peer_endpoint=announced.peer_endpoint,
        advertised=announced.advertised,
        zone=announced.zone,
        state=state,
        controller_replica_id=controller_replica_id,
        software_version=announced.software_version,
        machine_version_min=announced.machine_version_min,
        machine_version_max=announced.machine_version_max,
        format_max=announced.format_max,
        feature_level_max=announced.feature_level_max,
        joined_at_ms=tables.counters.wall_ms,
        parent_id=announced.parent_id,
        is_retiring=announced.is_retiring,
    )


def _replica(replica_id: int, announced: Announcement) -> Replica:
    return Replica(
        replica_id=replica_id, node_id=announced.node_id, incarnation=announced.incarnation
    )


def _others_active(tables: Tables, node_id: int) -> bool:
    return any(
        member.state == MemberState.ACTIVE
        for member in tables.machines()
        if member.node_id != node_id
    )


def _validation_error(announced: Announcement) -> str:
    """Returns why the announcement is invalid, or "" if it is valid."""
    if not 1 <= announced.node_id <= NODE_ID_MAX:
        return f"node_id {announced.node_id} is not in 1..{NODE_ID_MAX}"
    if announced.parent_id >= announced.node_id:
        return f"worker {announced.node_id} cannot belong to node {announced.parent_id}"
    if announced.is_retiring and not announced.parent_id:
        return "worker 0 cannot retire"
    if not 1 <= len(announced.incarnation) <= 64:
        return "incarnation must have 1 to 64 characters"
    for endpoint in (announced.peer_endpoint, announced.advertised):
        if not 1 <= len(endpoint) <= ENDPOINT_CHARS_MAX:
            return f"endpoint must have 1 to {ENDPOINT_CHARS_MAX} characters: {endpoint!r}"
    if len(announced.zone) > ZONE_CHARS_MAX or len(announced.software_version) > ZONE_CHARS_MAX:
        return f"zone and version have at most {ZONE_CHARS_MAX} characters"
    return ""


def _refused(reason: CatalogReason, message: str) -> CatalogRefused:
    return CatalogRefused(reason=reason, message=message)
