"""Serves the requests with which members join, stay in and leave a group."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import TypeVar

from cluster.api import RandomSource
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.delivery.kafka_groups.commits import Failure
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
from node.delivery.kafka_groups.offsets import GroupOffsets, has_owner, used_by_others
from node.delivery.kafka_groups.term import STEP_S, CoordinatorTerm
from node.store.metadata.topics.tables import TopicTables

T = TypeVar("T")

# A partition without a leader delays a join by this much, and is then left out of the check.
_PROBE_S = 1.0


class GroupMembership:
    """Answers a member only when what it learns has been saved."""

    def __init__(self, catalog: TopicTables, offsets: GroupOffsets, random: RandomSource) -> None:
        self._catalog = catalog
        self._offsets = offsets
        self._random = random

    async def join(
        self, term: CoordinatorTerm, group: HostedGroup, request: GroupJoin, principal: str
    ) -> GroupJoined:
        _check_join(request)
        suffix = uuid.UUID(int=self._random.randrange(0, 1 << 128), version=4)
        new_id = f"{request.instance_id or request.client_id}-{suffix}"
        future: asyncio.Future[GroupJoined | GroupRefused] = asyncio.Future()
        async with AsyncExitStack() as stack:
            stack.enter_context(group.claim(request.topics, principal))
            stack.callback(term.count, group)
            group.machine.admit(request, new_id, term.now_ms, term.room)
            if self._unopened(group, request.topics):
                await stack.enter_async_context(group.opening)
            try:
                opened, refusals = await self._open(group, self._unopened(group, request.topics))
                request = _without(request, refusals)
            except BaseException:
                # The client may give up, and the next rebalance must not wait for it.
                group.machine.forget_promises(request.member_id)
                raise
            term.check()
            group.machine.join(request, new_id, _resolve(future), term.now_ms, term.room)
            group.use(request.topics)
            term.count(group)
            term.wake()
            if opened:
                await self._exclude_others(term, group, opened, request.member_id or new_id)
        return await _saved(group, future)

    async def sync(
        self, term: CoordinatorTerm, group: HostedGroup, request: GroupSync
    ) -> GroupSynced:
        future: asyncio.Future[GroupSynced | GroupRefused] = asyncio.Future()
        group.machine.sync(request, _resolve(future), term.now_ms, term.room)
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
        term.count(group)
        await group.save(Deadline(STEP_S))
        return errors

    def _unopened(self, group: HostedGroup, topics: Sequence[str]) -> list[str]:
        """Returns the existing topics whose subscription the members do not have to themselves."""

        def is_open(name: str) -> bool:
            found = self._offsets.find(group.key, name)
            return found is not None and found[1].subscription_id == group.opened.get(name)

        return [name for name in topics if self._catalog.topic_by_name(name) and not is_open(name)]

    async def _open(
        self, group: HostedGroup, topics: Sequence[str]
    ) -> tuple[dict[str, str], dict[str, Failure]]:
        """Returns the ids of the subscriptions that no native consumer is using, and the reason why
        the group cannot have each other topic. Raises RequestRefused if a retry may help."""
        deadline = Deadline(STEP_S)

        async def open_topic(name: str) -> str | Failure:
            try:
                topic, row = await self._offsets.ensure(group.key, name, deadline)
            except (GroupRefused, RequestRefused) as refused:
                if isinstance(refused, RequestRefused) and refused.reason != "QUOTA":
                    raise
                return refused
            if has_owner(await self._offsets.begin(topic, row, Deadline(_PROBE_S))):
                return used_by_others(group.key, name)
            return row.subscription_id

        answers = dict(zip(topics, await ask_each(topics, open_topic), strict=True))
        opened = {name: one for name, one in answers.items() if isinstance(one, str)}
        return opened, {name: one for name, one in answers.items() if not isinstance(one, str)}

    async def _exclude_others(
        self, term: CoordinatorTerm, group: HostedGroup, opened: dict[str, str], member_id: str
    ) -> None:
        """Saves the record, which keeps native consumers out, and looks for one that was faster."""
        group.machine.changes += 1
        try:
            await group.save(Deadline(STEP_S))
            opened, refusals = await self._open(group, list(opened))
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


def _resolve(future: asyncio.Future[T]) -> Callable[[T], None]:
    """Returns a reply that tolerates a caller that has gone."""
    return lambda result: None if future.done() else future.set_result(result)


async def _saved(group: HostedGroup, future: asyncio.Future[T | GroupRefused]) -> T:
    result = await future
    if isinstance(result, GroupRefused):
        raise result
    await group.save(Deadline(STEP_S))
    return result
