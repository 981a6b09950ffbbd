"""Defines the requests, results, errors and limits of Kafka groups, and their machines'
interface."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import Any, ClassVar

from node.base.work.steps import Steps
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.v1 import groups_pb2 as pb
from node.v1.groups_pb2 import GroupAssignment, GroupRecord

GROUPS_MAX = 20_000
GROUP_MEMBERS_MAX = 1_000
GROUP_TOPICS_MAX = 1_000
GROUP_PROTOCOLS_MAX = 32
GROUP_TEXT_BYTES_MAX = 1_000
# These count protocol metadata, assignments, names and MEMBER_OVERHEAD_BYTES per member.
GROUP_BYTES_MAX = 8 << 20
ALL_GROUPS_BYTES_MAX = 32 << 20
MEMBER_OVERHEAD_BYTES = 1_024

SESSION_TIMEOUT_MS_MIN = 6_000
SESSION_TIMEOUT_MS_MAX = 1_800_000
INITIAL_DELAY_MS = 500

CONSUMER_PROTOCOL_TYPE = "consumer"
NO_OFFSET = -1


class GroupError(Enum):
    """Kafka's error codes, by name."""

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
    """The type of a group, with its stored value. Kafka's tools show the names in lower case."""

    CLASSIC = pb.STORED_GROUP_TYPE_UNSPECIFIED
    CONSUMER = pb.STORED_GROUP_TYPE_CONSUMER
    SHARE = pb.STORED_GROUP_TYPE_SHARE


class GroupState(Enum):
    """The state of a group. The values are the names that Kafka's tools show."""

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


@dataclass(frozen=True, slots=True)
class GroupSynced:
    protocol_type: str
    protocol: str
    assignment: bytes
    # If the coordinator has made the assignment, these partitions by topic take its place.
    partitions: Mapping[str, frozenset[int]] | None = None


@dataclass(frozen=True, slots=True)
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


class Machine(ABC):
    """The state machine of a group of any type. It does no I/O, and raises GroupRefused for a
    request that it rejects.

    `changes` rises whenever `to_record` must be saved before a client learns the result. The
    owner calls `expire` when `due_ms` has passed.
    """

    group_type: ClassVar[GroupType]

    changes: int
    due_ms: int
    protocol_type: str
    members: Mapping[str, object]  # by member id

    @abstractmethod
    def __init__(self, record: GroupRecord, now_ms: int) -> None:
        """Gives every member a full session timeout. It must not modify the record."""

    @classmethod
    @abstractmethod
    def loading_steps(cls, record: GroupRecord, now_ms: int) -> Steps[Machine]:
        """Builds the machine in steps, so that a record with many members does not stall the
        loop."""

    @abstractmethod
    def to_record(self) -> GroupRecord:
        """Returns the generation, the members and their topics. The owner adds the group's name,
        owner, type and used topics, and writes only the members that have changed."""

    @abstractmethod
    def encoding_steps(self) -> Steps[None]:
        """Does the costly part of the next `to_record`. The group may change between the steps."""

    @abstractmethod
    def describe(self, name: str) -> GroupDescription: ...

    @abstractmethod
    def active_topics(self) -> set[str]:
        """Returns the topics that the members subscribe to."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The bytes that count against the memory limits."""

    @property
    def is_idle(self) -> bool:
        """Whether the group can be dropped from memory once it is saved."""
        return not self.members

    @abstractmethod
    def expire(self, now_ms: int) -> None:
        """Applies the timeouts that have passed, and sets `due_ms`. A large group may remove only
        some of its members, and then stays due."""

    @abstractmethod
    def leave(self, claim: MemberClaim, now_ms: int) -> None:
        """Removes a member, also on an operator's request, which has only the member's id."""

    def check_commit(self, claim: MemberClaim, now_ms: int) -> None:
        """Raises GroupRefused unless the caller may commit offsets."""
        raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND, "the group is not a consumer group")

    def check_staging(self, claim: MemberClaim, now_ms: int) -> None:
        """Raises GroupRefused unless the caller may commit offsets in a transaction."""
        self.check_commit(claim, now_ms)

    def release_reserved_ids(self, member_id: str | None = None) -> None:  # noqa: B027
        """Stops waiting for one member id that has not been used yet, or for all."""

    def refuse_waiting(self, error: GroupError, now_ms: int) -> None:  # noqa: B027
        """Answers the requests that wait for other members."""

    def check_vacancy(self, reserved_ids: int = 0) -> None:
        """Raises GroupRefused unless the group can take another member."""
        if len(self.members) + reserved_ids >= GROUP_MEMBERS_MAX:
            text = f"the group has {GROUP_MEMBERS_MAX} members, the maximum"
            raise GroupRefused(GroupError.GROUP_MAX_SIZE_REACHED, text)


def count_down(counts: dict[Any, int], keys: Iterable[object]) -> None:
    """Subtracts one for each key, and removes the keys that reach zero."""
    for key in keys:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
