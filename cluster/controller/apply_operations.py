"""Pure handlers for operations: long-running, observable tasks that survive leader changes.

An operation only tracks progress toward a desired state, which is stored in the member or group.
The reconciler works from the desired states and records its progress in the operation.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.controller.apply_groups import (
    least_loaded_worker,
    refuse_replication,
    set_desired_replicas,
)
from cluster.controller.apply_members import put_machine_state, remove_member, set_member_state
from cluster.controller.commands import (
    CatalogReason,
    CatalogRefused,
    CatalogReply,
    Done,
    FinishOperation,
    OperationStarted,
    RemoveMember,
    SetDesiredReplicas,
    SetMemberState,
    StartOperation,
    UpdateOperation,
)
from cluster.controller.model import (
    EMPTYING,
    MESSAGE_CHARS_MAX,
    OPERATION_KEPT_MS,
    OPERATIONS_MAX,
    RUNNING_OPERATIONS_MAX,
    CatalogGroup,
    GroupOwner,
    MemberState,
    Operation,
    OperationKind,
    OperationState,
    identity,
)
from cluster.controller.tables import Tables


def start_operation(tables: Tables, command: StartOperation) -> CatalogReply:
    for running in tables.running_operations():
        if _is_same(tables, running, command):
            return OperationStarted(operation_id=running.operation_id, already_running=True)
    refused = _refuse_over_quota(tables)
    if refused is not None:
        return refused
    if command.kind in EMPTYING:
        return _start_drain_or_removal(tables, command)
    if command.kind == OperationKind.MOVE_REPLICA:
        return _start_move(tables, command)
    if command.kind == OperationKind.REDRIVE:
        return _start_redrive(tables, command)
    if command.kind != OperationKind.ADD_NODE:
        return _refused(CatalogReason.BAD_REQUEST, f"{command.kind.name} is started otherwise")
    if tables.member(command.node_id) is None:
        return _refused(CatalogReason.NODE_NOT_FOUND, f"the cluster has no node {command.node_id}")
    return _started(_put(tables, command))


def update_operation(tables: Tables, command: UpdateOperation) -> CatalogReply:
    operation = tables.operation(command.operation_id)
    if operation is None:
        return _refused(
            CatalogReason.OPERATION_NOT_FOUND, f"there is no operation {command.operation_id}"
        )
    if operation.state != OperationState.RUNNING:
        return Done()
    updated = replace(
        operation,
        steps_done=command.steps_done,
        steps_total=command.steps_total,
        progress=command.progress[:MESSAGE_CHARS_MAX],
    )
    if updated != operation:
        tables.put(replace(updated, version=operation.version + 1))
    return Done()


def finish_operation(tables: Tables, command: FinishOperation) -> CatalogReply:
    operation = tables.operation(command.operation_id)
    if operation is None:
        return _refused(
            CatalogReason.OPERATION_NOT_FOUND, f"there is no operation {command.operation_id}"
        )
    if command.state == OperationState.RUNNING:
        return _refused(CatalogReason.BAD_REQUEST, "RUNNING is no end")
    if operation.state == command.state:
        return Done()
    if operation.state != OperationState.RUNNING:
        return _refused(
            CatalogReason.OPERATION_CONFLICT,
            f"operation {operation.operation_id} has ended as {operation.state.name}",
        )
    _end(tables, operation, command.state, reason=command.reason, message=command.message)
    if command.state == OperationState.CANCELLED and operation.kind in EMPTYING:
        member = tables.member(operation.node_id)
        if member is not None and not member.parent_id and member.state != MemberState.ACTIVE:
            put_machine_state(tables, member.node_id, MemberState.ACTIVE)
    return Done()


def start_replication_change(
    tables: Tables, owner: GroupOwner, factor: int
) -> OperationStarted | CatalogRefused:
    """Starts an operation that tracks a new replication factor, cancelling any earlier one.

    It is part of the command that stores the owner, which must not store it if this is rejected.
    """
    added = (factor - owner.replication_factor) * len(owner.group_ids)
    refused = refuse_replication(tables, factor, added=added) or _refuse_over_quota(tables)
    if refused is not None:
        return refused
    for running in tables.running_operations():
        if running.kind == OperationKind.ALTER_REPLICATION and running.owner == owner.number:
            _end(tables, running, OperationState.CANCELLED, message="altered again")
    command = StartOperation(kind=OperationKind.ALTER_REPLICATION, owner=owner.number)
    return _started(_put(tables, command))


def _start_drain_or_removal(tables: Tables, command: StartOperation) -> CatalogReply:
    if tables.is_gone(command.node_id, command.incarnation):
        for operation in tables.operations():
            if _has_removed(operation, command):  # a retry after a lost reply
                return _started(operation)
    member = tables.member(command.node_id)
    removes = command.kind == OperationKind.REMOVE_NODE
    # A single worker can only be given up, after the loss of its directory.
    if member is None or (member.parent_id and not (removes and command.force)):
        return _refused(CatalogReason.NODE_NOT_FOUND, f"the cluster has no node {command.node_id}")
    if command.incarnation not in ("", member.incarnation):
        return _refused(
            CatalogReason.OPERATION_CONFLICT,
            f"node {member.node_id} came back meanwhile, as a new one: it was left as it is",
        )
    superseded = [
        running
        for running in tables.running_operations()
        if running.kind in EMPTYING and running.node_id == member.node_id
    ]
    if superseded and not removes:
        # A removal supersedes a drain, but a node that is being removed cannot be drained.
        return _refused(
            CatalogReason.OPERATION_CONFLICT,
            f"{superseded[0].operation_id} removes node {member.node_id}",
        )
    if removes and command.force:
        done: CatalogReply = remove_member(tables, RemoveMember(node_id=member.node_id, force=True))
    elif member.state == MemberState.DRAINED:
        done = Done()
    else:
        done = set_member_state(
            tables, SetMemberState(node_id=member.node_id, state=MemberState.DRAINING)
        )
    if isinstance(done, CatalogRefused):
        return done
    for running in superseded:
        _end(tables, running, OperationState.CANCELLED, message="overtaken by a removal")
    operation = _put(tables, command, incarnation=member.incarnation)
    if not removes and member.state == MemberState.DRAINED:
        _end(tables, operation, OperationState.SUCCEEDED)
    return _started(operation)


def _start_move(tables: Tables, command: StartOperation) -> CatalogReply:
    owner = tables.owner(command.owner)
    if owner is None or not 0 <= command.partition < len(owner.group_ids):
        return _refused(
            CatalogReason.GROUP_NOT_FOUND, f"no partition {command.partition} of {command.owner}"
        )
    if (group := tables.group(owner.group_ids[command.partition])) is None:
        return _refused(CatalogReason.OPERATION_CONFLICT, f"{owner.name} has no group of its own")
    if refused := refuse_replica_move(tables, group, command.node_id, command.to_node_id):
        return refused
    worker = least_loaded_worker(tables, command.to_node_id)
    moved = tuple(
        worker if tables.machine_of(n) == command.node_id else n for n in group.desired_nodes()
    )
    done = set_desired_replicas(
        tables, SetDesiredReplicas(group_id=group.group_id, generation=0, node_ids=moved)
    )
    if isinstance(done, CatalogRefused):
        return done
    return _started(_put(tables, replace(command, steps_total=1)))


def refuse_replica_move(
    tables: Tables, group: CatalogGroup, node_id: int, to_node_id: int
) -> CatalogRefused | None:
    """Returns a refusal unless a replica of the group can move between these machines."""
    nodes = tables.desired_machines(group)
    if node_id not in nodes or to_node_id in nodes:
        wrong = (
            f"node {to_node_id} has a replica already"
            if node_id in nodes
            else f"node {node_id} has no replica to move"
        )
        where = ", ".join(map(str, nodes))
        return _refused(CatalogReason.BAD_REQUEST, f"{wrong}: they are on nodes {where}")
    target = tables.member(to_node_id)
    if target is None or target.parent_id:
        return _refused(CatalogReason.NODE_NOT_FOUND, f"the cluster has no node {to_node_id}")
    if target.state != MemberState.ACTIVE:
        return _refused(CatalogReason.OPERATION_CONFLICT, f"node {target.node_id} is not active")
    return None


def _start_redrive(tables: Tables, command: StartOperation) -> CatalogReply:
    """Allows one redrive per owner at a time, because its groups remember only the latest."""
    owner = tables.owner(command.owner)
    if owner is None:
        return _refused(CatalogReason.GROUP_NOT_FOUND, f"there is no owner {command.owner}")
    for running in tables.running_operations():
        if (running.kind, running.owner) == (command.kind, command.owner):
            return _refused(
                CatalogReason.OPERATION_CONFLICT,
                f"{running.operation_id} redrives {owner.name} in another way: wait for its end, or"
                " cancel it",
            )
    return _started(_put(tables, command))


def _put(tables: Tables, command: StartOperation, *, incarnation: str = "") -> Operation:
    owner = tables.owner(command.owner)
    operations = tables.operations()
    if len(operations) >= OPERATIONS_MAX:
        oldest = _oldest_expired(tables, operations)
        assert oldest is not None, "no room for an operation: to be refused before"
        tables.drop(oldest)
    number = tables.take_number("next_operation")
    operation = Operation(
        number=number,
        operation_id=identity("o", cluster_id=tables.cluster_id, number=number),
        kind=command.kind,
        state=OperationState.RUNNING,
        version=1,
        started_at_ms=tables.counters.wall_ms,
        node_id=command.node_id,
        incarnation=incarnation,
        to_node_id=command.to_node_id,
        owner=command.owner,
        owner_name=owner.name if owner else "",
        partition=command.partition,
        steps_total=command.steps_total,
        arguments=command.arguments,
    )
    tables.put(operation)
    return operation


def _end(
    tables: Tables,
    operation: Operation,
    state: OperationState,
    *,
    reason: str = "",
    message: str = "",
) -> None:
    tables.put(
        replace(
            operation,
            state=state,
            version=operation.version + 1,
            ended_at_ms=tables.counters.wall_ms,
            steps_done=(
                operation.steps_total if state == OperationState.SUCCEEDED else operation.steps_done
            ),
            progress="" if reason else message[:MESSAGE_CHARS_MAX],
            reason=reason[:MESSAGE_CHARS_MAX],
            message=message[:MESSAGE_CHARS_MAX],
        )
    )


def _refuse_over_quota(tables: Tables) -> CatalogRefused | None:
    operations = tables.operations()
    running = sum(row.state == OperationState.RUNNING for row in operations)
    if running >= RUNNING_OPERATIONS_MAX:
        return _refused(
            CatalogReason.QUOTA, f"{RUNNING_OPERATIONS_MAX} operations are running, the maximum"
        )
    if len(operations) >= OPERATIONS_MAX and _oldest_expired(tables, operations) is None:
        return _refused(
            CatalogReason.QUOTA,
            f"the list of operations is full: {OPERATIONS_MAX} are kept for a day",
        )
    return None


def _oldest_expired(tables: Tables, operations: list[Operation]) -> Operation | None:
    before = tables.counters.wall_ms - OPERATION_KEPT_MS
    for row in operations:
        if row.state != OperationState.RUNNING and row.ended_at_ms <= before:
            return row
    return None


def _is_same(tables: Tables, running: Operation, command: StartOperation) -> bool:
    if command.kind in EMPTYING:
        # A forced removal is not a repeat of the graceful one that it supersedes.
        forced = command.force and tables.member(command.node_id) is not None
        return (running.kind, running.node_id) == (command.kind, command.node_id) and not forced
    return (
        running.kind,
        running.node_id,
        running.to_node_id,
        running.owner,
        running.partition,
        running.arguments,
    ) == (
        command.kind,
        command.node_id,
        command.to_node_id,
        command.owner,
        command.partition,
        command.arguments,
    )


def _has_removed(operation: Operation, command: StartOperation) -> bool:
    """Returns whether `operation` removed the exact incarnation that `command` names."""
    return (
        operation.kind,
        operation.node_id,
        operation.incarnation,
        operation.state,
    ) == (command.kind, command.node_id, command.incarnation, OperationState.SUCCEEDED)


def _started(operation: Operation) -> OperationStarted:
    return OperationStarted(operation_id=operation.operation_id, already_running=False)


def _refused(reason: CatalogReason, message: str) -> CatalogRefused:
    return CatalogRefused(reason=reason, message=message)
