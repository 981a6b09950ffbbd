"""Admits the calls on a Kafka group, checks their rights, and audits them.

A group's `key` is its escaped name, which is also the name of its subscription in each topic. A
CoordinatorTerm holds groups in memory for as long as this node coordinates them.
"""

from __future__ import annotations

from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Sequence,
)
from contextlib import asynccontextmanager
from dataclasses import dataclass

from node.api.access.admission import Admission
from node.api.access.group_rights import (
    is_denied_by_topic,
    is_granted,
    may_stay,
    may_use,
    topic_rights,
)
from node.api.access.rules import denied, missing_right
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.commits import Failures
from node.delivery.kafka_groups.coordinator import GroupCoordinator
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import (
    GroupError,
    GroupRefused,
    MemberClaim,
    PartitionName,
)
from node.delivery.kafka_groups.terms import CoordinatorTerm
from node.store.metadata.objects.model import GROUP_KIND
from node.store.metadata.topics.names import escape
from node.v1.objects_pb2 import AuditedObject

# For a group with members, operations with these endings need not catch up with the controller.
_ROUTINE = ("Heartbeat", "SyncGroup", "LeaveGroup")


@dataclass(eq=False, repr=False)
class GroupCalls:
    """The base of GroupApi and ShareGroupApi, whose calls run on a group's coordinator."""

    _coordinator: GroupCoordinator
    _admission: Admission

    @asynccontextmanager
    async def _open(
        self,
        operation: str,
        name: str,
        context: RequestContext,
        action: Action | None = Action.CONSUME,
        claims: Sequence[MemberClaim] = (),
        commits: Collection[PartitionName] = (),
    ) -> AsyncIterator[tuple[CoordinatorTerm, HostedGroup]]:
        """Admits the call, loads the group, and checks `action` on it unless that is None. `claims`
        are the members that the request names, and `commits` the partitions that it commits.

        Nothing is awaited between the check and the block, so the group cannot gain a topic in
        between."""
        with await self._admission.admit(operation, context):
            try:
                key = escape(name)
            except RequestRefused as refused:
                raise GroupRefused(GroupError.INVALID_GROUP_ID, str(refused)) from refused
            term = await self._coordinator.term_of(key)
            # Catching up with the controller's catalog is too slow for the most frequent calls.
            is_routine = (
                action is not None and operation.endswith(_ROUTINE) and term.has_members(key)
            )
            is_catalog_sufficient = is_routine or (
                bool(commits) and self._may_commit(key, commits, context)
            )
            if not is_catalog_sufficient:
                await self._coordinator.catch_up()
            await term.load(key)
            with term.open(key, name) as group:
                if action is not None and not may_use(action, group, context, claims):
                    # A member that has lost its topics needs these calls to give them up.
                    can_release = bool(commits) or operation.endswith("GroupHeartbeat")
                    self._deny_unless_releasing(operation, context, group, claims, can_release)
                yield term, group

    def _deny_unless_releasing(
        self,
        operation: str,
        context: RequestContext,
        group: HostedGroup,
        claims: Sequence[MemberClaim],
        can_release: bool,
    ) -> None:
        """Refuses a caller that may not use the group, except a member that has lost only the
        rights on its topics, in a call that `can_release` its partitions."""
        if not claims:
            self._require(operation, context, is_allowed=False)
        is_allowed = can_release and may_stay(group, claims[0].member_id, context)
        self._require_member(operation, context, group, named_topics=(), is_allowed=is_allowed)

    def _may_commit(
        self, key: str, partitions: Collection[PartitionName], context: RequestContext
    ) -> bool:
        """Returns whether this node's catalog already has all that a commit needs."""
        topics = {name for name, _ in partitions}
        has_rights = (context.has(Permission(Action.CONSUME, topic, key)) for topic in topics)
        return self._coordinator.has_subscriptions(key, partitions) and all(has_rights)

    async def _audited[T](
        self,
        operation: str,
        group: HostedGroup,
        context: RequestContext,
        run: Callable[[], Awaitable[T]],
        topics: Iterable[str] | None = None,
    ) -> T:
        """Runs and audits an authorized change of `topics`, by default all of the group's.

        Admission understands only RequestRefused, so a GroupRefused passes through it as a cause.
        """

        async def translated() -> T:
            try:
                return await run()
            except GroupRefused as refused:
                raise RequestRefused("OPERATION_CONFLICT", str(refused)) from refused

        names = sorted(group.topics if topics is None else topics)
        audited = AuditedObject(kind=GROUP_KIND, name=group.key, topics=names)
        try:
            # The caller has checked the rights, so the change needs no further permission.
            return await self._admission.run_change(
                operation, context, audited, needs=lambda: (), run=translated
            )
        except RequestRefused as refused:
            if isinstance(refused.__cause__, GroupRefused):
                raise refused.__cause__ from None
            raise

    def _require(self, operation: str, context: RequestContext, is_allowed: bool) -> None:
        """Records a denial and raises PERMISSION_DENIED, unless `is_allowed`."""
        if not is_allowed:
            # The denial does not name the topic, which the caller may not know.
            text = f"{context.principal.name} lacks a right on the consumer group or on its topics"
            refused = denied(text)
            self._admission.record_denial(operation, context, refused)
            raise refused

    def _require_offset_deletion(
        self, operation: str, context: RequestContext, group: HostedGroup
    ) -> Action:
        """Checks the right on the group, and returns the action that each topic needs besides."""
        if is_granted(Action.DELETE, group, context):
            return Action.DESCRIBE
        self._require(operation, context, may_use(Action.ADMIN, group, context))
        return Action.ADMIN

    def _require_member(
        self,
        operation: str,
        context: RequestContext,
        group: HostedGroup,
        named_topics: Iterable[str],
        is_allowed: bool,
    ) -> None:
        """Works like `_require`, but reports a denied topic as such, because librdkafka gives up
        when its group is denied."""
        try:
            self._require(operation, context, is_allowed)
        except RequestRefused:
            if not is_denied_by_topic(group, named_topics, context):
                raise
            text = "a deny entry applies to a topic of the member or of its group"
            raise GroupRefused(GroupError.TOPIC_AUTHORIZATION_FAILED, text) from None

    def _denied_partitions(
        self,
        operation: str,
        context: RequestContext,
        action: Action,
        group: HostedGroup,
        partitions: Iterable[PartitionName],
    ) -> Failures:
        """Returns a failure for each partition on whose topic the caller lacks `action`."""
        partitions = list(partitions)
        rights = topic_rights(action, group, dict.fromkeys(topic for topic, _ in partitions))
        lacking = [right for right in rights if not context.has(right)]
        if lacking:
            self._admission.record_denial(operation, context, missing_right(context, lacking[0]))
        denied_topics = {right.topic for right in lacking}
        refused = GroupRefused(GroupError.TOPIC_AUTHORIZATION_FAILED)
        return {(topic, number): refused for topic, number in partitions if topic in denied_topics}
