"""Defines the requests, results, errors and limits of consumer groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property

from node.partition.commands.positions import NO_LEADER_EPOCH
from node.v1 import groups_pb2 as pb
from node.v1.groups_pb2 import GroupAssignment

GROUPS_MAX = 20_000
GROUP_MEMBERS_MAX = 1_000
GROUP_TOPICS_MAX = 1_000
GROUP_PROTOCOLS_MAX = 32
GROUP_TEXT_BYTES_MAX = 1_000
# These count protocol metadata, assignments, names and MEMBER_OVERHEAD_BYTES per member.
GROUP_BYTES_MAX = 8 << 20
ALL_GROUPS_BYTES_MAX = 32 << 20
MEMBER_OVERHEAD_BYTES = 1_024

SESSION_TIMEOUT_MS_MIN, SESSION_TIMEOUT_MS_MAX = 6_000, 1_800_000
INITIAL_DELAY_MS = 500

CONSUMER_PROTOCOL_TYPE = "consumer"
NO_OFFSET = -1


class GroupError(Enum):
    """Has the names and meanings of Kafka's error codes."""

    COORDINATOR_LOAD_IN_PROGRESS = auto()
    COORDINATOR_NOT_AVAILABLE = auto()
    FENCED_INSTANCE_ID = auto()
    FENCED_MEMBER_EPOCH = auto()
    GROUP_AUTHORIZATION_FAILED = auto()
    GROUP_ID_NOT_FOUND = auto()
    GROUP_MAX_SIZE_REACHED = auto()
    GROUP_SUBSCRIBED_TO_TOPIC = auto()
    ILLEGAL_GENERATION = auto()
    INCONSISTENT_GROUP_PROTOCOL = auto()
    INVALID_GROUP_ID = auto()
    INVALID_REGULAR_EXPRESSION = auto()
    INVALID_REQUEST = auto()
    INVALID_SESSION_TIMEOUT = auto()
    MEMBER_ID_REQUIRED = auto()
    NON_EMPTY_GROUP = auto()
    NOT_COORDINATOR = auto()
    OFFSET_METADATA_TOO_LARGE = auto()
    REBALANCE_IN_PROGRESS = auto()
    STALE_MEMBER_EPOCH = auto()
    TOPIC_AUTHORIZATION_FAILED = auto()
    UNKNOWN_MEMBER_ID = auto()
    UNKNOWN_TOPIC_OR_PARTITION = auto()
    UNRELEASED_INSTANCE_ID = auto()
    UNSUPPORTED_ASSIGNOR = auto()
    UNSUPPORTED_VERSION = auto()


class GroupRefused(Exception):
    """Rejects a request to a group. `member_id` accompanies MEMBER_ID_REQUIRED."""

    def __init__(self, error: GroupError, message: str = "", *, member_id: str = "") -> None:
        super().__init__(message or error.name)
        self.error = error
        self.member_id = member_id


class GroupType(Enum):
    """Has the values of a group's record. Kafka's tools show the names in lower case."""

    CLASSIC = pb.STORED_GROUP_TYPE_UNSPECIFIED
    CONSUMER = pb.STORED_GROUP_TYPE_CONSUMER
    SHARE = pb.STORED_GROUP_TYPE_SHARE


class GroupState(Enum):
    """Has the names that Kafka's tools show as its values."""

    EMPTY = "Empty"
    JOINING = "PreparingRebalance"
    SYNCING = "CompletingRebalance"
    ASSIGNING = "Assigning"
    RECONCILING = "Reconciling"
    STABLE = "Stable"
    UNKNOWN = "Unknown"
    DEAD = "Dead"  # The group does not exist.


@dataclass(frozen=True, slots=True)
class MemberClaim:
    """States which member a caller claims to be. The defaults stand for no member."""

    member_id: str = ""
    instance_id: str | None = None
    generation: int = -1


@dataclass(frozen=True, kw_only=True)
class GroupJoin:
    """Asks to join a group. A new member has no `member_id`."""

    member_id: str = ""
    instance_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocol_type: str
    # The metadata of each assignment protocol, in order of preference.
    protocols: Mapping[str, bytes]
    topics: tuple[str, ...] = ()
    # The partitions that a cooperative member keeps reading during the rebalance, by topic.
    owned: Mapping[str, frozenset[int]] = field(default_factory=dict)
    # A new dynamic member first receives its id, so that a retry does not join twice.
    requires_member_id: bool = True

    @cached_property
    def size(self) -> int:
        names = (self.instance_id or "", self.client_id, *self.protocols, *self.topics)
        texts = sum(len(name) + 64 for name in names)
        return MEMBER_OVERHEAD_BYTES + texts + sum(map(len, self.protocols.values()))


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSync:
    """Asks for a member's assignment. The leader brings those of all members, by member id."""

    claim: MemberClaim
    assignments: Mapping[str, GroupAssignment]
    protocol_type: str | None = None
    protocol: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberDescription:
    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    metadata: bytes
    assignment: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupJoined:
    """Reports a generation to a member. Only the leader receives `members`."""

    member_id: str
    generation: int
    protocol_type: str
    protocol: str
    leader_id: str
    members: Sequence[MemberDescription] = ()
    # If a static leader has restarted, this is its previous id, and the assignment stays.
    replaced_leader_id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSynced:
    protocol_type: str
    protocol: str
    assignment: bytes
    # If the coordinator has made the assignment, these partitions by topic take its place.
    partitions: Mapping[str, frozenset[int]] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupDescription:
    name: str
    state: GroupState
    type: GroupType = GroupType.CLASSIC
    protocol_type: str = ""
    protocol: str = ""
    members: Sequence[MemberDescription] = ()


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    offset: int = NO_OFFSET
    metadata: str = ""
    is_stable: bool = True  # Otherwise an open transaction may yet replace it.
    leader_epoch: int = NO_LEADER_EPOCH


# The full name of a topic, and a partition of it.
PartitionName = tuple[str, int]
