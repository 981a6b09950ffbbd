"""Lets a group change its protocol while it has members, as in a rolling restart.

A *classic* member uses JoinGroup and SyncGroup, and one such member computes the assignment. In a
*consumer group* (KIP-848), the coordinator computes each member's *target* partitions instead.

The first member of KIP-848 *upgrades* a classic group to a consumer group, and the departure of the
last one *downgrades* it. In between, the coordinator assigns partitions to the classic members too.
Each of them runs a rebalance of its own for every step toward its target. Both conversions are
generators (`Steps`) that yield often, so that the caller can let other tasks run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from node.base.work.steps import Steps, mapped
from node.delivery.kafka_groups.assignors import TopicShape
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.epoch_group import ShapeOf
from node.delivery.kafka_groups.epoch_member import EpochMember, MemberProfile, OwnedPartitions
from node.delivery.kafka_groups.group import GroupMachine
from node.delivery.kafka_groups.member import GroupMember, JoinReply, SyncReply
from node.delivery.kafka_groups.model import (
    CONSUMER_PROTOCOL_TYPE,
    GroupError,
    GroupJoin,
    GroupJoined,
    GroupRefused,
    GroupSync,
    GroupSynced,
    MemberClaim,
)
from node.v1.groups_pb2 import GroupAssignment, GroupRecord

# Conversion drops the user data of assignments. These protocols need it only for their assignor.
_STANDARD_PROTOCOLS = ("range", "roundrobin", "sticky", "cooperative-sticky")


class ClassicMembers:
    """Serves JoinGroup, SyncGroup and Heartbeat for the classic members of a consumer group.

    It has the same methods as GroupMachine, so `GroupMembership` can call either. A member's epoch
    serves as its generation, and REBALANCE_IN_PROGRESS makes it join again. `new_id` is the id for
    a member that has none, and `room` is the memory in bytes that the group may add.
    """

    def __init__(self, group: ConsumerGroupMachine) -> None:
        self._group = group

    def admit(self, request: GroupJoin, new_id: str, now_ms: int, room: int) -> EpochMember | None:
        """Checks a join, and returns the member that it continues or replaces."""
        group = self._group
        has_common_protocol = any(
            group.supporters[name] == group.classic_members for name in request.protocols
        )
        if request.protocol_type != CONSUMER_PROTOCOL_TYPE or not has_common_protocol:
            raise GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL)
        if not request.member_id:
            existing = group.static_member(request.instance_id)
        elif request.instance_id is not None or request.member_id in group.members:
            existing = self._member(request.member_id, request.instance_id)
        else:
            # Unlike a classic group, this one does not record the ids that it issues.
            existing = None
        if existing is None:
            group.check_vacancy()
            is_anonymous = not request.member_id and request.instance_id is None
            if request.requires_member_id and is_anonymous:
                raise GroupRefused(GroupError.MEMBER_ID_REQUIRED, member_id=new_id)
        return existing

    def join(
        self, request: GroupJoin, new_id: str, reply: JoinReply, now_ms: int, room: int
    ) -> None:
        """Adds or updates the member, and replies once the group has computed its targets."""
        group = self._group
        member_id = request.member_id or new_id
        existing = self.admit(request, new_id, now_ms, room)
        instance_id = existing.profile.instance_id if existing else request.instance_id
        profile = _profile(request, instance_id)
        member = group.put(existing, member_id, profile, request.topics, now_ms, room)
        member.heard_at_ms = now_ms
        member.deadline_ms = None

        def answer(error: GroupError | None) -> None:
            if member.member_id != member_id:  # A later join with its instance id has replaced it.
                error = GroupError.FENCED_INSTANCE_ID
            if error is not None:
                return reply(GroupRefused(error))
            group.reconcile(member, OwnedPartitions(dict(request.owned.items())), now_ms)
            self._start_rebalance_timeout(member, now_ms)
            joined = GroupJoined(
                member_id=member_id,
                generation=member.epoch,
                protocol_type=CONSUMER_PROTOCOL_TYPE,
                protocol=next(iter(request.protocols)),
                leader_id="",  # No member is asked to compute the assignment.
            )
            reply(joined)

        if (answer_earlier_join := group.waiting.pop(member, None)) is not None:
            answer_earlier_join(GroupError.REBALANCE_IN_PROGRESS)
        group.waiting[member] = answer

    def sync(self, request: GroupSync, reply: SyncReply, now_ms: int, room: int) -> None:
        member = self._current_member(request.claim, now_ms)
        preferred_protocol = next(iter(member.profile.protocols))
        supports_protocol = request.protocol is None or request.protocol in member.profile.protocols
        if request.protocol_type not in (None, CONSUMER_PROTOCOL_TYPE) or not supports_protocol:
            raise GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL)
        member.deadline_ms = None
        # A member that is behind must join again, unless it first has to learn what to give up.
        if member.epoch < self._group.generation and not member.is_revoking:
            self._start_rebalance_timeout(member, now_ms)
            raise GroupRefused(GroupError.REBALANCE_IN_PROGRESS)
        partitions = {ref.name: numbers for ref, numbers in member.assigned.items()}
        reply(
            GroupSynced(
                CONSUMER_PROTOCOL_TYPE, request.protocol or preferred_protocol, b"", partitions
            )
        )

    def heartbeat(self, claim: MemberClaim, now_ms: int) -> None:
        group = self._group
        member = self._current_member(claim, now_ms)
        if member.epoch < group.generation or member.is_revoking or group.can_gain(member):
            self._start_rebalance_timeout(member, now_ms)
            raise GroupRefused(GroupError.REBALANCE_IN_PROGRESS)

    def _start_rebalance_timeout(self, member: EpochMember, now_ms: int) -> None:
        """Gives the member its rebalance timeout for its next JoinGroup or SyncGroup."""
        if member.deadline_ms is None:
            member.deadline_ms = now_ms + member.profile.rebalance_timeout_ms
        self._group.due_ms = min(self._group.due_ms, member.deadline_ms)

    def _member(self, member_id: str, instance_id: str | None) -> EpochMember:
        member = self._group.member(member_id, instance_id)
        if not member.is_classic:
            raise GroupRefused(GroupError.UNKNOWN_MEMBER_ID, "it does not use the classic protocol")
        return member

    def _current_member(self, claim: MemberClaim, now_ms: int) -> EpochMember:
        member = self._member(claim.member_id, claim.instance_id)
        if claim.generation != member.epoch:
            raise GroupRefused(GroupError.ILLEGAL_GENERATION)
        member.heard_at_ms = now_ms
        return member


def check_upgrade(classic: GroupMachine) -> None:
    """Raises GroupRefused unless the coordinator can assign in the place of the group's leader."""
    if classic.protocol_type != CONSUMER_PROTOCOL_TYPE:
        raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND, "the group is not one of consumers")
    for member in classic.members.values():
        is_standard = any(name in _STANDARD_PROTOCOLS for name in member.request.protocols)
        if member.assignment.is_unread or (member.assignment.has_user_data and not is_standard):
            text = "the classic members have a custom assignor or over 1 MiB of assignments"
            raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND, f"{text}; stop them first")


def upgrade_steps(
    classic: GroupMachine, shape_of: ShapeOf, now_ms: int
) -> Steps[ConsumerGroupMachine | None]:
    """Returns a consumer group with the members, which keep their partitions and generation.
    Returns None if they have changed between the steps."""
    check_upgrade(classic)
    group = ConsumerGroupMachine(GroupRecord(generation=classic.generation), now_ms)
    shapes = {name: shape for name in classic.active_topics() if (shape := shape_of(name))}

    def adopt(old: GroupMember) -> None:
        group.adopt(_upgraded(old, classic.generation, shapes), now_ms)

    members = list(classic.members.values())
    steps = mapped(adopt, members)
    is_complete = yield from _run_while_unchanged(
        steps, lambda: (classic.edits, classic.generation)
    )
    if not is_complete:
        return None
    classic.refuse_waiting(GroupError.REBALANCE_IN_PROGRESS, now_ms)
    for old in members:  # Heartbeats may have arrived between the steps.
        group.members[old.member_id].heard_at_ms = old.heard_at_ms
    return group


def downgrade_steps(group: ConsumerGroupMachine, now_ms: int) -> Steps[GroupMachine | None]:
    """Returns a classic group that rebalances. Until then, each member keeps its own epoch.
    Returns None if the members have changed between the steps."""
    members: list[GroupMember] = []

    def add(old: EpochMember) -> None:
        members.append(_downgraded(old, now_ms))

    steps = mapped(add, list(group.members.values()))
    is_complete = yield from _run_while_unchanged(steps, lambda: group.changes)
    if not is_complete:
        return None
    group.refuse_waiting(GroupError.REBALANCE_IN_PROGRESS, now_ms)
    for member in members:
        member.heard_at_ms = group.members[member.member_id].heard_at_ms
    record = GroupRecord(generation=group.generation, protocol_type=CONSUMER_PROTOCOL_TYPE)
    return GroupMachine(record, now_ms, members)


def _run_while_unchanged(steps: Steps[object], state: Callable[[], object]) -> Steps[bool]:
    """Runs the steps, but stops and returns False as soon as the result of `state` changes."""
    before = state()
    for _ in steps:
        yield
        if state() != before:
            return False
    return True


def _upgraded(old: GroupMember, generation: int, shapes: Mapping[str, TopicShape]) -> EpochMember:
    profile = _profile(old.request, old.request.instance_id)
    member = EpochMember(old.member_id, profile, old.heard_at_ms, old.request.topics)
    # A member has a carried epoch if it has not rebalanced since a downgrade.
    member.epoch = generation if old.carried_epoch is None else old.carried_epoch
    assigned = {row.topic: frozenset(row.partitions) for row in old.assignment.topics}
    member.assigned = member.target = {
        shapes[name].ref: numbers
        for name, numbers in assigned.items()
        if numbers and name in shapes
    }
    # A cooperative member may still be giving up what it reported in its last join.
    owned = {name: old.request.owned.get(name, frozenset()) for name in old.request.topics}
    held = {}
    for name in sorted(shapes.keys() & {*assigned, *owned}):
        numbers = assigned.get(name, frozenset()) | owned.get(name, frozenset())
        if numbers:
            held[shapes[name].ref] = dict.fromkeys(numbers, 0)  # held since epoch 0
    member.held = held
    return member


def _downgraded(old: EpochMember, now_ms: int) -> GroupMember:
    member = GroupMember.from_record(old.to_record(), CONSUMER_PROTOCOL_TYPE, now_ms)
    member.carried_epoch = old.epoch
    member.assignment = GroupAssignment()
    for ref, partitions in sorted(old.held.items()):
        member.assignment.topics.add(topic=ref.name, partitions=sorted(partitions))
    _ = member.request.size  # It is cached, and would otherwise be computed for all in one step.
    return member


def _profile(request: GroupJoin, instance_id: str | None) -> MemberProfile:
    return MemberProfile(
        instance_id=instance_id,
        client_id=request.client_id,
        client_host=request.client_host,
        session_timeout_ms=request.session_timeout_ms,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        names=request.topics,
        protocols=request.protocols,
    )
