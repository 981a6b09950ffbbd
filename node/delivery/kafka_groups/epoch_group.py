"""Implements what consumer groups (KIP-848) and share groups (KIP-932) have in common.

A change of the members, their subscriptions or their topics raises the group's epoch. The assignor
then computes a target for that epoch, and each member moves to its target with its own heartbeats.
No member waits for all the others.

A member's *target* is the set of partitions that it should read. Its *profile* holds what its
heartbeats have stated, such as its subscription. A topic's *shape* is what assignors know of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from copy import copy

from node.base.work.steps import Steps, mapped
from node.delivery.kafka_groups.assignors import ASSIGNORS, DEFAULT_ASSIGNOR, Assignor, TopicShape
from node.delivery.kafka_groups.epoch_member import (
    JOIN_EPOCH,
    EpochGroupDescription,
    EpochMember,
    GroupHeartbeat,
    HeartbeatAnswer,
    MemberProfile,
)
from node.delivery.kafka_groups.model import (
    GROUP_BYTES_MAX,
    SESSION_TIMEOUT_MS_MAX,
    GroupDescription,
    GroupError,
    GroupRefused,
    GroupState,
    Machine,
    MemberClaim,
    count_down,
)
from node.v1.groups_pb2 import GroupRecord

_FIRST_EPOCH = 1
_PARTITION_BYTES = 64  # the estimated memory of a subscribed partition
_EXPIRED_BYTES_MAX = 256 << 10  # the size of the members that one call of `expire` removes
# Members that change during a pass wait for the next save, so few are left for a later pass.
_ENCODING_PASSES = 3

ShapeOf = Callable[[str], TopicShape | None]


class EpochGroup(Machine):
    """A group whose coordinator assigns the partitions.

    A heartbeat takes four calls: `admit`, `update`, `assignment_steps` and `answer`. Other requests
    may run between them. `generation` is the group's epoch, and `assignment_epoch` is the epoch for
    which the targets were computed. `room` is how many bytes the group may add.

    This base class gives a member its target at once, so a partition may have two readers for a
    while. ConsumerGroupMachine prevents that.
    """

    members: dict[str, EpochMember]

    def __init__(self, record: GroupRecord, now_ms: int) -> None:
        self.generation = self.assignment_epoch = max(record.generation, _FIRST_EPOCH)
        self.protocol_type = self.group_type.name.lower()
        self.members = {}
        self.due_ms = now_ms
        self._member_bytes = 0
        self._partitions = 0
        self._topic_lists: Counter[tuple[str, ...]] = Counter()  # Most members have the same one.
        self._readers: Counter[str] = Counter()  # how many of those lists have each topic
        self._shapes: Mapping[str, TopicShape | None] = {}  # None for a topic that does not exist
        self._observed_version: int | None = None  # the catalog version that `_shapes` reflects
        self._is_assigning = False
        self._lacks_targets = False
        for row in record.members:
            self.adopt(EpochMember.from_record(row, now_ms), now_ms)
        # Topics that were saved without their members must be released by another save.
        self.changes = 1 if record.active_topics and not self.members else 0

    @classmethod
    def loading_steps(cls, record: GroupRecord, now_ms: int) -> Steps[EpochGroup]:
        group = cls(GroupRecord(generation=record.generation), now_ms)
        members = (EpochMember.from_record(row, now_ms) for row in record.members)
        yield from mapped(lambda member: group.adopt(member, now_ms), members)
        return group

    def adopt(self, member: EpochMember, now_ms: int) -> None:
        """Adds a saved member, or one of a classic group, together with its partitions."""
        self._add(member)
        # Targets are not saved. The assignor derives them from what the members have been told.
        self._lacks_targets = True

    def assignor_name(self) -> str:
        return DEFAULT_ASSIGNOR

    def assignor(self) -> Assignor:
        return ASSIGNORS[self.assignor_name()]

    @property
    def state(self) -> GroupState:
        return GroupState.STABLE if self.members else GroupState.EMPTY

    @property
    def size(self) -> int:
        return self._member_bytes + _PARTITION_BYTES * self._partitions

    def active_topics(self) -> set[str]:
        return set(self._readers)

    def to_record(self) -> GroupRecord:
        state = self.state
        record = GroupRecord(
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol=self.assignor_name(),
            is_stable=state is GroupState.STABLE,
            state=state.value,
            active_topics=sorted(self._readers),
        )
        for member in self.members.values():
            record.members.add().CopyFrom(member.to_record())
        return record

    def encoding_steps(self) -> Steps[None]:
        for _ in range(_ENCODING_PASSES):
            changed = [member for member in self.members.values() if member.record is None]
            yield from mapped(EpochMember.to_record, changed)

    def describe(self, name: str) -> GroupDescription:
        """Leaves out the members, which only `describe_epochs` can express."""
        return GroupDescription(name, self.state, self.group_type, self.protocol_type)

    def describe_epochs(self) -> EpochGroupDescription:
        return EpochGroupDescription(
            state=self.state,
            epoch=self.generation,
            assignment_epoch=self.assignment_epoch,
            assignor=self.assignor_name(),
            members=[copy(member) for member in self.members.values()],
        )

    def admit(self, request: GroupHeartbeat, now_ms: int) -> EpochMember | None:
        """Checks a heartbeat, and returns the member that it continues or replaces."""
        member = self._find(request)
        if member is None:
            self.check_vacancy()
            return None
        if request.epoch not in (JOIN_EPOCH, member.epoch) and not self._lags(member, request):
            text = f"the member has epoch {member.epoch}, not {request.epoch}; it must join again"
            raise GroupRefused(GroupError.FENCED_MEMBER_EPOCH, text)
        member.heard_at_ms = now_ms
        return member

    def update(
        self, request: GroupHeartbeat, topics: tuple[str, ...], now_ms: int, room: int
    ) -> EpochMember:
        """Adds or changes the member. `topics` are those of its subscription that it may read."""
        known = self.admit(request, now_ms)
        is_continued = known is not None and request.epoch != JOIN_EPOCH
        profile = request.applied_to(known.profile if known and is_continued else MemberProfile())
        return self.put(known, request.member_id, profile, topics, now_ms, room)

    def put(
        self,
        known: EpochMember | None,
        member_id: str,
        profile: MemberProfile,
        topics: tuple[str, ...],
        now_ms: int,
        room: int,
    ) -> EpochMember:
        """Adds an admitted member, or updates `known`, which is the result of `admit`."""
        if known is None:
            self._check_growth(profile.size(topics), room)
            member = EpochMember(member_id, profile, now_ms, topics)
            self._add(member)
            if profile.names or profile.regex:
                self._raise_epoch()
            self.touch(member)
            return member
        if (known.member_id, known.profile, known.topics) != (member_id, profile, topics):
            self._change_member(known, member_id, profile, topics, room)
        return known

    def _change_member(
        self,
        known: EpochMember,
        member_id: str,
        profile: MemberProfile,
        topics: tuple[str, ...],
        room: int,
    ) -> None:
        """Updates a member, and raises the epoch if the assignor's inputs change."""
        old = known.profile
        peers = []
        if known.topics != topics and old.subscription == profile.subscription:
            # The catalog has changed. Members with the same subscription are updated together, or
            # else this one would get all partitions of a new topic.
            others = (other for other in self.members.values() if other is not known)
            peers = [other for other in others if other.profile.subscription == old.subscription]
        self._check_growth((profile.size(topics) - known.size) * (1 + len(peers)), room)
        old_inputs = (old.names, old.regex, old.assignor, known.topics)
        if old_inputs != (profile.names, profile.regex, profile.assignor, topics):
            self._raise_epoch()
        if known.member_id != member_id:  # A static member has restarted under a new id.
            self.members[member_id] = self.members.pop(known.member_id)
            known.member_id = member_id
            known.epoch = JOIN_EPOCH
        for member in (known, *peers):
            self._discount(member)
            member.replace_topics(topics)
            if member is known:
                member.profile = profile
            self._count(member)
        self.touch(known)

    def observe(self, version: int, shape_of: ShapeOf) -> None:
        """Raises the epoch if a subscribed topic has appeared, grown or gone by this catalog
        version."""
        if version == self._observed_version:
            return
        shapes = {name: shape_of(name) for name in self._readers}
        if any(self._shapes.get(name, shape) != shape for name, shape in shapes.items()):
            self._raise_epoch()
        self._shapes = shapes
        self._observed_version = version
        self._partitions = sum(shape.partitions for shape in shapes.values() if shape)

    def assignment_steps(self) -> Steps[None]:
        """Computes outdated targets, unless another request is doing so. Call `observe` first.
        Changes that arrive between the steps are left to the next call."""
        is_current = self.assignment_epoch == self.generation and not self._lacks_targets
        if is_current or self._is_assigning:
            return
        epoch = self.generation
        members = dict(self.members)
        shapes = {name: shape for name, shape in self._shapes.items() if shape}
        self._is_assigning = True
        try:
            targets = yield from self.assignor()([m.subscriber() for m in members.values()], shapes)
        finally:
            self._is_assigning = False
        self._lacks_targets = False
        if epoch < self.assignment_epoch:  # The group has been empty meanwhile.
            return
        if epoch == self.assignment_epoch:
            # Members may have this epoch already, so other targets need a new one.
            if all(targets[key] == member.target for key, member in members.items()):
                return
            epoch = self.assignment_epoch + 1
            self.generation += 1
        for key, member in members.items():
            member.target = targets[key]
        self.assignment_epoch = epoch
        self.changes += 1

    def answer(self, request: GroupHeartbeat, now_ms: int) -> HeartbeatAnswer:
        """Moves the member toward its target."""
        member = self.admit(request, now_ms)
        if member is None or member.member_id != request.member_id:
            raise GroupRefused(GroupError.UNKNOWN_MEMBER_ID, "the member has been removed")
        before = member.assigned
        lags = request.epoch not in (JOIN_EPOCH, member.epoch)
        if not lags:  # Such a request may have been delayed, and then proves nothing.
            self._reconcile(member, request, now_ms)
        must_resend = lags or request.epoch == JOIN_EPOCH or self._is_full(request)
        assignment = member.assigned if must_resend or before != member.assigned else None
        is_waiting = member.epoch != self.generation or member.assigned != member.target
        return HeartbeatAnswer(member.member_id, member.epoch, assignment, is_waiting)

    def depart(self, request: GroupHeartbeat, now_ms: int) -> None:
        """Serves a heartbeat with a negative epoch."""
        self.remove(self.member(request.member_id, request.instance_id))

    def leave(self, claim: MemberClaim, now_ms: int) -> None:
        self.remove(self.member(claim.member_id, claim.instance_id))

    def expire(self, now_ms: int) -> None:
        size_min = self._member_bytes - _EXPIRED_BYTES_MAX
        for member in [one for one in self.members.values() if one.expires_at_ms <= now_ms]:
            if self._member_bytes > size_min:
                self.remove(member)
        times = (member.expires_at_ms for member in self.members.values())
        self.due_ms = min(times, default=now_ms + SESSION_TIMEOUT_MS_MAX)

    def member(self, member_id: str, instance_id: str | None) -> EpochMember:
        if (member := self.members.get(member_id)) is None:
            raise GroupRefused(GroupError.UNKNOWN_MEMBER_ID, "the group has no such member")
        return member

    def remove(self, member: EpochMember) -> None:
        del self.members[member.member_id]
        self._discount(member)
        self._raise_epoch()
        if not self.members:
            self.assignment_epoch = self.generation
            self._lacks_targets = False

    def touch(self, member: EpochMember) -> None:
        """Notes that the member has to be saved, and that it may expire earlier."""
        member.record = None
        self.changes += 1
        self.due_ms = min(self.due_ms, member.expires_at_ms)

    def _find(self, request: GroupHeartbeat) -> EpochMember | None:
        if request.epoch == JOIN_EPOCH:
            return self.members.get(request.member_id)
        return self.member(request.member_id, request.instance_id)

    def _lags(self, member: EpochMember, request: GroupHeartbeat) -> bool:
        """Returns whether the member has only missed the answer that raised its epoch."""
        return request.epoch == member.previous_epoch < member.epoch

    def _is_full(self, request: GroupHeartbeat) -> bool:
        """Returns whether the heartbeat repeats all fields. A client sends such a heartbeat after
        an error, and then needs its assignment again."""
        return request.names is not None

    def _reconcile(self, member: EpochMember, request: GroupHeartbeat, now_ms: int) -> None:
        if member.epoch != self.assignment_epoch:
            member.assigned = member.target
            self._enter_assignment_epoch(member)

    def _enter_assignment_epoch(self, member: EpochMember) -> None:
        if member.epoch != self.assignment_epoch:
            member.previous_epoch = member.epoch
            member.epoch = self.assignment_epoch
            self.touch(member)

    def _raise_epoch(self) -> None:
        self.generation += 1
        self.changes += 1

    def _check_growth(self, added: int, room: int) -> None:
        if added > 0 and (added > room or self.size + added > GROUP_BYTES_MAX):
            text = "the members' subscriptions would exceed the limit of the group or of all groups"
            raise GroupRefused(GroupError.GROUP_MAX_SIZE_REACHED, text)

    def _add(self, member: EpochMember) -> None:
        self.members[member.member_id] = member
        self._count(member)
        self.due_ms = min(self.due_ms, member.expires_at_ms)

    def _count(self, member: EpochMember) -> None:
        """Adds the member to the group's totals. `_discount` reverses this."""
        member.size = member.profile.size(member.topics)
        self._member_bytes += member.size
        self._topic_lists[member.topics] += 1
        if self._topic_lists[member.topics] == 1:
            self._readers.update(member.topics)
        self._observed_version = None

    def _discount(self, member: EpochMember) -> None:
        self._member_bytes -= member.size
        self._topic_lists[member.topics] -= 1
        if not self._topic_lists[member.topics]:
            del self._topic_lists[member.topics]
            count_down(self._readers, member.topics)
        self._observed_version = None
