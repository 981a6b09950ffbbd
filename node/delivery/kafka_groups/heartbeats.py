"""Serves the heartbeats with which members join, stay in and leave a consumer or share group.

The request's epoch selects the action: JOIN_EPOCH joins, a lower one leaves, and a higher one
continues a membership. The group's *machine* holds its members. A change of protocol can replace
it during any await, so it is looked up again for each step.

Before a member gets a topic, the group *opens* it: it creates its subscription there, and checks
that no other kind of consumer prevents its use.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace

from node.base.rpc.call import Deadline
from node.base.work.pace import in_turns, paced
from node.delivery.kafka_groups.classic_members import check_upgrade, upgrade_steps
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.epoch_group import EpochGroup
from node.delivery.kafka_groups.epoch_member import (
    JOIN_EPOCH,
    EpochMember,
    GroupHeartbeat,
    HeartbeatAnswer,
    MemberProfile,
)
from node.delivery.kafka_groups.group import GroupMachine
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.membership import GroupMembership, TopicOpener
from node.delivery.kafka_groups.model import (
    GROUP_TEXT_BYTES_MAX,
    GROUP_TOPICS_MAX,
    GroupError,
    GroupRefused,
)
from node.delivery.kafka_groups.terms import STEP_S, CoordinatorTerm

_CHECK_AGAIN = -1  # No catalog has this version, so the next heartbeat derives the topics again.


@dataclass(slots=True, kw_only=True)
class HeartbeatHandler:
    """Serves one heartbeat, and answers only when what the member learns has been saved.

    A member's topics follow from its subscription, the catalog and its rights. They are derived
    again at its first heartbeat after the catalog has changed, so an idle group costs nothing.
    """

    request: GroupHeartbeat
    term: CoordinatorTerm
    group: HostedGroup
    machine_type: type[EpochGroup]  # the type of group that the request is meant for
    membership: GroupMembership
    opener: TopicOpener
    owner: str  # of a new group
    matching: Callable[[str], Awaitable[list[str]]]  # returns the topics that match a pattern
    may_consume: Callable[[str], bool]
    require_join: Callable[[tuple[str, ...]], None]  # raises unless it may join with these topics

    async def serve(self) -> HeartbeatAnswer:
        self._check_request()
        if not self.request.member_id:
            self.request = replace(self.request, member_id=self.membership.new_id())
        try:
            if self.request.epoch < JOIN_EPOCH:
                self._joined_machine().depart(self.request, self.term.now_ms)
                await self.membership.settle_protocol(self.term, self.group)
                answer = HeartbeatAnswer(self.request.member_id, self.request.epoch)
            else:
                await self._update_member()
                await self.membership.reassign(self._joined_machine())
                answer = self._joined_machine().answer(self.request, self.term.now_ms)
        finally:
            self.term.count(self.group)
        await self.group.save(Deadline(STEP_S))
        return answer

    def _check_request(self) -> None:
        request = self.request
        texts = request.member_id, request.instance_id, request.rack_id, request.client_id
        if any(text and len(text.encode()) > GROUP_TEXT_BYTES_MAX for text in texts):
            text = f"ids can have {GROUP_TEXT_BYTES_MAX} bytes at most"
            raise GroupRefused(GroupError.INVALID_REQUEST, text)

    async def _update_member(self) -> None:
        """Adds or changes the member, and derives its topics again if they may have changed."""
        request = self.request
        term = self.term
        existing = self._admit()
        if existing is not None and request.epoch != JOIN_EPOCH:
            profile = request.applied_to(existing.profile)
            same_subscription = profile.subscription == existing.profile.subscription
            same_catalog = existing.checked_version == self.membership.catalog.version
            if same_subscription and same_catalog:
                if profile is not existing.profile:  # A setting has changed, such as a timeout.
                    self._joined_machine().update(
                        request, existing.topics, term.now_ms, term.room()
                    )
                return
        else:
            profile = request.applied_to(MemberProfile())
            same_subscription = False
        # The member would otherwise never learn why it gets nothing of a topic.
        if not same_subscription and not all(map(self.may_consume, profile.names)):
            text = "the member may not consume one of the topics that it names"
            raise GroupRefused(GroupError.TOPIC_AUTHORIZATION_FAILED, text)
        is_first_derivation = existing is None or existing.checked_version is None
        if not same_subscription or is_first_derivation:
            await term.store.confirm(Deadline(STEP_S))  # The member may know of newer topics.
        await self._derive_topics(profile, is_new_subscription=not same_subscription)

    async def _derive_topics(self, profile: MemberProfile, *, is_new_subscription: bool) -> None:
        """Subscribes the member to its topics, and notes the catalog version that they are from."""
        version = self.membership.catalog.version
        topics = await self._permitted_topics(profile)
        if is_new_subscription:
            self.require_join(topics)
        with self.group.claim(topics, self.owner):
            has_unopened = self.opener.unopened(self.group, topics)
            async with self.group.opening if has_unopened else nullcontext():
                member, is_complete = await self._subscribe(topics)
        # A topic may become free without a change of the catalog, so a refused one is tried again.
        member.checked_version = version if is_complete else _CHECK_AGAIN

    async def _permitted_topics(self, profile: MemberProfile) -> tuple[str, ...]:
        """Returns the topics that the member may consume. It stops at one more than the limit,
        which `HostedGroup.claim` then refuses."""
        matched = await self.matching(profile.regex) if profile.regex else ()
        topics = set[str]()
        async for name in paced((*profile.names, *matched)):
            if self.may_consume(name):
                topics.add(name)
            if len(topics) > GROUP_TOPICS_MAX:
                break
        return tuple(sorted(topics))

    async def _subscribe(self, wanted: tuple[str, ...]) -> tuple[EpochMember, bool]:
        """Subscribes the member to those wanted topics that the group can open. Returns the member,
        and whether no topic refused to open."""
        term = self.term
        group = self.group
        read_only = self.membership.read_only(wanted)
        unopened = [name for name in self.opener.unopened(group, wanted) if name not in read_only]
        opened, refusals = await self.opener.open(group, unopened)
        topics = tuple(name for name in wanted if name not in read_only and name not in refusals)
        if wanted and not topics:
            first_refusal = next(iter((read_only | refusals).values()))
            raise first_refusal
        machine = await self._machine_to_update()
        member = machine.update(self.request, topics, term.now_ms, term.room())
        group.use(topics)
        term.count(group)
        if opened:
            await self._save_and_reopen(machine, member, list(opened))
        return member, not refusals

    async def _save_and_reopen(
        self, machine: EpochGroup, member: EpochMember, topics: list[str]
    ) -> None:
        """Secures newly opened topics. If that fails, a member that has just joined is removed.

        Once saved, the group's topics are closed to native consumers. Opening them again detects a
        consumer that attached before the save.
        """
        try:
            machine.changes += 1  # This forces the save.
            await self.group.save(Deadline(STEP_S))
            opened, refusals = await self.opener.open(self.group, topics)
            if refusals:  # The member's next attempt leaves that topic out.
                raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        except BaseException:
            is_new = member.epoch == JOIN_EPOCH and not member.held
            if is_new and machine.members.get(member.member_id) is member:
                machine.remove(member)
            raise
        self.group.opened.update(opened)

    async def _machine_to_update(self) -> EpochGroup:
        """Returns the group's machine. A join first converts a classic group with members."""
        self.term.store.check()
        if self.request.epoch != JOIN_EPOCH:
            return self._joined_machine()
        async with self.group.converting:
            classic = self._convertible_machine()
            if classic and classic.members:
                steps = upgrade_steps(classic, self.membership.shape_of, self.term.now_ms)
                if (upgraded := await in_turns(steps)) is None:
                    text = "the classic members are changing"
                    raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS, text)
                self.group.convert(upgraded)
        self.term.store.check()
        return self.group.machine_to_join(self.machine_type, self.term.now_ms)

    def _admit(self) -> EpochMember | None:
        """Checks the heartbeat before any subscription is created. Returns its member, if known."""
        if self.request.epoch != JOIN_EPOCH:
            return self._joined_machine().admit(self.request, self.term.now_ms)
        classic = self._convertible_machine()
        if classic and classic.members:
            check_upgrade(classic)
            return None
        machine = self.group.machine_to_join(self.machine_type, self.term.now_ms)
        return machine.admit(self.request, self.term.now_ms)

    def _joined_machine(self) -> EpochGroup:
        """Returns the machine for a member that has joined before.

        One that has timed out must join again, even if its group has gone or become classic since.
        Kafka answers GROUP_ID_NOT_FOUND then, at which clients give up.
        """
        may_join = not self.group.exists or self._convertible_machine() is not None
        error = GroupError.UNKNOWN_MEMBER_ID if may_join else GroupError.GROUP_ID_NOT_FOUND
        return self.group.machine_of(self.machine_type, error)

    def _convertible_machine(self) -> GroupMachine | None:
        """Returns the group's machine if it is classic and the request is for a consumer group."""
        machine = self.group.machine
        is_consumer = self.machine_type is ConsumerGroupMachine
        return machine if is_consumer and isinstance(machine, GroupMachine) else None
