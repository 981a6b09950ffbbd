"""Serves JoinGroup, SyncGroup, Heartbeat and LeaveGroup of Kafka's classic group protocol.

The group's machine decides the answers. This module does the I/O around it: it creates the
subscriptions of a joining member's topics, and saves the group. A subscription serves either a
group or native consumers, which read it without being members, but never both at once.
"""

from __future__ import annotations

import asyncio
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace

from cluster.api import RandomSource
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import in_turns
from node.delivery.kafka_groups.assignors import TopicRef, TopicShape
from node.delivery.kafka_groups.classic_members import ClassicMembers, downgrade_steps
from node.delivery.kafka_groups.commits import Failure
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.epoch_group import EpochGroup
from node.delivery.kafka_groups.group import GroupMachine
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import (
    GROUP_MEMBERS_MAX,
    GROUP_PROTOCOLS_MAX,
    GROUP_TEXT_BYTES_MAX,
    SESSION_TIMEOUT_MS_MAX,
    SESSION_TIMEOUT_MS_MIN,
    GroupError,
    GroupJoin,
    GroupJoined,
    GroupRefused,
    GroupSync,
    GroupSynced,
    MemberClaim,
)
from node.delivery.kafka_groups.offsets import (
    GroupOffsets,
    find_subscription,
    has_owner,
    used_by_others,
)
from node.delivery.kafka_groups.terms import STEP_S, CoordinatorTerm
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.read_only import read_only_refusal
from node.store.metadata.topics.model import SubscriptionKind

# A partition without a leader delays a join by this much, and is then left out of the check.
_PROBE_TIMEOUT_S = 1.0


class TopicOpener(ABC):
    """Opens topics for a group: it creates the group's subscription and prepares each partition."""

    def __init__(self, catalog: TopicCatalog, kind: SubscriptionKind) -> None:
        self.catalog = catalog
        self._kind = kind

    def unopened(self, group: HostedGroup, topics: Sequence[str]) -> list[str]:
        """Returns the existing topics whose subscription is not the one in `group.opened`."""

        def is_open(name: str) -> bool:
            subscribed = find_subscription(self.catalog, group.key, name, self._kind)
            if subscribed is None:
                return False
            _, subscription = subscribed
            return subscription.subscription_id == group.opened.get(name)

        return [name for name in topics if self.catalog.topic_by_name(name) and not is_open(name)]

    async def open(
        self, group: HostedGroup, topics: Sequence[str]
    ) -> tuple[dict[str, str], dict[str, Failure]]:
        """Returns the subscription id of each opened topic, and the error of each refused one.
        Raises RequestRefused if a retry may help."""
        deadline = Deadline(STEP_S)

        async def attempt(name: str) -> str | Failure:
            try:
                return await self._open_topic(group.key, name, deadline)
            except (GroupRefused, RequestRefused) as refused:
                if isinstance(refused, RequestRefused) and refused.reason != "QUOTA":
                    raise
                return refused

        answers = dict(zip(topics, await ask_each(topics, attempt), strict=True))
        opened = {name: answer for name, answer in answers.items() if isinstance(answer, str)}
        refusals = {name: answer for name, answer in answers.items() if not isinstance(answer, str)}
        return opened, refusals

    @abstractmethod
    async def _open_topic(self, key: str, name: str, deadline: Deadline) -> str:
        """Returns the id of the subscription. Raises GroupRefused or RequestRefused."""


class GroupMembership(TopicOpener):
    """Serves the classic group protocol, and answers only when the answer has been saved."""

    def __init__(self, catalog: TopicCatalog, offsets: GroupOffsets, random: RandomSource) -> None:
        super().__init__(catalog, SubscriptionKind.STREAM)
        self._offsets = offsets
        self._random = random

    async def join(
        self, term: CoordinatorTerm, group: HostedGroup, request: GroupJoin, principal: str
    ) -> GroupJoined:
        """Opens the member's topics, adds it to the group, and waits for the rebalance."""
        _check_join(request)
        await self.settle_protocol(term, group)
        request = _without(request, self.read_only(request.topics))
        new_id = f"{request.instance_id or request.client_id}-{self.new_id()}"
        future: asyncio.Future[GroupJoined | GroupRefused] = asyncio.Future()
        async with AsyncExitStack() as stack:
            stack.enter_context(group.claim(request.topics, principal))
            stack.callback(term.count, group)
            self._to_join(term, group).admit(request, new_id, term.now_ms, term.room())
            if self.unopened(group, request.topics):
                await stack.enter_async_context(group.opening)
            try:
                opened, refusals = await self.open(group, self.unopened(group, request.topics))
                request = _without(request, refusals)
            except BaseException:
                # The client may give up, and the next rebalance must not wait for it.
                group.machine.release_reserved_ids(request.member_id)
                raise
            term.store.check()
            machine = self._to_join(term, group)
            machine.join(request, new_id, _resolve(future), term.now_ms, term.room())
            group.use(request.topics)
            term.count(group)
            term.wake()
            if isinstance(group.machine, EpochGroup):
                await self.reassign(group.machine)
            if opened:
                await self._exclude_others(term, group, opened, request.member_id or new_id)
        return await _saved(group, future)

    async def heartbeat(
        self, term: CoordinatorTerm, group: HostedGroup, claim: MemberClaim
    ) -> None:
        """Renews the member's session. Fails if all of the group's topics have become read-only."""
        await self.settle_protocol(term, group)
        self._joined(term, group).heartbeat(claim, term.now_ms)
        if self.catalog.mirrors:
            topics = group.machine.active_topics()
            refusals = self.read_only(sorted(topics))
            if refusals and len(refusals) == len(topics):
                raise next(iter(refusals.values()))

    def read_only(self, names: Iterable[str]) -> dict[str, Failure]:
        """Returns the error for each of the topics that is read-only."""
        catalog = self.catalog
        refusals: dict[str, Failure] = {}
        if catalog.mirrors:  # Only a mirror makes a topic read-only.
            for topic in filter(None, map(catalog.topic_by_name, names)):
                if refusal := read_only_refusal(catalog, topic.number):
                    refusals[topic.name] = refusal
        return refusals

    async def sync(
        self, term: CoordinatorTerm, group: HostedGroup, request: GroupSync
    ) -> GroupSynced:
        future: asyncio.Future[GroupSynced | GroupRefused] = asyncio.Future()
        await self.settle_protocol(term, group)
        self._joined(term, group).sync(request, _resolve(future), term.now_ms, term.room())
        if request.assignments:
            term.count(group)
        term.wake()
        return await _saved(group, future)

    async def leave(
        self, term: CoordinatorTerm, group: HostedGroup, claims: Sequence[MemberClaim]
    ) -> list[GroupError | None]:
        if len(claims) > GROUP_MEMBERS_MAX:
            text = f"a group has {GROUP_MEMBERS_MAX} members at most"
            raise GroupRefused(GroupError.INVALID_REQUEST, text)
        errors: list[GroupError | None] = []
        for claim in claims:
            try:
                group.machine.leave(claim, term.now_ms)
                errors.append(None)
            except GroupRefused as refused:
                errors.append(refused.error)
        await self.settle_protocol(term, group)
        term.count(group)
        await group.save(Deadline(STEP_S))
        return errors

    def new_id(self) -> str:
        return str(uuid.UUID(int=self._random.randrange(0, 1 << 128), version=4))

    def shape_of(self, name: str) -> TopicShape | None:
        if (topic := self.catalog.topic_by_name(name)) is None:
            return None
        return TopicShape(TopicRef(name, topic.topic_id), topic.partitions)

    async def reassign(self, machine: EpochGroup) -> None:
        """Brings the targets up to date, unless another request is doing so. A small group takes
        no pause."""
        machine.observe(self.catalog.version, self.shape_of)
        with closing(machine.assignment_steps()) as steps:
            await in_turns(steps)

    async def settle_protocol(self, term: CoordinatorTerm, group: HostedGroup) -> None:
        """Makes a consumer group classic if all its members are. If they change meanwhile, the
        coordinator goes on assigning, and the next request tries again."""
        machine = group.machine
        if not isinstance(machine, ConsumerGroupMachine):
            return
        if not machine.has_only_classic_members or group.converting.locked():
            return
        async with group.converting:
            classic = await in_turns(downgrade_steps(machine, term.now_ms))
        term.store.check()
        if classic is not None:
            group.convert(classic)
            term.count(group)

    def _to_join(self, term: CoordinatorTerm, group: HostedGroup) -> GroupMachine | ClassicMembers:
        """Returns the machine for a JoinGroup. An empty consumer group becomes classic."""
        if isinstance(group.machine, ConsumerGroupMachine) and group.machine.members:
            return self._joined(term, group)
        return group.machine_to_join(GroupMachine, term.now_ms)

    def _joined(self, term: CoordinatorTerm, group: HostedGroup) -> GroupMachine | ClassicMembers:
        """Returns the machine for existing classic members. It is valid until the next await."""
        machine = group.machine
        if isinstance(machine, ConsumerGroupMachine):
            machine.observe(self.catalog.version, self.shape_of)
            return ClassicMembers(machine)
        return group.machine_of(GroupMachine, GroupError.UNKNOWN_MEMBER_ID)

    async def _open_topic(self, key: str, name: str, deadline: Deadline) -> str:
        topic, row = await self._offsets.ensure(key, name, deadline)
        if has_owner(await self._offsets.create_positions(topic, row, Deadline(_PROBE_TIMEOUT_S))):
            raise used_by_others(key, name)
        return row.subscription_id

    async def _exclude_others(
        self, term: CoordinatorTerm, group: HostedGroup, opened: dict[str, str], member_id: str
    ) -> None:
        """Saves the group, which closes its topics to native consumers. Removes the member again if
        the save fails, or if a native consumer attached before it."""
        group.machine.changes += 1
        try:
            await group.save(Deadline(STEP_S))
            opened, refusals = await self.open(group, list(opened))
            if refusals:  # The member's next attempt leaves that topic out.
                raise GroupRefused(GroupError.REBALANCE_IN_PROGRESS)
            group.opened.update(opened)
        except BaseException:
            with suppress(GroupRefused):
                group.machine.leave(MemberClaim(member_id), term.now_ms)
            raise


def _without(request: GroupJoin, refusals: Mapping[str, Failure]) -> GroupJoin:
    """Leaves the refused topics out. A member that would have none left is refused itself."""
    topics = tuple(name for name in request.topics if name not in refusals)
    if refusals and not topics:
        raise next(iter(refusals.values()))
    return replace(request, topics=topics)


def _check_join(request: GroupJoin) -> None:
    if not SESSION_TIMEOUT_MS_MIN <= request.session_timeout_ms <= SESSION_TIMEOUT_MS_MAX:
        raise GroupRefused(GroupError.INVALID_SESSION_TIMEOUT)
    if len(request.protocols) > GROUP_PROTOCOLS_MAX:
        text = f"a member can offer {GROUP_PROTOCOLS_MAX} protocols at most"
        raise GroupRefused(GroupError.INVALID_REQUEST, text)
    ids = request.instance_id or "", request.client_id
    names = request.protocol_type, *request.protocols
    if any(len(text.encode()) > GROUP_TEXT_BYTES_MAX for text in (*ids, *names)):
        text = f"ids and protocol names can have {GROUP_TEXT_BYTES_MAX} bytes at most"
        raise GroupRefused(GroupError.INVALID_REQUEST, text)


def _resolve[T](future: asyncio.Future[T]) -> Callable[[T], None]:
    """Returns a callback that sets the future's result, unless its waiter has been cancelled."""
    return lambda result: None if future.done() else future.set_result(result)


async def _saved[T](group: HostedGroup, future: asyncio.Future[T | GroupRefused]) -> T:
    """Waits for the machine's answer, and returns it once the group is saved."""
    result = await future
    if isinstance(result, GroupRefused):
        raise result
    await group.save(Deadline(STEP_S))
    return result
