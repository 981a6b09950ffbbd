"""What the catalog holds: the rows of its tables, the limits, and small rules about single rows.

Rows are frozen: a change puts a new row in the place of the old one, so a checkpoint under way can
keep the rows it began with while the catalog goes on. Numbers that identify (group, replica,
operation) come from counters and are never given twice.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from enum import IntEnum

from cluster import features

CONTROLLER_GROUP_ID = 1

# Limits. They decide what a command is refused for, so every replica must have the same ones: they
# are constants of the machine version, not settings of a node. When full: refused with QUOTA.
MEMBERS_MAX = 64
PARTITIONS_MAX = 20_000  # groups but the controller's
REPLICATION_FACTOR_MAX = 7
REPLICAS_MAX = 100_000  # of all groups
OPERATIONS_MAX = 1000
RUNNING_OPERATIONS_MAX = 100
# A row that ended later than this ago is kept even if that means refusing a new one.
OPERATION_KEPT_MS = 24 * 3600 * 1000
GONE_MEMBERS_MAX = 4096  # beyond it the oldest is forgotten
ENDPOINT_CHARS_MAX = 255  # `advertised` too
ZONE_CHARS_MAX = 100
MESSAGE_CHARS_MAX = 1000
NODE_ID_MAX = 2**31 - 1


class UnknownMachineVersion(Exception):
    """The cluster applies its logs by rules that this code does not know. Going on would make what
    is here differ from the others: the node must stop until it runs another version."""


def known_machine_version(version: int) -> int:
    """The version, which is in force from now on: others have agreed on it, so there is no refusing
    it here. Raises UnknownMachineVersion."""
    if not features.MACHINE_VERSION_MIN <= version <= features.MACHINE_VERSION:
        raise UnknownMachineVersion(
            f"the cluster is at machine version {version}, this software knows"
            f" {features.MACHINE_VERSION_MIN} to {features.MACHINE_VERSION}"
        )
    return version


def identity(kind: str, *, cluster_id: str, number: int) -> str:
    """The public identity of the `number`-th row of a kind, which is a letter. The number keeps it
    unique in its cluster; the digest keeps ids of two clusters apart."""
    digest = hashlib.blake2b(f"{cluster_id}/{kind}/{number}".encode(), digest_size=6).hexdigest()
    return f"{kind}{number:x}-{digest}"


def number_of(identity: str) -> int:
    """The number that `identity` was made of, 0 if it is none."""
    try:
        return int(identity[1:].partition("-")[0], 16)
    except ValueError:
        return 0


class MemberState(IntEnum):
    ACTIVE = 1  # takes part
    DRAINING = 2  # its replicas are being moved away
    DRAINED = 3  # holds no replica but the controller's, gets none


class OperationKind(IntEnum):
    ADD_NODE = 1
    DRAIN_NODE = 2
    REMOVE_NODE = 3
    MOVE_REPLICA = 4
    ALTER_REPLICATION = 5
    REDRIVE = 6


EMPTYING = (OperationKind.DRAIN_NODE, OperationKind.REMOVE_NODE)


class OperationState(IntEnum):
    RUNNING = 1
    SUCCEEDED = 2
    FAILED = 3
    CANCELLED = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Counters:
    """The single row of counts. `version` rises with every change of the catalog; the `next_*` are
    the numbers to be given next. The times are the highest stamps applied."""

    cluster_id: str = ""
    version: int = 0
    log_time_ms: int = 0
    wall_ms: int = 0
    machine_version: int = features.MACHINE_VERSION_MIN
    feature_level: int = 0
    next_replica_id: int = 1
    next_group_id: int = CONTROLLER_GROUP_ID + 1
    next_operation: int = 1
    next_gone: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A node of the cluster, in its present incarnation. What it announces about itself: versions
    of the catalog's and partitions' rules it can run, newest data format, highest feature level,
    and what others should know that means nothing here (`advertised`)."""

    node_id: int
    incarnation: str
    peer_endpoint: str
    advertised: str
    zone: str
    state: MemberState
    controller_replica_id: int
    software_version: str = ""
    machine_version_min: int = features.MACHINE_VERSION_MIN
    machine_version_max: int = features.MACHINE_VERSION
    format_max: int = 0
    feature_level_max: int = 0
    joined_at_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class GoneMember:
    """Tombstone of one incarnation of a node: whoever shows it is refused. `removed`: taken out of
    the cluster; else the node came back with an empty disk under a new incarnation."""

    number: int
    node_id: int
    incarnation: str
    gone_at_ms: int
    removed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """One copy of a group, for good bound to one incarnation of one node."""

    replica_id: int
    node_id: int
    incarnation: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedReplicas:
    """The Raft configuration of a group as its leader last reported it, committed at `index`.
    index 0: not reported yet, the founding replicas are the voters."""

    index: int = 0
    term: int = 0
    generation: int = 0  # of the desired state that the leader knew when it reported
    voters: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()

    def members(self) -> tuple[int, ...]:
        return tuple(sorted({*self.voters, *self.voters_outgoing, *self.learners}))


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogGroup:
    """A Raft group. `desired` (voters, the first is the preferred leader) and `desired_learners`
    are the desired state, `generation` counts its changes; `observed` is what is so. `replicas`
    are all that are in either, in rising order of ids: those nodes create and keep. `founding`
    start with the configuration of these voters, every other replica starts empty.
    `machine_version`: by which the log's first entry is applied, now and whenever that is done
    anew; a later entry may raise it.
    `recovered_at_ms`: when it last went on without its majority (recovery.py), 0 = never."""

    group_id: int
    owner: int  # the owner's number, 0 = the controller
    partition: int
    generation: int
    founding: tuple[int, ...]
    desired: tuple[int, ...]
    desired_learners: tuple[int, ...]
    replicas: tuple[Replica, ...]
    observed: ObservedReplicas
    machine_version: int
    recovered_at_ms: int = 0

    def replica(self, replica_id: int) -> Replica | None:
        for replica in self.replicas:
            if replica.replica_id == replica_id:
                return replica
        return None

    def node_of(self, replica_id: int) -> int:
        """0 = not a replica of the group."""
        replica = self.replica(replica_id)
        return 0 if replica is None else replica.node_id

    def desired_nodes(self) -> tuple[int, ...]:
        """Node ids of the desired voters, the preferred leader's first."""
        return tuple(self.node_of(replica_id) for replica_id in self.desired)

    def unneeded(self) -> tuple[Replica, ...]:
        """Replicas that are neither desired nor, as last reported, real."""
        needed = (*self.desired, *self.desired_learners, *self.observed.members())
        return tuple(r for r in self.replicas if r.replica_id not in needed)

    def is_settled(self) -> bool:
        """What is observed is what is desired, as far as the catalog knows."""
        real = self.observed
        return (
            not real.voters_outgoing
            and real.voters == tuple(sorted(self.desired))
            and real.learners == tuple(sorted(self.desired_learners))
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupOwner:
    """What groups are the partitions of, partition 0 first. What else it is means nothing here: its
    row is of a subclass, in a table of whoever keeps it in the catalog."""

    number: int
    name: str  # for people
    replication_factor: int
    group_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """Something that takes its time and survives changes of leader. `version` rises with every
    change. `node_id`, `owner`, `partition`, `to_node_id` say what it is about; owner 0 = none.
    `arguments`: of a REDRIVE, which others carry out, opaque here."""

    number: int
    operation_id: str
    kind: OperationKind
    state: OperationState
    version: int
    started_at_ms: int
    ended_at_ms: int = 0
    node_id: int = 0
    incarnation: str = ""  # of node_id's member when it began
    to_node_id: int = 0
    owner: int = 0
    owner_name: str = ""
    partition: int = 0
    steps_done: int = 0
    steps_total: int = 0
    progress: str = ""
    reason: str = ""
    message: str = ""
    arguments: bytes = b""
