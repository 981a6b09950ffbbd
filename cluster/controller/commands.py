"""What can be asked of the catalog, and what it answers. codec.py gives these their stored form;
field names here and in proto/cluster/v1/catalog.proto are the same.

Absent values are 0, "" or (). A command that may be sent again after an unknown outcome is either
idempotent (said below: "again: ...") or harmless when repeated.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from cluster import features
from cluster.controller.model import MemberState, OperationKind, OperationState


class CatalogReason(StrEnum):
    """Why a command was refused. Those up to OPERATION_NOT_FOUND are reasons of the public errors;
    the last five are for the node that asked. Commands of others have reasons of their own."""

    BAD_REQUEST = "BAD_REQUEST"
    BAD_CONFIG = "BAD_CONFIG"
    QUOTA = "QUOTA"
    ALREADY_EXISTS = "ALREADY_EXISTS"
    NOT_ENOUGH_NODES = "NOT_ENOUGH_NODES"
    OPERATION_CONFLICT = "OPERATION_CONFLICT"
    NODE_NOT_FOUND = "NODE_NOT_FOUND"
    OPERATION_NOT_FOUND = "OPERATION_NOT_FOUND"
    GROUP_NOT_FOUND = "GROUP_NOT_FOUND"  # deleted meanwhile
    NOT_FOUNDED = "NOT_FOUNDED"  # the catalog is empty
    MEMBER_GONE = "MEMBER_GONE"  # this incarnation was removed or replaced
    MACHINE_VERSION = "MACHINE_VERSION"  # the node lacks what is in force
    STALE = "STALE"  # decided from an older state: look again, ask again


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogStamp:
    """The two times of a command (house rule of time): the controller leader's log time and its
    wall time, both milliseconds. The catalog's own never fall."""

    log_time_ms: int
    wall_ms: int


# ---------------------------------------------------------------------------------------- commands


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogCommand:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcement:
    """What a node says of itself when it founds or joins."""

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Found(CatalogCommand):
    """The first command. Members in rising order of node ids; their controller replicas are
    1, 2, ... in that order, all voters. Again with the same cluster_id: the same answer."""

    cluster_id: str
    members: tuple[Announcement, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RegisterMember(CatalogCommand):
    """A node joins; or shows changed endpoints or versions; or, with a new incarnation, comes back
    without its data: then every replica it had is replaced by a new one on the new incarnation.
    Again: no change."""

    member: Announcement


@dataclass(frozen=True, slots=True, kw_only=True)
class SetMemberState(CatalogCommand):
    """See the table in apply_members.py. Again: no change."""

    node_id: int
    state: MemberState


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveMember(CatalogCommand):
    """Take a node out. Unless `force`, it must be DRAINED and hold nothing. `incarnation` guards
    against removing a successor, "" = whichever. Again: OK if it is gone."""

    node_id: int
    incarnation: str = ""
    force: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SetDesiredReplicas(CatalogCommand):
    """The desired state for a group: voters in order, the preferred leader first; learners for the
    controller group only. Decided at `generation`, STALE if that is no more the group's (0 =
    whichever). A node that keeps its place keeps its replica. Again: no change."""

    group_id: int
    generation: int
    node_ids: tuple[int, ...]
    learner_node_ids: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NoteRecovery(CatalogCommand):
    """The group is about to go on without its majority: records may be missing from now on."""

    group_id: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportConfiguration(CatalogCommand):
    """The group's leader says what is: the configuration committed at `index` (its commit index)
    in its term, and the `generation` of the desired state it knew before it confirmed its
    leadership. An older report (smaller index) changes nothing."""

    group_id: int
    index: int
    term: int
    generation: int
    voters: tuple[int, ...]
    voters_outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SetCatalogMachineVersion(CatalogCommand):
    """Raise the machine version in force; every member must announce it. Again: no change."""

    version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SetFeatureLevel(CatalogCommand):
    """Raise the cluster's feature level; every member must announce it. Again: no change."""

    level: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StartOperation(CatalogCommand):
    """Begin what DrainNode, RemoveNode, MoveReplica ... ask for, its first step included:
    DRAIN_NODE and REMOVE_NODE set the node DRAINING, MOVE_REPLICA changes the desired state. Again
    while it runs: the running one. `force`: REMOVE_NODE of a dead node takes it out at once.
    `incarnation`: of the node that is meant; another one that took its place since is left alone,
    and one that was removed already is answered with that removal. "" = any."""

    kind: OperationKind
    node_id: int = 0
    to_node_id: int = 0
    owner: int = 0
    partition: int = 0
    steps_total: int = 0
    force: bool = False
    incarnation: str = ""
    arguments: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateOperation(CatalogCommand):
    """Ignored once it has ended."""

    operation_id: str
    steps_done: int
    steps_total: int
    progress: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FinishOperation(CatalogCommand):
    """CANCELLED of a drain or removal makes the node ACTIVE again. Again: no change."""

    operation_id: str
    state: OperationState
    reason: str = ""
    message: str = ""


# ----------------------------------------------------------------------------------------- replies


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogReply:
    """`version`: of the catalog that shows what the command did; whoever wants to see it on another
    node waits until that node's catalog has at least this version."""

    version: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogRefused(CatalogReply):
    """Nothing was changed. `reason`: a CatalogReason, or what others have beside it. It comes as a
    plain string from other nodes: compare it with ==."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Done(CatalogReply):
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Founded(CatalogReply):
    cluster_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRegistered(CatalogReply):
    cluster_id: str
    node_id: int
    controller_replica_id: int
    joined: bool  # new here, or in a new incarnation


@dataclass(frozen=True, slots=True, kw_only=True)
class DesiredReplicas(CatalogReply):
    """Answer to SetDesiredReplicas and ReportConfiguration: the desired state that holds."""

    group_id: int
    generation: int
    desired: tuple[int, ...]
    desired_learners: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class OperationStarted(CatalogReply):
    operation_id: str
    already_running: bool
