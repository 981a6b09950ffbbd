"""Defines the calls of consumer groups, each with the rights that it needs.

A right on a group is that right on the subscription of the group's name, in the topics that the
group uses. `node.api.access.group_rights` decides which of those topics count.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TypeVar

from node.api.access.admission import Admission
from node.api.access.group_rights import (
    consumable,
    is_granted,
    may_delete,
    may_join,
    may_use,
    topic_rights,
)
from node.api.access.rules import denied, missing_right
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import PacedItems
from node.delivery.kafka_groups.commits import Enlist, Failure, Failures
from node.delivery.kafka_groups.coordinator import GroupCoordinator
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import (
    CONSUMER_PROTOCOL_TYPE,
    GROUP_PROTOCOLS_MAX,
    GROUP_TOPICS_MAX,
    CommittedOffset,
    GroupDescription,
    GroupError,
    GroupJoin,
    GroupJoined,
    GroupRefused,
    GroupState,
    GroupSync,
    GroupSynced,
    MemberClaim,
    PartitionName,
)
from node.delivery.kafka_groups.term import CoordinatorTerm
from node.store.metadata.objects.group_records import stored_keys
from node.store.metadata.objects.model import GROUP_KIND
from node.store.metadata.topics.names import escape
from node.v1.groups_pb2 import GroupAssignment
from node.v1.objects_pb2 import AuditedObject

__all__ = [
    "CONSUMER_PROTOCOL_TYPE",
    "GROUP_PROTOCOLS_MAX",
    "GROUP_TOPICS_MAX",
    "CommittedOffset",
    "Enlist",
    "Failure",
    "GroupApi",
    "GroupAssignment",
    "GroupDescription",
    "GroupError",
    "GroupJoin",
    "GroupJoined",
    "GroupRefused",
    "GroupState",
    "GroupSync",
    "GroupSynced",
    "MemberClaim",
    "PartitionName",
]

T = TypeVar("T")

_GROUPS_PER_TURN = 100


class GroupApi:
    """Serves groups on the node that `find_coordinator` names. Topic names are full names.

    Calls raise GroupRefused for what the group protocol has an error for, and RequestRefused for
    the rest. Those that concern partitions return the ones that failed.
    """

    def __init__(self, coordinator: GroupCoordinator, admission: Admission) -> None:
        self._coordinator = coordinator
        self._admission = admission

    async def find_coordinator(self, context: RequestContext) -> int:
        with await self._admission.admit("FindCoordinator", context):
            return await self._coordinator.locator.find()

    async def join(self, name: str, request: GroupJoin, context: RequestContext) -> GroupJoined:
        """Returns when the rebalance has chosen the members of the next generation.

        Topics that the caller may not consume do not become the group's. The member may be assigned
        their partitions, whose offsets and records are then refused one by one.
        """
        async with self._open("JoinGroup", name, context, None) as (term, group):
            self._require("JoinGroup", context, may_join(group, request, context))
            request = replace(request, topics=consumable(group, request.topics, context))
            principal = context.principal.name
            return await self._coordinator.membership.join(term, group, request, principal)

    async def sync(self, name: str, request: GroupSync, context: RequestContext) -> GroupSynced:
        """Returns when the leader's assignment is replicated."""
        async with self._open("SyncGroup", name, context, claims=[request.claim]) as (term, group):
            return await self._coordinator.membership.sync(term, group, request)

    async def heartbeat(self, name: str, claim: MemberClaim, context: RequestContext) -> None:
        async with self._open("Heartbeat", name, context, claims=[claim]) as (term, group):
            group.machine.heartbeat(claim, term.now_ms)

    async def leave(
        self, name: str, claims: Sequence[MemberClaim], context: RequestContext
    ) -> list[GroupError | None]:
        async with self._open("LeaveGroup", name, context, claims=claims) as (term, group):
            return await self._coordinator.membership.leave(term, group, claims)

    async def commit(
        self,
        name: str,
        claim: MemberClaim,
        offsets: Mapping[PartitionName, CommittedOffset],
        context: RequestContext,
        enlist: Enlist | None = None,
    ) -> Failures:
        """With `enlist`, the offsets are staged in a transaction. It receives the partitions that
        have passed all checks, and its exceptions pass through."""
        async with self._open("OffsetCommit", name, context, claims=[claim]) as (term, group):
            failures = self._denied_partitions(
                "OffsetCommit", context, Action.CONSUME, group, offsets
            )
            allowed = {key: offset for key, offset in offsets.items() if key not in failures}
            commits, principal = self._coordinator.commits, context.principal.name
            return failures | await commits.commit(term, group, claim, allowed, principal, enlist)

    async def fetch_offsets(
        self, name: str, partitions: Sequence[PartitionName] | None, context: RequestContext
    ) -> tuple[dict[PartitionName, CommittedOffset], Failures]:
        """Returns the offsets that exist. None stands for all that the caller may describe."""
        action = Action.DESCRIBE if partitions is None else None
        async with self._open("OffsetFetch", name, context, action) as (term, group):
            commits = self._coordinator.commits
            if partitions is None:
                rights = topic_rights(Action.DESCRIBE, group, sorted(group.topics))
                topics = [right.topic for right in rights if right.topic and context.has(right)]
                return await commits.fetch(term, group, commits.partitions_of(topics))
            failures = self._denied_partitions(
                "OffsetFetch", context, Action.DESCRIBE, group, partitions
            )
            allowed = [one for one in partitions if one not in failures]
            offsets, conflicts = await commits.fetch(term, group, allowed)
            return offsets, failures | conflicts

    async def describe(self, name: str, context: RequestContext) -> GroupDescription:
        async with self._open("DescribeGroup", name, context, Action.DESCRIBE) as (_, group):
            if not group.exists:
                return GroupDescription(name=name, state=GroupState.DEAD)
            return group.machine.describe(name)

    async def allowed_actions(self, name: str, context: RequestContext) -> Sequence[Action]:
        async with self._open("DescribeGroup", name, context, Action.DESCRIBE) as (_, group):
            actions = [a for a in (Action.DESCRIBE, Action.CONSUME) if may_use(a, group, context)]
            return [*actions, Action.ADMIN] if may_delete(group, context) else actions

    async def list_groups(self, context: RequestContext) -> Sequence[GroupDescription]:
        """Returns the visible groups without their members. Only the coordinator has any."""
        with await self._admission.admit("ListGroups", context):
            try:
                term = self._coordinator.term()
            except GroupRefused as refused:
                if refused.error is not GroupError.NOT_COORDINATOR:
                    raise
                # Without a coordinator, an empty list would mislead.
                await self._coordinator.locator.find()
                return []
            found = []
            async for key in PacedItems(stored_keys(self._admission.catalog), _GROUPS_PER_TURN):
                with suppress(GroupRefused), term.open(key) as group:
                    if group.exists and may_use(Action.DESCRIBE, group, context):
                        found.append(replace(group.machine.describe(group.name), members=()))
            if not term.is_current:
                raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
            return found

    async def delete(self, name: str, context: RequestContext) -> None:
        """Deletes a group without members, together with its subscriptions."""
        async with self._open("DeleteGroup", name, context, None) as (term, group):
            self._require("DeleteGroup", context, may_delete(group, context))
            removal = self._coordinator.removal
            await self._audited(
                "DeleteGroup", group, context, lambda: removal.delete_group(term, group)
            )

    async def delete_offsets(
        self, name: str, partitions: Sequence[PartitionName], context: RequestContext
    ) -> Failures:
        async with self._open("OffsetDelete", name, context, None) as (term, group):
            may_delete_any = is_granted(Action.DELETE, group, context)
            is_allowed = may_delete_any or may_use(Action.ADMIN, group, context)
            self._require("OffsetDelete", context, is_allowed)
            action = Action.DESCRIBE if may_delete_any else Action.ADMIN
            failures = self._denied_partitions("OffsetDelete", context, action, group, partitions)
            allowed = [one for one in partitions if one not in failures]
            removal = self._coordinator.removal
            return failures | await self._audited(
                "OffsetDelete", group, context, lambda: removal.delete_offsets(term, group, allowed)
            )

    @asynccontextmanager
    async def _open(
        self,
        operation: str,
        name: str,
        context: RequestContext,
        action: Action | None = Action.CONSUME,
        claims: Sequence[MemberClaim] = (),
    ) -> AsyncIterator[tuple[CoordinatorTerm, HostedGroup]]:
        """Admits the call, and checks `action` on the group unless it is None.

        Nothing is awaited between the check and the block, so the group cannot gain a topic in
        between. The coordinator leads the controller, so its ACL entries are current."""
        with await self._admission.admit(operation, context):
            try:
                key = escape(name)
            except RequestRefused as refused:
                raise GroupRefused(GroupError.INVALID_GROUP_ID, str(refused)) from refused
            term = self._coordinator.term()
            with term.open(key, name) as group:
                if action is not None:
                    self._require(operation, context, may_use(action, group, context, claims))
                yield term, group

    async def _audited(
        self,
        operation: str,
        group: HostedGroup,
        context: RequestContext,
        run: Callable[[], Awaitable[T]],
    ) -> T:
        async def translated() -> T:
            try:
                return await run()
            except GroupRefused as refused:
                raise RequestRefused("OPERATION_CONFLICT", str(refused)) from refused

        audited = AuditedObject(kind=GROUP_KIND, name=group.key)
        try:
            return await self._admission.run_change(operation, context, audited, tuple, translated)
        except RequestRefused as refused:
            if isinstance(refused.__cause__, GroupRefused):
                raise refused.__cause__ from None
            raise

    def _require(self, operation: str, context: RequestContext, is_allowed: bool) -> None:
        if not is_allowed:
            # The denial does not name the topic, which the caller may not know.
            text = f"{context.principal.name} lacks a right on the consumer group or on its topics"
            self._admission.record_denial(operation, context, refused := denied(text))
            raise refused

    def _denied_partitions(
        self,
        operation: str,
        context: RequestContext,
        action: Action,
        group: HostedGroup,
        partitions: Iterable[PartitionName],
    ) -> Failures:
        partitions = list(partitions)
        rights = topic_rights(action, group, dict.fromkeys(topic for topic, _ in partitions))
        lacking = [right for right in rights if not context.has(right)]
        if lacking:
            self._admission.record_denial(operation, context, missing_right(context, lacking[0]))
        topics = {right.topic for right in lacking}
        refused = GroupRefused(GroupError.TOPIC_AUTHORIZATION_FAILED)
        return {name: refused for name in partitions if name[0] in topics}
