"""Serves the heartbeats with which members join, stay in and leave a consumer or share group."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

from cluster import features
from node.base.rpc.call import Deadline
from node.base.work.runners import PacedItems
from node.base.work.steps import in_turns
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
from node.delivery.kafka_groups.topic_patterns import Spelling, TopicPatterns
from node.store.metadata.catalog import TopicCatalog

_RIGHTS_PER_TURN = 250
_CHECK_AGAIN = -1  # No catalog has this version.


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatRules:
    """Has what depends on the type of the group and on the caller. `require_join` raises unless
    the caller may be a member with these topics."""

    machine: type[EpochGroup]
    opener: TopicOpener
    owner: str  # of a new group
    spelling: Spelling
    may_consume: Callable[[str], bool]
    require_join: Callable[[tuple[str, ...]], None]


class GroupHeartbeats:
    """Answers a member only when what it learns has been saved.

    A member's topics follow from its subscription, the catalog and its rights. They are derived
    again at its first heartbeat after the catalog has changed, so an idle group costs nothing.
    """

    def __init__(self, catalog: TopicCatalog, membership: GroupMembership) -> None:
        self._catalog = catalog
        self._membership = membership
        self._patterns = TopicPatterns(catalog)

    async def beat(
        self,
        term: CoordinatorTerm,
        group: HostedGroup,
        request: GroupHeartbeat,
        rules: HeartbeatRules,
    ) -> HeartbeatAnswer:
        self._check(request)
        if not request.member_id:
            request = replace(request, member_id=self._membership.new_id())
        try:
            if request.epoch < JOIN_EPOCH:
                _existing(group, rules).depart(request, term.now_ms)
                await self._membership.settle_protocol(term, group)
                answer = HeartbeatAnswer(request.member_id, request.epoch)
            else:
                await self._update(term, group, request, rules)
                await self._membership.reassign(_existing(group, rules))
                answer = _existing(group, rules).answer(request, term.now_ms)
        finally:
            term.count(group)
        await group.save(Deadline(STEP_S))
        return answer

    def _check(self, request: GroupHeartbeat) -> None:
        if self._catalog.counters.machine_version < features.GROUP_COORDINATORS:
            text = "this group protocol needs all nodes of the cluster to be upgraded"
            raise GroupRefused(GroupError.UNSUPPORTED_VERSION, text)
        texts = request.member_id, request.instance_id, request.rack_id, request.client_id
        if any(text and len(text.encode()) > GROUP_TEXT_BYTES_MAX for text in texts):
            text = f"ids can have {GROUP_TEXT_BYTES_MAX} bytes at most"
            raise GroupRefused(GroupError.INVALID_REQUEST, text)

    async def _update(
        self,
        term: CoordinatorTerm,
        group: HostedGroup,
        request: GroupHeartbeat,
        rules: HeartbeatRules,
    ) -> None:
        known = _admit(term, group, request, rules)
        if known is not None and request.epoch != JOIN_EPOCH:
            profile = request.applied_to(known.profile)
            is_same = profile.subscription == known.profile.subscription
            if is_same and known.checked_version == self._catalog.version:
                if profile is not known.profile:
                    _existing(group, rules).update(request, known.topics, term.now_ms, term.room)
                return
        else:
            profile, is_same = request.applied_to(MemberProfile()), False
        # The member would otherwise never learn why it gets nothing of a topic.
        if not is_same and not all(map(rules.may_consume, profile.names)):
            text = "the member may not consume one of the topics that it names"
            raise GroupRefused(GroupError.TOPIC_AUTHORIZATION_FAILED, text)
        if not is_same or known is None or known.checked_version is None:
            await term.confirm(Deadline(STEP_S))  # The member may know of newer topics.
        version, topics = self._catalog.version, await self._resolve(profile, rules)
        if not is_same:
            rules.require_join(topics)
        async with AsyncExitStack() as stack:
            stack.enter_context(group.claim(topics, rules.owner))
            if rules.opener.unopened(group, topics):
                await stack.enter_async_context(group.opening)
            member, is_complete = await self._subscribe(term, group, request, rules, topics)
        # A topic may become free without a change of the catalog, so a refused one is tried again.
        member.checked_version = version if is_complete else _CHECK_AGAIN

    async def _resolve(self, profile: MemberProfile, rules: HeartbeatRules) -> tuple[str, ...]:
        """Returns the topics that the member may consume, or more than the limit allows."""
        matched = (
            await self._patterns.matching(profile.regex, rules.spelling) if profile.regex else ()
        )
        topics = set[str]()
        async for name in PacedItems((*profile.names, *matched), _RIGHTS_PER_TURN):
            if rules.may_consume(name):
                topics.add(name)
            if len(topics) > GROUP_TOPICS_MAX:
                break
        return tuple(sorted(topics))

    async def _subscribe(
        self,
        term: CoordinatorTerm,
        group: HostedGroup,
        request: GroupHeartbeat,
        rules: HeartbeatRules,
        wanted: tuple[str, ...],
    ) -> tuple[EpochMember, bool]:
        """Gives the member the topics that the group can have, and returns whether that is all."""
        read_only = self._membership.read_only(wanted)
        unopened = [name for name in rules.opener.unopened(group, wanted) if name not in read_only]
        opened, refusals = await rules.opener.open(group, unopened)
        topics = tuple(name for name in wanted if name not in read_only and name not in refusals)
        if wanted and not topics:
            raise next(iter((read_only | refusals).values()))
        machine = await self._to_update(term, group, request, rules)
        member = machine.update(request, topics, term.now_ms, term.room)
        group.use(topics)
        term.count(group)
        if opened:
            try:
                # The saved topics keep native consumers out, but one may have been faster.
                machine.changes += 1
                await group.save(Deadline(STEP_S))
                opened, late = await rules.opener.open(group, list(opened))
                if late:  # The member's next attempt leaves that topic out.
                    raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
            except BaseException:
                is_new = member.epoch == JOIN_EPOCH and not member.held
                if is_new and machine.members.get(member.member_id) is member:
                    machine.remove(member)
                raise
            group.opened.update(opened)
        return member, not refusals

    async def _to_update(
        self,
        term: CoordinatorTerm,
        group: HostedGroup,
        request: GroupHeartbeat,
        rules: HeartbeatRules,
    ) -> EpochGroup:
        term.check()
        if request.epoch != JOIN_EPOCH:
            return _existing(group, rules)
        async with group.converting:
            if (classic := _to_upgrade(group, rules)) is not None:
                steps = upgrade_steps(classic, self._membership.shape_of, term.now_ms)
                if (upgraded := await in_turns(steps)) is None:
                    text = "the classic members are changing"
                    raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS, text)
                group.convert(upgraded)
        term.check()
        return group.machine_to_join(rules.machine, term.now_ms, GroupError.GROUP_ID_NOT_FOUND)


def _admit(
    term: CoordinatorTerm, group: HostedGroup, request: GroupHeartbeat, rules: HeartbeatRules
) -> EpochMember | None:
    """Refuses what can be refused before any subscription is created."""
    if request.epoch != JOIN_EPOCH:
        return _existing(group, rules).admit(request, term.now_ms)
    if (classic := _to_upgrade(group, rules)) is not None:
        check_upgrade(classic)
        return None
    machine = group.machine_to_join(rules.machine, term.now_ms, GroupError.GROUP_ID_NOT_FOUND)
    return machine.admit(request, term.now_ms)


def _existing(group: HostedGroup, rules: HeartbeatRules) -> EpochGroup:
    """A member that has timed out must join again, even if its group has gone or become classic
    since. Kafka answers GROUP_ID_NOT_FOUND then, at which clients give up."""
    may_join = not group.exists or (
        rules.machine is ConsumerGroupMachine and isinstance(group.machine, GroupMachine)
    )
    error = GroupError.UNKNOWN_MEMBER_ID if may_join else GroupError.GROUP_ID_NOT_FOUND
    return group.machine_of(rules.machine, error)


def _to_upgrade(group: HostedGroup, rules: HeartbeatRules) -> GroupMachine | None:
    machine, may_upgrade = group.machine, rules.machine is ConsumerGroupMachine
    return (
        machine if may_upgrade and isinstance(machine, GroupMachine) and machine.members else None
    )
