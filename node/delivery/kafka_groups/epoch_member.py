"""Defines the members of consumer groups (KIP-848) and share groups, and their heartbeats.

In these groups the coordinator assigns the partitions. The group's *epoch* rises when it needs a
new assignment, and a member's epoch says which assignment the member has reached. A *static* member
has an `instance_id`, which survives its restart. A *classic* member uses JoinGroup and SyncGroup.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from node.delivery.kafka_groups.assignors import Assignment, Subscriber, TopicRef
from node.delivery.kafka_groups.model import MEMBER_OVERHEAD_BYTES, GroupJoin, GroupState
from node.v1.group_members_pb2 import EpochMemberDetails, MemberPartitions
from node.v1.groups_pb2 import GroupMemberRecord, GroupProtocol

# These epochs have a special meaning in a heartbeat.
JOIN_EPOCH = 0
LEAVE_EPOCH = -1
AWAY_EPOCH = -2  # A static member has stopped, and keeps its partitions for its session timeout.

DEFAULT_SESSION_TIMEOUT_MS = 45_000

_NAME_OVERHEAD_BYTES = 64


@dataclass(frozen=True, slots=True)
class OwnedPartitions:
    """The partitions that a member reports in a request. Requests identify topics by name or by id,
    so `key` maps a topic to its key in `by_topic`."""

    by_topic: Mapping[Hashable, frozenset[int]]
    key: Callable[[TopicRef], Hashable] = lambda topic: topic.name

    def of(self, topic: TopicRef) -> frozenset[int]:
        return self.by_topic.get(self.key(topic), frozenset())

    def count(self) -> int:
        return sum(map(len, self.by_topic.values()))


@dataclass(frozen=True, kw_only=True)
class MemberProfile:
    """The settings and subscription that a member has sent. Members with the same `principal` have
    the same rights."""

    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    principal: str = ""
    session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS
    rebalance_timeout_ms: int = 0
    names: tuple[str, ...] = ()  # the topics that it subscribes to by name
    regex: str = ""
    assignor: str = ""
    protocols: Mapping[str, bytes] = field(default_factory=dict)  # only for a classic member

    @cached_property
    def subscription(self) -> tuple[tuple[str, ...], str, str]:
        """Members for which this is equal read the same topics."""
        return self.names, self.regex, self.principal

    def size(self, topics: Iterable[str]) -> int:
        """Estimates the member's memory in bytes."""
        ids = self.instance_id or "", self.rack_id or "", self.client_id
        topic_names = {*self.names, *topics}
        strings = (*ids, self.regex, self.principal, *self.protocols, *topic_names)
        string_bytes = sum(map(len, strings)) + _NAME_OVERHEAD_BYTES * len(strings)
        metadata_bytes = sum(map(len, self.protocols.values()))
        return MEMBER_OVERHEAD_BYTES + string_bytes + metadata_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupHeartbeat:
    """Joins, stays in or leaves a group. None means that a field has not changed. `names` are
    sorted full names without repeats."""

    member_id: str
    epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    principal: str = ""
    session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS
    rebalance_timeout_ms: int | None = None
    names: tuple[str, ...] | None = None
    regex: str | None = None
    assignor: str | None = None
    owned: OwnedPartitions | None = None

    def applied_to(self, profile: MemberProfile) -> MemberProfile:
        """Returns the profile with this heartbeat's changes, or the same object if there are
        none."""
        changes = {}
        for name in _PROFILE_FIELDS:
            value = getattr(self, name)
            if value is not None and value != getattr(profile, name):
                changes[name] = value
        # The sender of such a heartbeat is no longer a classic member, so it loses its protocols.
        if changes or profile.protocols:
            return replace(profile, **changes, protocols={})
        return profile


_PROFILE_FIELDS = tuple(name for name in MemberProfile.__dataclass_fields__ if name != "protocols")


@dataclass(frozen=True, slots=True)
class HeartbeatAnswer:
    member_id: str
    epoch: int
    assignment: Assignment | None = None  # None if the member already knows it
    is_waiting: bool = False  # The member has not reached its target, and should ask again soon.


@dataclass(slots=True, eq=False)
class EpochMember:
    """A member of an EpochGroup.

    `assigned` has the partitions that the member has been told to read. `target` has those that the
    assignor wants it to read, and is not saved.

    In a consumer group, `held` has the partitions that no other member can get, each with the
    epoch at which this one got it. Those that are not also assigned are being revoked. These
    mappings are replaced and never modified.
    """

    member_id: str
    profile: MemberProfile
    heard_at_ms: int
    topics: tuple[str, ...] = ()  # those of its subscription that it may read
    epoch: int = JOIN_EPOCH
    previous_epoch: int = JOIN_EPOCH  # The member still sends this one if it has missed an answer.
    assigned: Assignment = field(default_factory=dict)
    target: Assignment = field(default_factory=dict)
    held: Mapping[TopicRef, Mapping[int, int]] = field(default_factory=dict)
    is_revoking: bool = False
    deadline_ms: int | None = None  # for its next step in a rebalance
    checked_version: int | None = None  # of the catalog from which `topics` were derived
    size: int = 0  # its estimated memory in bytes
    record: GroupMemberRecord | None = None  # caches `to_record` until the member changes

    @classmethod
    def from_record(cls, record: GroupMemberRecord, now_ms: int) -> EpochMember:
        details = EpochMemberDetails.FromString(record.details)
        topics = tuple(record.topics)
        profile = MemberProfile(
            instance_id=record.instance_id if record.HasField("instance_id") else None,
            rack_id=details.rack_id if details.HasField("rack_id") else None,
            client_id=record.client_id,
            client_host=record.client_host,
            principal=details.principal,
            session_timeout_ms=record.session_timeout_ms,
            rebalance_timeout_ms=record.rebalance_timeout_ms,
            names=topics if details.names_are_topics else tuple(details.names),
            regex=details.regex,
            assignor=details.assignor,
            protocols={protocol.name: protocol.metadata for protocol in record.protocols},
        )
        member = cls(record.member_id, profile, now_ms, topics, record=record)
        member.epoch = details.epoch
        member.previous_epoch = details.previous_epoch
        member.assigned = member.target = {
            TopicRef(row.topic, row.topic_id): frozenset(row.partitions) for row in details.assigned
        }
        member.held = {
            TopicRef(row.topic, row.topic_id): dict(zip(row.partitions, row.epochs, strict=True))
            for row in details.held
        }
        return member

    def to_record(self) -> GroupMemberRecord:
        if self.record is None:
            self.record = member_record(self.member_id, self.profile, self.topics)
            self.record.details = self._details().SerializeToString()
            for ref, numbers in sorted(self.assigned.items()):
                self.record.assignment.topics.add(topic=ref.name, partitions=sorted(numbers))
        return self.record

    def replace_topics(self, topics: tuple[str, ...]) -> None:
        """Sets `topics`, and patches the cached record if possible. A new topic can change all
        members at once, and encoding them all again would be slow."""
        cached, self.record = self.record, None
        # The encoded details omit names that equal the topics, and then cannot be reused.
        if cached is not None and self.profile.names not in (self.topics, topics):
            self.record = GroupMemberRecord()
            self.record.CopyFrom(cached)
            self.record.topics[:] = topics
        self.topics = topics

    def subscriber(self) -> Subscriber:
        instance_id = self.profile.instance_id
        is_dynamic = instance_id is None
        order = is_dynamic, instance_id or self.member_id  # Static members come first.
        return Subscriber(self.member_id, order, self.topics, self.target)

    @property
    def is_classic(self) -> bool:
        return bool(self.profile.protocols)

    @property
    def expires_at_ms(self) -> int:
        silent_at_ms = self.heard_at_ms + self.profile.session_timeout_ms
        return silent_at_ms if self.deadline_ms is None else min(silent_at_ms, self.deadline_ms)

    def _details(self) -> EpochMemberDetails:
        profile = self.profile
        return EpochMemberDetails(
            epoch=self.epoch,
            previous_epoch=self.previous_epoch,
            rack_id=profile.rack_id,
            principal=profile.principal,
            names=() if profile.names == self.topics else profile.names,
            names_are_topics=profile.names == self.topics,
            regex=profile.regex,
            assignor=profile.assignor,
            assigned=[
                _partitions_record(ref, numbers) for ref, numbers in sorted(self.assigned.items())
            ],
            held=[
                _partitions_record(ref, epochs, [epochs[number] for number in sorted(epochs)])
                for ref, epochs in sorted(self.held.items())
            ],
        )


def member_record(
    member_id: str, profile: MemberProfile | GroupJoin, topics: Iterable[str]
) -> GroupMemberRecord:
    """Returns the stored fields that the members of all types of group have."""
    return GroupMemberRecord(
        member_id=member_id,
        instance_id=profile.instance_id,
        client_id=profile.client_id,
        client_host=profile.client_host,
        session_timeout_ms=profile.session_timeout_ms,
        rebalance_timeout_ms=profile.rebalance_timeout_ms,
        protocols=[
            GroupProtocol(name=name, metadata=metadata)
            for name, metadata in profile.protocols.items()
        ],
        topics=topics,
    )


def _partitions_record(
    ref: TopicRef, numbers: Iterable[int], epochs: Sequence[int] = ()
) -> MemberPartitions:
    return MemberPartitions(
        topic=ref.name, topic_id=ref.topic_id, partitions=sorted(numbers), epochs=epochs
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochGroupDescription:
    """A snapshot of a group. The members are copies, which later changes do not affect."""

    state: GroupState
    epoch: int
    assignment_epoch: int
    assignor: str
    members: Sequence[EpochMember]
