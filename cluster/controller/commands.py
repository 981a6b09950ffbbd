"""The commands and replies of the catalog. codec.py serializes them as the messages of
proto/cluster/v1/catalog.proto, which have the same field names.

An absent value is 0, "" or (). A command may be resent after an unknown outcome, so each is either
idempotent, as its docstring notes, or harmless when repeated.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import dataclass_transform

from cluster import features
from cluster.controller.model import MemberState, OperationKind, OperationState


class CatalogReason(StrEnum):
    """The reason for rejecting a command.

    Those up to OPERATION_NOT_FOUND appear in public errors. The others are handled by the
    requesting node. Commands that extend the catalog define further reasons.
    """

    BAD_REQUEST = "BAD_REQUEST"
    BAD_CONFIG = "BAD_CONFIG"
    QUOTA = "QUOTA"
    ALREADY_EXISTS = "ALREADY_EXISTS"
    NOT_ENOUGH_NODES = "NOT_ENOUGH_NODES"
    OPERATION_CONFLICT = "OPERATION_CONFLICT"
    NODE_NOT_FOUND = "NODE_NOT_FOUND"
    OPERATION_NOT_FOUND = "OPERATION_NOT_FOUND"
    GROUP_NOT_FOUND = "GROUP_NOT_FOUND"  # the group has been deleted
    NOT_FOUNDED = "NOT_FOUNDED"  # the catalog is empty
    MEMBER_GONE = "MEMBER_GONE"  # this incarnation was removed or replaced
    MEMBER_NEEDED = "MEMBER_NEEDED"  # an empty node cannot replace one whose data a group needs
    MACHINE_VERSION = "MACHINE_VERSION"  # the node does not support the active version
    STALE = "STALE"  # based on outdated state: read again and retry


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogStamp:
    """The log time and wall time that the controller leader assigns to a command.

    Replicas use these instead of their own clocks, so that applying is deterministic. The catalog's
    times never decrease.
    """

    log_time_ms: int
    wall_ms: int


# ---------------------------------------------------------------------------------------- commands


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(field,))
class _Message:
    """Makes each subclass a frozen dataclass with keyword-only fields."""

    def __init_subclass__(cls) -> None:
        dataclass(frozen=True, kw_only=True)(cls)


class CatalogCommand(_Message):
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcement:
    """A node's description of itself when it founds or joins a cluster. See model.Member."""

    node_id: int
    incarnation: str
    peer_endpoint: str
    advertised: str
    zone: str = ""
    software_version: str = ""
    machine_version_min: int = features.MACHINE_VERSION_MIN
    machine_version_max: int = features.MACHINE_VERSION
    format_max: int = 0
    feature_level_max: int = 0
    parent_id: int = 0
    is_retiring: bool = False


class Found(CatalogCommand):
    """Founds the cluster. It is the first command, and is idempotent for the same `cluster_id`.

    Members are in ascending order of node id. Their controller replicas are numbered 1, 2, ... in
    that order, and all are voters.
    """

    cluster_id: str
    members: tuple[Announcement, ...]


class RegisterMember(CatalogCommand):
    """Adds a node, or updates its endpoints and versions. It is idempotent.

    A new incarnation means that the node has lost its data. Each of its replicas is then replaced
    by a new one on that incarnation.
    """

    member: Announcement


class SetMemberState(CatalogCommand):
    """Changes a machine's state, as the transitions in apply_members.py allow. It is idempotent."""

    node_id: int
    state: MemberState


class RemoveMember(CatalogCommand):
    """Removes a machine with all its workers, or one worker other than worker 0. Unless `force` is
    set, the machine must be DRAINED, or the worker retiring, and neither may hold replicas.

    `incarnation` guards against removing a successor, and "" matches any. A repeat succeeds if that
    incarnation is already gone.
    """

    node_id: int
    incarnation: str = ""
    force: bool = False


class SetDesiredReplicas(CatalogCommand):
    """Sets a group's desired state. It is idempotent.

    `node_ids` lists the voters, with the preferred leader first. Only the controller group may have
    learners. The command is rejected as STALE unless `generation` is the group's current one or 0.
    A node that stays in the group keeps its replica.
    """

    group_id: int
    generation: int
    node_ids: tuple[int, ...]
    learner_node_ids: tuple[int, ...] = ()


class NoteRecovery(CatalogCommand):
    """Records that a group is about to be recovered without its majority, and may lose records."""

    group_id: int


class ReplaceReplica(CatalogCommand):
    """Replaces a salvaged replica with a new, empty one on the same node. It is idempotent."""

    group_id: int
    replica_id: int


class ReportConfiguration(CatalogCommand):
    """A group leader's report of the configuration committed at `index`, its commit index.

    `generation` identifies the desired state that the leader knew before confirming its leadership
    in `term`. A report with a lower index than the previous one is ignored.
    """

    group_id: int
    index: int
    term: int
    generation: int
    voters: tuple[int, ...]
    voters_outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()


class SetCatalogMachineVersion(CatalogCommand):
    """Raises the active machine version, which every member must support. It is idempotent."""

    version: int


class SetFeatureLevel(CatalogCommand):
    """Raises the cluster's feature level, which every member must support. It is idempotent."""

    level: int


class StartOperation(CatalogCommand):
    """Starts an operation, such as DrainNode, RemoveNode or MoveReplica, and takes its first step.

    DRAIN_NODE and REMOVE_NODE set the node to DRAINING, and MOVE_REPLICA changes the desired state.
    With `force`, REMOVE_NODE removes a dead node immediately. A repeat while the operation runs
    returns the running operation.

    `incarnation` identifies the intended node, and "" matches any. A successor is left alone. If
    that incarnation has already been removed, the reply refers to its removal.
    """

    kind: OperationKind
    node_id: int = 0
    to_node_id: int = 0
    owner: int = 0
    partition: int = 0
    steps_total: int = 0
    force: bool = False
    incarnation: str = ""
    arguments: bytes = b""


class UpdateOperation(CatalogCommand):
    """Updates an operation's progress. It is ignored once the operation has ended."""

    operation_id: str
    steps_done: int
    steps_total: int
    progress: str


class FinishOperation(CatalogCommand):
    """Ends an operation. Cancelling a drain or removal makes the node ACTIVE. It is idempotent."""

    operation_id: str
    state: OperationState
    reason: str = ""
    message: str = ""


class CommandBatch(CatalogCommand):
    """Applies independent commands in order, from features.SHARED_GROUPS on. Each may be refused
    alone.

    A batch with a `batch_id` is applied only once, from features.BATCH_IDS on. An idempotent
    command needs that too: a grant that is repeated after a lost reply would undo a revocation.
    """

    commands: tuple[CatalogCommand, ...]
    batch_id: str = ""


# ----------------------------------------------------------------------------------------- replies


class CatalogReply(_Message):
    """`version` is the catalog version that includes the command's effect. To observe that effect
    on another node, wait until its catalog has reached this version."""

    version: int = 0


class CatalogRefused(CatalogReply):
    """The command was rejected and changed nothing.

    `reason` is a CatalogReason or a reason defined by an extension. It arrives from other nodes as
    a plain string, so compare it with ==.
    """

    reason: str
    message: str


class Done(CatalogReply):
    pass


class BatchApplied(CatalogReply):
    replies: tuple[CatalogReply, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AppliedBatch:
    """The row with which the catalog answers the repeats of a recent CommandBatch."""

    number: int
    batch_id: str
    replies: tuple[CatalogReply, ...]


class Founded(CatalogReply):
    cluster_id: str


class MemberRegistered(CatalogReply):
    cluster_id: str
    node_id: int
    controller_replica_id: int
    joined: bool  # the node, or this incarnation of it, is new


class DesiredReplicas(CatalogReply):
    """The current desired state, in reply to SetDesiredReplicas and ReportConfiguration."""

    group_id: int
    generation: int
    desired: tuple[int, ...]
    desired_learners: tuple[int, ...]


class OperationStarted(CatalogReply):
    operation_id: str
    already_running: bool
