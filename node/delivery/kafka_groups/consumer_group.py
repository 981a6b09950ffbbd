"""Implements a consumer group of KIP-848 as a state machine without I/O.

A partition moves in two steps. Its holder is told to give it up, and keeps its epoch until it
reports that it has. Only then does the next heartbeat of the new owner get the partition.

A member therefore has three sets of partitions: `target` is what the assignor wants, `assigned` is
what the member has been told, and `held` is what it may still be reading.
`held` maps each topic and partition to the epoch at which the member acquired it. A member
`is_revoking` while it holds more than it is assigned.

A *static* member has an instance id, and keeps its partitions across a restart. A *classic* member
uses the older JoinGroup protocol in this group.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from node.base.work.steps import Steps
from node.delivery.kafka_groups.assignors import DEFAULT_ASSIGNOR, Assignment, TopicRef
from node.delivery.kafka_groups.epoch_group import EpochGroup
from node.delivery.kafka_groups.epoch_member import (
    AWAY_EPOCH,
    JOIN_EPOCH,
    EpochMember,
    GroupHeartbeat,
    OwnedPartitions,
)
from node.delivery.kafka_groups.model import (
    GroupError,
    GroupRefused,
    GroupState,
    GroupType,
    MemberClaim,
    PartitionName,
    count_down,
)
from node.v1.groups_pb2 import GroupRecord

_NOTHING: frozenset[int] = frozenset()
_NO_HOLDERS: Counter[int] = Counter()


class ConsumerGroupMachine(EpochGroup):
    """An EpochGroup with exclusive partitions, static members and the fencing of offsets."""

    group_type = GroupType.CONSUMER

    def __init__(self, record: GroupRecord, now_ms: int) -> None:
        # The callbacks that answer the joins of classic members. They get None after the next
        # assignment, or else an error.
        self.waiting: dict[EpochMember, Callable[[GroupError | None], None]] = {}
        self.supporters: Counter[str] = Counter()  # how many members offer each classic protocol
        self.classic_members = 0
        self._static: dict[str, EpochMember] = {}  # by instance id
        self._votes: Counter[str] = Counter()  # how many members ask for each assignor
        # How many members hold each partition. A classic leader may have given one to two members.
        self._holders: dict[TopicRef, Counter[int]] = {}
        super().__init__(record, now_ms)

    def assignor_name(self) -> str:
        """Returns the assignor with the most votes. A tie goes to the first name."""
        named = sorted(name for name, votes in self._votes.items() if name and votes)
        return max(named, key=self._votes.__getitem__, default=DEFAULT_ASSIGNOR)

    @property
    def state(self) -> GroupState:
        if not self.members:
            return GroupState.EMPTY
        if self.generation != self.assignment_epoch:
            return GroupState.ASSIGNING
        is_stable = all(map(self._is_reconciled, self.members.values()))
        return GroupState.STABLE if is_stable else GroupState.RECONCILING

    @property
    def has_only_classic_members(self) -> bool:
        return 0 < self.classic_members == len(self.members)

    def assignment_steps(self) -> Steps[None]:
        yield from super().assignment_steps()
        if not self._is_assigning:
            self._end_waiting(list(self.waiting), None)

    def refuse_waiting(self, error: GroupError, now_ms: int) -> None:
        self._end_waiting(list(self.waiting), error)

    def depart(self, request: GroupHeartbeat, now_ms: int) -> None:
        member = self.member(request.member_id, request.instance_id)
        if request.epoch != AWAY_EPOCH:
            return self.remove(member)
        # A static member is restarting. Its next process starts at epoch 0, and may commit for all
        # of these partitions.
        held = {ref: dict.fromkeys(numbers, 0) for ref, numbers in member.assigned.items()}
        member.epoch = AWAY_EPOCH
        member.heard_at_ms = now_ms
        self._hold(member, held, member.assigned, now_ms)
        self.touch(member)

    def leave(self, claim: MemberClaim, now_ms: int) -> None:
        """An instance id alone suffices to name a static member."""
        static = None if claim.member_id else self.static_member(claim.instance_id)
        self.remove(static or self.member(claim.member_id, claim.instance_id))

    def check_commit(self, claim: MemberClaim, now_ms: int) -> None:
        """An earlier epoch passes here, and is left to `check_partitions`."""
        if claim.generation < 0 and not self.members:
            return
        member = self.member(claim.member_id, None)
        if claim.generation > member.epoch or claim.generation < 0:
            raise _stale(member, claim)

    def check_staging(self, claim: MemberClaim, now_ms: int) -> None:
        if claim != MemberClaim():  # A producer need not name a member.
            self.check_commit(claim, now_ms)

    def check_partitions(self, claim: MemberClaim, names: Iterable[PartitionName]) -> None:
        """Accepts an earlier epoch for partitions that the member has had ever since (KIP-1251).
        Otherwise a rebalance would abort the transactions of members that it does not affect."""
        member = self.members.get(claim.member_id)
        if member is not None and claim.generation != member.epoch:
            held_since = {ref.name: epochs for ref, epochs in member.held.items()}
            for topic, number in names:
                acquired_epoch = held_since.get(topic, {}).get(number, member.epoch)
                if acquired_epoch > claim.generation:
                    raise _stale(member, claim)

    def check_holders(self, claim: MemberClaim, names: Iterable[PartitionName]) -> None:
        """Refuses a member's transaction for a partition that only other members hold.

        The epoch does not prove that the member has a partition. A client can report that it lacks
        one while it is about to take it, and then reads it with a later epoch until it is revoked.
        """
        if (member := self.members.get(claim.member_id)) is None:
            return
        own = {ref.name: numbers for ref, numbers in member.held.items()}
        taken = {ref.name: numbers for ref, numbers in self._holders.items()}
        for topic, number in names:
            if number in taken.get(topic, ()) and number not in own.get(topic, ()):
                text = f"another member has partition {number} of {topic}"
                raise GroupRefused(GroupError.ILLEGAL_GENERATION, text)

    def check_fetch(self, claim: MemberClaim) -> None:
        if claim.member_id or claim.generation >= 0:
            member = self.member(claim.member_id, None)
            if claim.generation != member.epoch:
                raise _stale(member, claim)

    def adopt(self, member: EpochMember, now_ms: int) -> None:
        super().adopt(member, now_ms)
        held, member.held = member.held, {}
        self._hold(member, held, member.assigned, now_ms)

    def static_member(self, instance_id: str | None) -> EpochMember | None:
        return None if instance_id is None else self._static.get(instance_id)

    def member(self, member_id: str, instance_id: str | None) -> EpochMember:
        if instance_id is None:
            return super().member(member_id, None)
        if (member := self._static.get(instance_id)) is None:
            raise GroupRefused(GroupError.UNKNOWN_MEMBER_ID, "the group has no such instance id")
        if member.member_id != member_id:
            raise GroupRefused(GroupError.FENCED_INSTANCE_ID, "another member has the instance id")
        return member

    def remove(self, member: EpochMember) -> None:
        self._end_waiting([member], GroupError.UNKNOWN_MEMBER_ID)
        self._hold(member, {}, {}, 0)
        super().remove(member)

    def reconcile(self, member: EpochMember, owned: OwnedPartitions | None, now_ms: int) -> None:
        """Moves the member one step toward its target: it first loses partitions, and then gains.

        `owned` has the partitions that it reports. If None, it may still read all that it holds.
        """
        if self._is_reconciled(member):
            return
        if member.is_revoking and _owns_more(member, owned, member.assigned):
            return
        kept = _intersection(member.assigned, member.target)
        if kept != member.assigned and _owns_more(member, owned, kept):
            self._revoke(member, kept, now_ms)
        else:
            self._enter_assignment_epoch(member)
            self._grant_free_partitions(member, kept, now_ms)

    def _revoke(self, member: EpochMember, kept: Assignment, now_ms: int) -> None:
        """Reduces the assignment to `kept`. The member holds the rest until it confirms."""
        if member.is_revoking and member.epoch + 1 < self.assignment_epoch:
            # This fences late commits for the partitions that it has just given up.
            member.previous_epoch = member.epoch
            member.epoch += 1
        self._hold(member, _restricted(member.held, member.assigned), kept, now_ms)
        self.touch(member)

    def _grant_free_partitions(self, member: EpochMember, kept: Assignment, now_ms: int) -> None:
        """Assigns `kept`, and the partitions of the target that no other member holds."""
        held = _restricted(member.held, kept)
        for ref, numbers in member.target.items():
            holders = self._holders.get(ref, _NO_HOLDERS)
            # The target may have returned to a partition that the member has just given up.
            own = member.held.get(ref, {})
            wanted = numbers - kept.get(ref, _NOTHING)
            free = [number for number in wanted if holders[number] == (1 if number in own else 0)]
            if free:
                held.setdefault(ref, {}).update(dict.fromkeys(free, member.epoch))
        if held != member.held or member.is_revoking:
            assigned = {ref: frozenset(partitions) for ref, partitions in held.items()}
            self._hold(member, held, assigned, now_ms)
            self.touch(member)

    def can_gain(self, member: EpochMember) -> bool:
        """Returns whether a partition of the member's target has no holder."""
        return member.assigned != member.target and any(
            number not in self._holders.get(ref, ())
            for ref, numbers in member.target.items()
            for number in numbers
        )

    def _find(self, request: GroupHeartbeat) -> EpochMember | None:
        """Also lets a joining member replace the static one with its instance id, if that is
        restarting or classic."""
        member = super()._find(request)
        if request.epoch != JOIN_EPOCH:
            if member is not None and member.is_classic:
                raise GroupRefused(GroupError.UNKNOWN_MEMBER_ID, "it uses the classic protocol")
            return member
        static = self.static_member(request.instance_id)
        if static is None or static is member:
            return member
        if member is not None or not (static.is_classic or static.epoch == AWAY_EPOCH):
            text = "a member that has not left has the instance id"
            raise GroupRefused(GroupError.UNRELEASED_INSTANCE_ID, text)
        return static

    def _lags(self, member: EpochMember, request: GroupHeartbeat) -> bool:
        """Also requires that the member holds every partition that it reports."""
        owned = request.owned
        if owned is None or not super()._lags(member, request):
            return False
        owned_and_held = (
            owned.of(ref).intersection(partitions) for ref, partitions in member.held.items()
        )
        return sum(map(len, owned_and_held)) == owned.count()

    def _is_full(self, request: GroupHeartbeat) -> bool:
        has_topics = request.names is not None or request.regex is not None
        return has_topics and None not in (request.rebalance_timeout_ms, request.owned)

    def _reconcile(self, member: EpochMember, request: GroupHeartbeat, now_ms: int) -> None:
        if request.epoch == JOIN_EPOCH and not member.is_revoking:
            member.deadline_ms = None  # It may have replaced a classic member.
        self.reconcile(member, request.owned, now_ms)

    def _is_reconciled(self, member: EpochMember) -> bool:
        is_current = member.epoch == self.assignment_epoch and not member.is_revoking
        return is_current and member.assigned == member.target

    def _hold(
        self,
        member: EpochMember,
        held: Mapping[TopicRef, Mapping[int, int]],
        assigned: Assignment,
        now_ms: int,
    ) -> None:
        """Replaces the member's partitions, and starts its rebalance timeout if it must give some
        up."""
        for ref, partitions in member.held.items():
            holders = self._holders[ref]
            count_down(holders, partitions.keys() - held.get(ref, {}).keys())
            if not holders:
                del self._holders[ref]
        for ref, partitions in held.items():
            if gained := partitions.keys() - member.held.get(ref, {}).keys():
                self._holders.setdefault(ref, Counter()).update(gained)
        member.held = held
        member.assigned = assigned
        member.is_revoking = sum(map(len, held.values())) > sum(map(len, assigned.values()))
        timeout_ms = member.profile.rebalance_timeout_ms
        member.deadline_ms = now_ms + timeout_ms if member.is_revoking else None
        self.due_ms = min(self.due_ms, member.expires_at_ms)

    def _end_waiting(self, members: Iterable[EpochMember], error: GroupError | None) -> None:
        for member in members:
            if (answer_join := self.waiting.pop(member, None)) is not None:
                answer_join(error)

    def _count(self, member: EpochMember) -> None:
        super()._count(member)
        if member.profile.instance_id is not None:
            self._static[member.profile.instance_id] = member
        self._votes[member.profile.assignor] += 1
        self.classic_members += member.is_classic
        self.supporters.update(member.profile.protocols.keys())

    def _discount(self, member: EpochMember) -> None:
        super()._discount(member)
        if member.profile.instance_id is not None:
            self._static.pop(member.profile.instance_id, None)
        self._votes[member.profile.assignor] -= 1
        self.classic_members -= member.is_classic
        count_down(self.supporters, member.profile.protocols)


def _owns_more(member: EpochMember, owned: OwnedPartitions | None, kept: Assignment) -> bool:
    """Returns whether the member may still read a partition that it holds but cannot keep."""
    return owned is None or any(
        owned.of(ref).intersection(partitions) - kept.get(ref, _NOTHING)
        for ref, partitions in member.held.items()
    )


def _intersection(first: Assignment, second: Assignment) -> Assignment:
    common = {ref: numbers & second.get(ref, _NOTHING) for ref, numbers in first.items()}
    return {ref: numbers for ref, numbers in common.items() if numbers}


def _restricted(
    held: Mapping[TopicRef, Mapping[int, int]], kept: Assignment
) -> dict[TopicRef, dict[int, int]]:
    """Returns a copy of `held` with only the partitions in `kept`."""
    return {ref: {n: held[ref][n] for n in numbers} for ref, numbers in kept.items()}


def _stale(member: EpochMember, claim: MemberClaim) -> GroupRefused:
    error = GroupError.ILLEGAL_GENERATION if member.is_classic else GroupError.STALE_MEMBER_EPOCH
    return GroupRefused(error, f"the member has epoch {member.epoch}, not {claim.generation}")
