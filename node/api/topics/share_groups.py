"""Defines the calls on the start offsets of share groups, each with the rights that it needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from node.api.access.group_rights import topic_rights
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.topics.group_calls import GroupCalls
from node.delivery.kafka_groups.commits import Failure, Failures
from node.delivery.kafka_groups.membership import TopicOpener
from node.delivery.kafka_groups.model import GroupError, GroupRefused, PartitionName
from node.delivery.kafka_groups.share_group import ShareGroupMachine
from node.delivery.kafka_groups.share_offsets import ShareOffset, ShareOffsets

__all__ = ["ShareGroupApi", "ShareGroupMachine", "ShareOffset"]


@dataclass(eq=False, repr=False)
class ShareGroupApi(GroupCalls):
    """Describes, resets and deletes the offsets of share groups. Heartbeats go to `GroupApi.beat`,
    which needs this `opener` for a share group."""

    _offsets: ShareOffsets
    opener: TopicOpener

    async def describe_offsets(
        self, name: str, partitions: Sequence[PartitionName] | None, context: RequestContext
    ) -> Mapping[PartitionName, ShareOffset | Failure]:
        """Returns all partitions of the topics that have offsets, and those that are denied. None
        stands for all topics that the caller may describe."""
        operation = "DescribeShareGroupOffsets"
        action = Action.DESCRIBE
        async with self._open(operation, name, context, action) as (_, group):
            denied = self._denied_partitions(operation, context, action, group, partitions or ())
            asked = group.topics if partitions is None else {topic for topic, _ in partitions}
            rights = topic_rights(action, group, sorted(asked))
            topics = [right.topic for right in rights if right.topic and context.has(right)]
            return {**await self._offsets.describe(group, topics, context), **denied}

    async def alter_offsets(
        self, name: str, starts: Mapping[PartitionName, int], context: RequestContext
    ) -> Failures:
        operation = "AlterShareGroupOffsets"
        principal = context.principal.name
        async with self._open(operation, name, context) as (term, group):
            denied = self._denied_partitions(operation, context, Action.CONSUME, group, starts)
            # A reset reaches all records, and `consume` on a queue covers only what that delivers.
            topics = {topic for topic, _ in starts}
            readable = {one for one in topics if context.has(Permission(Action.CONSUME, one))}
            others = [key for key in starts if key[0] not in readable and key not in denied]
            denied |= self._denied_partitions(operation, context, Action.ADMIN, group, others)
            allowed = {key: start for key, start in starts.items() if key not in denied}
            check = partial(self._admission.gate.check_call, "Seek", context=context)
            alter = partial(self._offsets.alter, term, group, allowed, principal, context, check)
            altered_topics = {topic for topic, _ in allowed}
            return denied | await self._audited(operation, group, context, alter, altered_topics)

    async def delete_offsets(
        self, name: str, topics: Sequence[str], context: RequestContext
    ) -> dict[str, Failure]:
        """Deletes the group's queues on the topics, and returns the topics that failed."""
        operation = "DeleteShareGroupOffsets"
        removal = self._coordinator.removal
        async with self._open(operation, name, context, None) as (term, group):
            action = self._require_offset_deletion(operation, context, group)
            named = [(topic, 0) for topic in topics]  # Any partition stands for its topic.
            denied = self._denied_partitions(operation, context, action, group, named)
            failures = {topic: why for (topic, _), why in denied.items()}
            allowed = [topic for topic in topics if topic not in failures]
            delete = partial(removal.delete_queues, term, group, allowed)
            deleted = await self._audited(operation, group, context, delete, allowed)
            text = "the group has no offsets in this topic"
            missing = GroupRefused(GroupError.UNKNOWN_TOPIC_OR_PARTITION, text)
            return failures | dict.fromkeys(set(allowed).difference(deleted), missing)
