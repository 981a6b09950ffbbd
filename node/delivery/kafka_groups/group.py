"""Implements the membership of one consumer group as a state machine without I/O.

    EMPTY -> JOINING -> SYNCING -> STABLE

A join, a departure or a timeout leads back to JOINING, and from there to EMPTY if no member is
left. The rules are those of Kafka's classic group protocol.

While JOINING, the group waits for every member's JoinGroup. It then begins a new generation and
chooses a member as its leader. While SYNCING, it waits for that leader's assignment. A static
member has an instance id, which keeps its place across a restart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from node.base.work.steps import Steps, mapped
from node.delivery.kafka_groups.member import GroupMember, JoinReply, SyncReply
from node.delivery.kafka_groups.model import (
    GROUP_BYTES_MAX,
    INITIAL_DELAY_MS,
    MEMBER_OVERHEAD_BYTES,
    GroupDescription,
    GroupError,
    GroupJoin,
    GroupJoined,
    GroupRefused,
    GroupState,
    GroupSync,
    GroupSynced,
    GroupType,
    Machine,
    MemberClaim,
    count_down,
)
from node.v1.groups_pb2 import GroupAssignment, GroupRecord

_GENERATION_MAX = 2**31 - 1
# This is no longer than the shortest session timeout, so a heartbeat cannot make `due_ms` late.
_CHECK_EVERY_MS = 5_000


class GroupMachine(Machine):
    """A classic group. Its methods raise GroupRefused for a request that they reject at once. Other
    joins and syncs are answered through their `reply`, possibly much later.

    `room` is how many bytes the group may add. `edits` rises with every change of a member's
    request or assignment, whether or not that has to be saved.
    """

    group_type = GroupType.CLASSIC
    members: dict[str, GroupMember]

    def __init__(
        self, record: GroupRecord, now_ms: int, members: Iterable[GroupMember] | None = None
    ) -> None:
        """Given `members` take the place of those in the record."""
        self.generation = record.generation
        self.protocol_type = record.protocol_type
        loaded = _members_of(record, now_ms) if members is None else members
        self.members = {member.member_id: member for member in loaded}
        self.edits = 0
        # All members join at once, so a join must not compute these totals from all the others.
        self._member_bytes = 0
        self._supporters: Counter[str] = Counter()  # how many members offer each protocol
        for member in self.members.values():
            self._count(member)
        self.state = GroupState.STABLE if self.members else GroupState.EMPTY
        # Members that did not fit into the record are gone, and must release their topics.
        self.changes = 1 if record.active_topics and not self.members else 0
        self.due_ms = now_ms
        self._protocol = record.protocol
        self._leader_id = record.leader_id
        self._reserved_ids: dict[str, int] = {}  # the deadline of each id that is not in use yet
        self._deadline_ms = now_ms  # of the joins, and afterwards of the syncs
        self._delayed_until_ms = 0  # An empty group's first rebalance waits for more members.
        if self.members and not record.is_stable:
            self._start_rebalance(now_ms)

    @classmethod
    def loading_steps(cls, record: GroupRecord, now_ms: int) -> Steps[Machine]:
        members = _members_of(record, now_ms)
        loaded = yield from mapped(lambda one: one, members)
        return cls(record, now_ms, loaded)

    def encoding_steps(self) -> Steps[None]:
        changed = [member for member in self.members.values() if member.record is None]
        yield from mapped(GroupMember.to_record, changed)

    def to_record(self) -> GroupRecord:
        record = GroupRecord(
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol=self._protocol,
            leader_id=self._leader_id,
            is_stable=self.state is GroupState.STABLE,
            active_topics=sorted(self.active_topics()),
        )
        for member in self.members.values():
            record.members.add().CopyFrom(member.to_record())
        return record

    def describe(self, name: str) -> GroupDescription:
        protocol = self._protocol if self.state is GroupState.STABLE else None
        return GroupDescription(
            name=name,
            state=self.state,
            protocol_type=self.protocol_type,
            protocol=protocol or "",
            members=[member.describe(protocol) for member in self.members.values()],
        )

    def active_topics(self) -> set[str]:
        return {topic for member in self.members.values() for topic in member.request.topics}

    @property
    def is_idle(self) -> bool:
        return self.state is GroupState.EMPTY and not self._reserved_ids

    @property
    def size(self) -> int:
        return self._member_bytes + MEMBER_OVERHEAD_BYTES * len(self._reserved_ids)

    def admit(self, request: GroupJoin, new_id: str, now_ms: int, room: int) -> GroupMember | None:
        """Checks a join, and returns the member that it continues or replaces."""
        existing = None
        if not request.member_id:
            existing = self._static_member(request.instance_id)
        elif request.member_id not in self._reserved_ids or request.instance_id is not None:
            existing = self._member(request.member_id, request.instance_id)
        self._check_protocols(request)
        is_new = existing is None and not request.member_id
        if is_new:
            self.check_vacancy(len(self._reserved_ids))
        self._check_growth(request.size - (existing.request.size if existing else 0), room)
        if is_new and request.instance_id is None and request.requires_member_id:
            self._reserved_ids[new_id] = now_ms + request.session_timeout_ms
            self.due_ms = now_ms
            raise GroupRefused(GroupError.MEMBER_ID_REQUIRED, member_id=new_id)
        return existing

    def join(
        self, request: GroupJoin, new_id: str, reply: JoinReply, now_ms: int, room: int
    ) -> None:
        """`new_id` becomes the member's id if the request has none."""
        member = self.admit(request, new_id, now_ms, room)
        member_id = request.member_id or new_id
        self.due_ms = now_ms
        if member is None:
            self._reserved_ids.pop(member_id, None)
            self.protocol_type = request.protocol_type
            member = self.members[member_id] = GroupMember(member_id, request, now_ms)
            self._count(member)
            if self._delayed_until_ms:
                self._delayed_until_ms = now_ms + INITIAL_DELAY_MS
        elif member.member_id != member_id:
            if (joined := self._replace(member, member_id, request, now_ms)) is not None:
                return reply(joined)
        elif self._is_repeat(member, request):
            member.heard_at_ms = now_ms
            return reply(self._joined(member))
        member.refuse_waiting(GroupError.REBALANCE_IN_PROGRESS, now_ms)
        if member.request is not request:
            self._update(member, replace(request, instance_id=member.request.instance_id))
        member.join_reply = reply
        self._start_rebalance(now_ms)
        self._finish_joins(now_ms)

    def sync(self, request: GroupSync, reply: SyncReply, now_ms: int, room: int) -> None:
        member = self._current_member(request.claim, now_ms)
        if request.protocol_type not in (None, self.protocol_type):
            raise GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL)
        # A group that has just become classic has no protocol until its members have rejoined.
        if self._protocol and request.protocol not in (None, self._protocol):
            raise GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL)
        if self.state is GroupState.JOINING:
            raise GroupRefused(GroupError.REBALANCE_IN_PROGRESS)
        if self.state is GroupState.SYNCING and member.member_id == self._leader_id:
            self._assign(request, room)
        member.refuse_waiting(GroupError.REBALANCE_IN_PROGRESS, now_ms)
        member.sync_reply = reply
        member.has_synced = True
        if self.state is GroupState.STABLE:
            for waiting in [one for one in self.members.values() if one.sync_reply is not None]:
                synced = GroupSynced(self.protocol_type, self._protocol, waiting.assignment.data)
                waiting.answer_sync(synced, now_ms)

    def heartbeat(self, claim: MemberClaim, now_ms: int) -> None:
        self._current_member(claim, now_ms)
        if self.state is GroupState.JOINING:
            raise GroupRefused(GroupError.REBALANCE_IN_PROGRESS)

    def check_commit(self, claim: MemberClaim, now_ms: int) -> None:
        """Members may commit until the joins are complete, and others while there are none."""
        if claim.generation < 0 and self.state is GroupState.EMPTY:
            return
        self._current_member(claim, now_ms)
        if self.state is GroupState.SYNCING:
            raise GroupRefused(GroupError.REBALANCE_IN_PROGRESS)

    def check_staging(self, claim: MemberClaim, now_ms: int) -> None:
        """A transaction may name no member at all, and then relies on its id for fencing."""
        if claim != MemberClaim():
            self._current_member(claim, now_ms)

    def leave(self, claim: MemberClaim, now_ms: int) -> None:
        """Removes a member. An instance id alone suffices to name a static one."""
        if self._reserved_ids.pop(claim.member_id, None) is None:
            static = None if claim.member_id else self._static_member(claim.instance_id)
            self._remove(static or self._member(claim.member_id, claim.instance_id), now_ms)
            self._start_rebalance(now_ms)
        self._finish_joins(now_ms)

    def expire(self, now_ms: int) -> None:
        """Applies the timeouts that have passed, and sets `due_ms`."""
        self._reserved_ids = {
            key: at_ms for key, at_ms in self._reserved_ids.items() if at_ms > now_ms
        }
        is_sync_over = self.state is not GroupState.JOINING and now_ms >= self._deadline_ms
        expired = [
            member
            for member in self.members.values()
            if (is_sync_over and not member.has_synced)
            or (member.expires_at_ms is not None and member.expires_at_ms <= now_ms)
        ]
        for member in expired:
            self._remove(member, now_ms)
        if expired:
            self._start_rebalance(now_ms)
        self._finish_joins(now_ms)
        times = [self._deadline_ms, self._delayed_until_ms, now_ms + _CHECK_EVERY_MS]
        times += self._reserved_ids.values()
        times += (member.expires_at_ms or 0 for member in self.members.values())
        self.due_ms = min(at_ms for at_ms in times if at_ms > now_ms)

    def release_reserved_ids(self, member_id: str | None = None) -> None:
        """Stops waiting for one member id that has not been used yet, or for all."""
        if member_id is None:
            self._reserved_ids.clear()
        else:
            self._reserved_ids.pop(member_id, None)
        self.due_ms = 0

    def refuse_waiting(self, error: GroupError, now_ms: int) -> None:
        for member in self.members.values():
            member.refuse_waiting(error, now_ms)

    def _static_member(self, instance_id: str | None) -> GroupMember | None:
        if instance_id is None:
            return None
        static = (one for one in self.members.values() if one.request.instance_id == instance_id)
        return next(static, None)

    def _member(self, member_id: str, instance_id: str | None) -> GroupMember:
        member = self.members.get(member_id)
        if member is not None and instance_id in (None, member.request.instance_id):
            return member
        if self._static_member(instance_id) is not None:
            raise GroupRefused(GroupError.FENCED_INSTANCE_ID)
        raise GroupRefused(GroupError.UNKNOWN_MEMBER_ID)

    def _current_member(self, claim: MemberClaim, now_ms: int) -> GroupMember:
        """Returns the member if its generation is current, and renews its session."""
        member = self._member(claim.member_id, claim.instance_id)
        if claim.generation not in (self.generation, member.carried_epoch):
            raise GroupRefused(GroupError.ILLEGAL_GENERATION)
        member.heard_at_ms = now_ms
        return member

    def _count(self, member: GroupMember) -> None:
        """Adds the member to the group's totals. `_discount` reverses this."""
        self.edits += 1
        self._member_bytes += member.size
        self._supporters.update(member.request.protocols.keys())

    def _discount(self, member: GroupMember) -> None:
        self.edits += 1
        self._member_bytes -= member.size
        count_down(self._supporters, member.request.protocols)

    def _update(self, member: GroupMember, request: GroupJoin) -> None:
        self._discount(member)
        member.request = request
        member.record = None
        self._count(member)

    def _is_shared(self, protocol: str) -> bool:
        return self._supporters[protocol] == len(self.members)

    def _check_protocols(self, request: GroupJoin) -> None:
        shared = any(map(self._is_shared, request.protocols))
        expected_type = self.protocol_type if self.members else request.protocol_type
        if not shared or not request.protocol_type or request.protocol_type != expected_type:
            raise GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL)

    def _check_growth(self, added: int, room: int) -> None:
        if added > 0 and (added > room or self.size + added > GROUP_BYTES_MAX):
            text = "the members' metadata would exceed the limit of the group or of all groups"
            raise GroupRefused(GroupError.GROUP_MAX_SIZE_REACHED, text)

    def _is_repeat(self, member: GroupMember, request: GroupJoin) -> bool:
        """Returns whether the member only missed a reply. A leader rejoins to reassign."""
        if list(member.request.protocols.items()) != list(request.protocols.items()):
            return False
        is_follower = member.member_id != self._leader_id
        return self.state is GroupState.SYNCING or (self.state is GroupState.STABLE and is_follower)

    def _replace(
        self, member: GroupMember, new_id: str, request: GroupJoin, now_ms: int
    ) -> GroupJoined | None:
        """Fences a static member's old id. Returns the reply if no rebalance is needed."""
        member.refuse_waiting(GroupError.FENCED_INSTANCE_ID, now_ms)
        old_id = member.member_id
        old_topics = member.request.topics
        self.members[new_id] = self.members.pop(old_id)
        member.member_id = new_id
        member.heard_at_ms = now_ms
        self._update(member, request)
        self.changes += 1
        was_leader = self._leader_id == old_id
        if was_leader:
            self._leader_id = new_id
        if self.state is not GroupState.STABLE or set(old_topics) != set(request.topics):
            return None
        if self._elect_protocol() != self._protocol:
            return None
        return replace(self._joined(member), replaced_leader_id=old_id if was_leader else "")

    def _remove(self, member: GroupMember, now_ms: int) -> None:
        member.refuse_waiting(GroupError.UNKNOWN_MEMBER_ID, now_ms)
        del self.members[member.member_id]
        self._discount(member)

    def _start_rebalance(self, now_ms: int) -> None:
        if self.state is GroupState.JOINING:
            return
        if self.state is GroupState.EMPTY:
            # Consumers tend to start together, and each would cause a rebalance of its own.
            self._delayed_until_ms = now_ms + INITIAL_DELAY_MS
        for member in self.members.values():
            member.answer_sync(GroupRefused(GroupError.REBALANCE_IN_PROGRESS), now_ms)
        self.state = GroupState.JOINING
        self._set_deadline(now_ms)

    def _set_deadline(self, now_ms: int) -> None:
        timeouts = (member.request.rebalance_timeout_ms for member in self.members.values())
        self._deadline_ms = now_ms + max(1, max(timeouts, default=0))
        self.due_ms = now_ms

    def _finish_joins(self, now_ms: int) -> None:
        """Begins the next generation if all members have joined or their time is up."""
        if self.state is not GroupState.JOINING:
            return
        absent = [member for member in self.members.values() if member.join_reply is None]
        is_waiting = absent or self._reserved_ids or now_ms < self._delayed_until_ms
        if is_waiting and self.members and now_ms < self._deadline_ms:
            return
        for member in absent:
            if member.request.instance_id is None:  # A static member stays for its session.
                self._remove(member, now_ms)
        self._delayed_until_ms = 0
        self._set_deadline(now_ms)
        present = [key for key, member in self.members.items() if member.join_reply is not None]
        if self.members and not present:
            return
        self._begin_generation(present, now_ms)

    def _begin_generation(self, present: list[str], now_ms: int) -> None:
        """Chooses a leader among the `present` members, which have joined, and answers the
        joins."""
        self.generation = self.generation % _GENERATION_MAX + 1
        if not self.members:
            self.state = GroupState.EMPTY
            self._protocol = ""
            self._leader_id = ""
            self.changes += 1
            return
        self.state = GroupState.SYNCING
        if self._leader_id not in present:
            self._leader_id = present[0]
        self._protocol = self._elect_protocol()
        for member in self.members.values():
            member.has_synced = member.join_reply is None
            member.carried_epoch = None
            member.answer_join(self._joined(member), now_ms)

    def _elect_protocol(self) -> str:
        """Each member votes for its favorite among the protocols that all support."""
        offers = (member.request.protocols for member in self.members.values())
        votes = Counter(next(filter(self._is_shared, offer)) for offer in offers)
        protocol, _ = votes.most_common(1)[0]
        return protocol

    def _joined(self, member: GroupMember) -> GroupJoined:
        shown = self.members.values() if member.member_id == self._leader_id else ()
        return GroupJoined(
            member_id=member.member_id,
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol=self._protocol,
            leader_id=self._leader_id,
            members=[one.describe(self._protocol) for one in shown],
        )

    def _assign(self, request: GroupSync, room: int) -> None:
        given = [
            (member, request.assignments.get(member_id, GroupAssignment()))
            for member_id, member in self.members.items()
        ]
        added = sum(new.ByteSize() - member.assignment.ByteSize() for member, new in given)
        self._check_growth(added, room)
        self._member_bytes += added
        for member, assignment in given:
            member.assignment = assignment
            member.record = None
        self.edits += 1
        self.state = GroupState.STABLE
        self.changes += 1


def _members_of(record: GroupRecord, now_ms: int) -> Iterable[GroupMember]:
    return (GroupMember.from_record(row, record.protocol_type, now_ms) for row in record.members)
