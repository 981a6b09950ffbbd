"""Defines the calls of consumer groups, each with the rights that it needs.

A right on a group is that right on the subscription of the group's name, in the topics that the
group uses. `node.api.access.group_rights` decides which of those topics count.
"""

from __future__ import annotations

from collections.abc import (
    Awaitable,
    Callable,
    Mapping,
    Sequence,
)
from contextlib import suppress
from dataclasses import replace
from functools import partial

from node.api.access.admission import Admission
from node.api.access.group_rights import (
    consumable,
    may_delete,
    may_join,
    may_stay,
    may_use,
    member_principal,
    topic_rights,
)
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.api.events.changes import caller_of
from node.api.events.requests import find_target, part_of_topic
from node.api.topics.group_calls import GroupCalls
from node.api.topics.group_deletion import delete_for_peer
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.delivery.kafka_groups.assignors import ASSIGNORS, Assignment
from node.delivery.kafka_groups.commits import Enlist, Failure, Failures
from node.delivery.kafka_groups.configs import group_settings
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.coordinator import GroupCoordinator
from node.delivery.kafka_groups.epoch_group import EpochGroup
from node.delivery.kafka_groups.epoch_member import (
    AWAY_EPOCH,
    JOIN_EPOCH,
    EpochGroupDescription,
    EpochMember,
    GroupHeartbeat,
    HeartbeatAnswer,
    OwnedPartitions,
)
from node.delivery.kafka_groups.heartbeats import HeartbeatHandler
from node.delivery.kafka_groups.membership import TopicOpener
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
    GroupType,
    MemberClaim,
    PartitionName,
)
from node.delivery.kafka_groups.topic_patterns import Spelling
from node.store.metadata.topics.names import escape
from node.v1.groups_pb2 import GroupAssignment
from node.v1.objects_pb2 import AuditedObject

__all__ = [
    "ASSIGNORS",
    "AWAY_EPOCH",
    "CONSUMER_PROTOCOL_TYPE",
    "GROUP_PROTOCOLS_MAX",
    "GROUP_TOPICS_MAX",
    "JOIN_EPOCH",
    "Assignment",
    "CommittedOffset",
    "ConsumerGroupMachine",
    "Enlist",
    "EpochGroup",
    "EpochMember",
    "Failure",
    "GroupApi",
    "GroupAssignment",
    "GroupDescription",
    "GroupError",
    "GroupHeartbeat",
    "GroupJoin",
    "GroupJoined",
    "GroupRefused",
    "GroupState",
    "GroupSync",
    "GroupSynced",
    "GroupType",
    "HeartbeatAnswer",
    "MemberClaim",
    "OwnedPartitions",
    "PartitionName",
]

# A member that waits for partitions asks this often, because nobody reads them meanwhile.
_WAITING_INTERVAL_MS = 500


class GroupApi(GroupCalls):
    """Serves groups on the node that `find_coordinators` names. Topic names are full names.

    Calls raise GroupRefused where Kafka's group protocol has an error code, and RequestRefused
    otherwise. Calls on partitions return the partitions that failed.
    """

    def __init__(self, coordinator: GroupCoordinator, admission: Admission) -> None:
        super().__init__(coordinator, admission)
        self._patterns = coordinator.patterns
        coordinator.locator.serve_deletions(partial(delete_for_peer, self.delete))

    async def find_coordinators(
        self, names: Sequence[str], context: RequestContext
    ) -> list[int | GroupRefused]:
        """Returns the node of each group's coordinator. That node refuses an invalid name."""
        with await self._admission.admit("FindCoordinator", context):
            keys = []
            async for name in paced(names):
                try:
                    keys.append(escape(name))
                except RequestRefused:
                    keys.append("")
            return await self._coordinator.find(keys)

    async def join(self, name: str, request: GroupJoin, context: RequestContext) -> GroupJoined:
        """Returns when the rebalance has chosen the members of the next generation.

        Topics that the caller may not consume do not become the group's. The member may be assigned
        their partitions, whose offsets and records are then refused one by one.
        """
        async with self._open("JoinGroup", name, context, None) as (term, group):
            is_allowed = may_join(group, request.member_id, request.topics, context)
            self._require_member("JoinGroup", context, group, request.topics, is_allowed)
            request = replace(request, topics=consumable(group, request.topics, context))
            principal = context.principal.name
            return await self._coordinator.membership.join(term, group, request, principal)

    async def sync(self, name: str, request: GroupSync, context: RequestContext) -> GroupSynced:
        """Returns when the leader's assignment is replicated."""
        async with self._open("SyncGroup", name, context, claims=[request.claim]) as (term, group):
            return await self._coordinator.membership.sync(term, group, request)

    async def heartbeat(self, name: str, claim: MemberClaim, context: RequestContext) -> None:
        async with self._open("Heartbeat", name, context, claims=[claim]) as (term, group):
            await self._coordinator.membership.heartbeat(term, group, claim)

    async def leave(
        self, name: str, claims: Sequence[MemberClaim], context: RequestContext
    ) -> list[GroupError | None]:
        async with self._open("LeaveGroup", name, context, claims=claims) as (term, group):
            return await self._coordinator.membership.leave(term, group, claims)

    async def beat(
        self,
        name: str,
        request: GroupHeartbeat,
        context: RequestContext,
        *,
        machine: type[EpochGroup],
        spelling: Spelling,
        opener: TopicOpener | None = None,
    ) -> tuple[HeartbeatAnswer, int]:
        """Serves a member of a consumer group or a share group, and also returns the milliseconds
        until its next heartbeat. `opener` replaces the one for stream subscriptions."""
        is_share = machine.group_type is GroupType.SHARE
        operation = "ShareGroupHeartbeat" if is_share else "ConsumerGroupHeartbeat"
        is_join = request.epoch == JOIN_EPOCH or (request.epoch > 0 and bool(request.names))
        action = None if is_join else Action.CONSUME
        claims = [MemberClaim(request.member_id)]
        async with self._open(operation, name, context, action, claims) as (term, group):

            def require_join(topics: tuple[str, ...]) -> None:
                is_allowed = may_join(group, request.member_id, topics, context)
                self._require_member(operation, context, group, topics, is_allowed)

            # A member may repeat its topics. Other ones are checked when they are resolved.
            if is_join and not (request.epoch and may_stay(group, request.member_id, context)):
                require_join(request.names or ())
            settings = group_settings(self._admission.catalog, group.key)
            if is_share:
                timeout_ms = settings.share_session_timeout_ms
                interval_ms = settings.share_heartbeat_interval_ms
            else:
                timeout_ms = settings.consumer_session_timeout_ms
                interval_ms = settings.consumer_heartbeat_interval_ms
            principal = member_principal(context)
            handler = HeartbeatHandler(
                request=replace(request, principal=principal, session_timeout_ms=timeout_ms),
                term=term,
                group=group,
                machine_type=machine,
                membership=self._coordinator.membership,
                opener=opener or self._coordinator.membership,
                owner=context.principal.name,
                matching=partial(self._patterns.matching, spelling=spelling),
                may_consume=lambda topic: bool(consumable(group, [topic], context)),
                require_join=require_join,
            )
            answer = await handler.serve()
            if answer.is_waiting:
                interval_ms = min(interval_ms, _WAITING_INTERVAL_MS)
            return answer, interval_ms

    async def describe_epochs(
        self, name: str, machine: type[EpochGroup], context: RequestContext
    ) -> EpochGroupDescription:
        """Describes a consumer group or a share group to a caller that may know all its topics."""
        async with self._open("DescribeGroup", name, context, Action.DESCRIBE) as (_, group):
            if not group.exists:
                raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND, f"there is no group {name}")
            found = group.machine_of(machine, GroupError.GROUP_ID_NOT_FOUND)
            rights = topic_rights(Action.DESCRIBE, group, found.active_topics())
            if not all(map(context.has, rights)):
                text = "the group reads a topic that the caller may not describe"
                raise GroupRefused(GroupError.TOPIC_AUTHORIZATION_FAILED, text)
            return found.describe_epochs()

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
        opening = self._open("OffsetCommit", name, context, claims=[claim], commits=offsets)
        async with opening as (term, group):
            failures = self._denied_partitions(
                "OffsetCommit", context, Action.CONSUME, group, offsets
            )
            allowed = {key: offset for key, offset in offsets.items() if key not in failures}
            commits = self._coordinator.commits
            principal = context.principal.name
            run = partial(commits.commit, term, group, claim, allowed, principal, enlist)
            had_members = group.machine.protocol_type and not group.machine.members
            is_outsider = claim.generation < 0 and enlist is None
            if is_outsider and (had_members or _is_admin_client(context)):
                run = partial(run, is_seek=True)
            if is_outsider and had_members:
                return failures | await self._commit_from_outside(group.key, allowed, context, run)
            return failures | await run()

    async def _commit_from_outside(
        self,
        key: str,
        offsets: Mapping[PartitionName, CommittedOffset],
        context: RequestContext,
        run: Callable[..., Awaitable[Failures]],
    ) -> Failures:
        """Records who moves the offsets of a group whose members have left.

        Kafka has no request for a reset, and a consumer that assigns its own partitions sends the
        same commit. Only the client id tells them apart, as in Java's `adminclient-1`.
        """
        if _is_admin_client(context):
            named = AuditedObject(name=key, topics=sorted({topic for topic, _ in offsets}))
            reset = partial(run, is_reset=True)
            gate = self._admission.gate
            return await gate.run("ResetOffsets", lambda *_: reset(), named, context)
        caller = caller_of(context)
        failures = await run()
        for topic in sorted({name[0] for name in offsets if name not in failures}):
            if target := find_target(self._admission.catalog, part_of_topic(topic, key)):
                event = target.event("OffsetCommit", "a client outside the group set its offsets")
                self._admission.changes.log.add(replace(event, caller=caller, is_continuous=True))
        return failures

    async def fetch_offsets(
        self,
        name: str,
        partitions: Sequence[PartitionName] | None,
        context: RequestContext,
        claim: MemberClaim | None = None,
    ) -> tuple[dict[PartitionName, CommittedOffset], Failures]:
        """Returns the offsets that exist. None stands for all that the caller may describe."""
        action = Action.DESCRIBE if partitions is None else None
        async with self._open("OffsetFetch", name, context, action) as (term, group):
            is_denied = context.is_denied_group(Action.DESCRIBE, group.key)
            self._require("OffsetFetch", context, not is_denied)
            commits = self._coordinator.commits
            if claim is not None and isinstance(group.machine, ConsumerGroupMachine):
                group.machine.check_fetch(claim)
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
        """Returns the visible groups that this node coordinates, without their members."""
        with await self._admission.admit("ListGroups", context):
            own = await self._coordinator.own_groups()
            found = []
            async for term, key in paced(own):
                await term.load(key)
                with suppress(GroupRefused), term.open(key) as group:
                    if group.exists and may_use(Action.DESCRIBE, group, context):
                        found.append(replace(group.machine.describe(group.name), members=()))
            if not all(term.store.is_current for term in {term for term, _ in own}):
                raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
            return found

    async def delete(self, name: str, context: RequestContext) -> None:
        """Deletes a group without members, together with its subscriptions."""
        async with self._open("DeleteGroup", name, context, None) as (term, group):
            self._require("DeleteGroup", context, may_delete(group, context))
            delete = partial(self._coordinator.removal.delete_group, term, group)
            await self._audited("DeleteGroup", group, context, delete)

    async def delete_offsets(
        self, name: str, partitions: Sequence[PartitionName], context: RequestContext
    ) -> Failures:
        async with self._open("OffsetDelete", name, context, None) as (term, group):
            action = self._require_offset_deletion("OffsetDelete", context, group)
            failures = self._denied_partitions("OffsetDelete", context, action, group, partitions)
            allowed = [one for one in partitions if one not in failures]
            delete = partial(self._coordinator.removal.delete_offsets, term, group, allowed)
            return failures | await self._audited("OffsetDelete", group, context, delete)


def _is_admin_client(context: RequestContext) -> bool:
    return "admin" in context.client.name.lower()
